"""Gets an engine's refusal of a request without waiting for the request's turn.

Clients act on the status and the text of that refusal: an agent compacts its conversation if it exceeds the context. Behind a
queue the refusal would come late, and after the first keep-alive it would come under status 200.

The router never refuses by its own count. It has an instance render the prompt, and only if that fails or the prompt is too long
does it send the request itself, to get the engine's response. Rendering costs the API server time, so the less likely a refusal
is, the later a request is checked. Most reach their decode instance first, and are never checked.

Without kvferry's plug-in, only the length is checked. Batches, beam searches, prompt embeddings, and background or continued
responses are not checked. SGLang may log ``without bootstrap room id`` for a request that passes.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Mapping
from typing import Any, NamedTuple

from kvferry.common.protocol.trails import Feature
from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.router.api.headers import filter_headers
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import EngineCrashedError
from kvferry.router.backends.proxy.endings import TYPED_EVENT_PATHS
from kvferry.router.backends.proxy.media_references import is_media_miss
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.prefixes.renderers import Renderer, TokenizeRenderer
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, ProxyRequest
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import is_batch, is_set, splice
from kvferry.router.scheduling.demand import Demand

_PATHS = (*COMPLETION_PATHS, *TYPED_EVENT_PATHS)
# vLLM serves requests with these fields, but cannot render them.
_UNRENDERED_FIELDS = ("use_beam_search", "prompt_embeds", "previous_response_id", "background")
# Other statuses depend on the instance or on the moment, such as 404 for an adapter that is being loaded.
_FINAL_STATUSES = (400, 401, 403, 413, 422)

# A prompt's length may be an estimate, so a request is doubtful from this fraction of the context on.
_DOUBTFUL_FRACTION = 0.8
# How long a doubtful request, and any other, waits before it is checked. Both precede the first keep-alive.
_DOUBTFUL_SECONDS = 0.5
_ROUTINE_SECONDS = 20.0
_CHECK_SECONDS = 15.0

# SGLang's scheduler refuses a valid request without a hand-off with these words. Its API server refuses an invalid one earlier.
_SGLANG_ACCEPTS = b"without bootstrap room"
# A stream would hide the status, an ID would collide with the real request's, and a rank may be one of the prefill instance.
_NOT_FOR_SGLANG = ("stream", "stream_options", "rid", "request_id", "routed_dp_rank", "data_parallel_rank")
# SGLang reserves a few tokens of the context, such as for speculation.
_SGLANG_RESERVED_TOKENS = 64


class _Refusal(NamedTuple):
    body: bytes
    status: int
    headers: Mapping[str, str]


class Precheck:
    """Checks one request, before its admission or while it waits."""

    def __init__(self, request: ProxyRequest[Any]) -> None:
        self._request = request
        self._backend: ProxyBackend[ProxyMonitor] = request.backend
        self._is_sglang = self._backend.engine == SGLANG
        self._scope = asyncio.timeout(None)
        self._pending: asyncio.TimerHandle | asyncio.Future[None] | None = None
        self._refusal: _Refusal | None = None

    @contextlib.asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Enclose the request's run. If an engine refuses it, set the request's ``refusal`` and raise InvalidRequestError."""
        permit = self._request.run.permit
        permit.precheck = self._plan
        try:
            async with self._scope:
                yield
        except TimeoutError:
            if self._refusal is None:
                raise
            raise self._adopt(self._refusal) from None
        finally:
            permit.precheck = None
            if self._pending:
                self._pending.cancel()
                self._pending = None

    async def _plan(self, demand: Demand) -> None:
        """Check the request now if it is expected to exceed the context, and otherwise schedule its check."""
        call = self._request.call
        names = self._backend.registry.list_ready(demand.model, demand.engine, side=1)
        monitor = self._backend.monitors.get(names[0]) if names else None
        if monitor is None or monitor.max_context_tokens == math.inf or call.path not in _PATHS:
            return
        if is_batch(call.body) or any(is_set(call.body, name) for name in _UNRENDERED_FIELDS):
            return

        if self._expects_overflow(demand, monitor):
            monitor = self._choose_instance(demand) or monitor
        if self._expects_overflow(demand, monitor):
            if refusal := await self._check(demand, monitor, monitor.urgent_checks):
                raise self._adopt(refusal)
            return

        is_long = demand.prompt_tokens + demand.max_output_tokens > _DOUBTFUL_FRACTION * monitor.max_context_tokens
        is_doubtful = is_long or not demand.prompt_tokens  # An engine may have refused the lookup.
        seconds = _DOUBTFUL_SECONDS if is_doubtful else _ROUTINE_SECONDS
        self._pending = asyncio.get_running_loop().call_later(seconds, self._start_check, demand, is_doubtful)

    def _expects_overflow(self, demand: Demand, monitor: ProxyMonitor) -> bool:
        tokens_per_byte = self._backend.scheduler.get_profile(monitor.instance).tokens_per_byte.value
        num_tokens = demand.prompt_tokens or demand.prompt_bytes * tokens_per_byte
        if self._is_sglang:  # A recent vLLM shortens the output instead.
            num_tokens += demand.max_output_tokens
        return num_tokens > monitor.max_context_tokens

    def _choose_instance(self, demand: Demand) -> ProxyMonitor | None:
        """Return a decode instance with the longest context, if possible one that renders every API."""

        def rank(monitor: ProxyMonitor) -> tuple[float, bool, float]:
            return monitor.max_context_tokens, Feature.RENDER in monitor.features, self._backend.rng.random()

        names = self._backend.registry.list_ready(demand.model, demand.engine, side=1)
        monitors = [self._backend.monitors[name] for name in names if name in self._backend.monitors]
        return max(monitors, key=rank, default=None)

    def _is_waiting(self) -> bool:
        """Return whether no decode instance has the request yet. One that has it validates it at once."""
        run = self._request.run
        return not run.has_reached_decode and run.position.attempt not in self._backend.decoding

    def _start_check(self, demand: Demand, is_doubtful: bool) -> None:
        if self._is_waiting() and (monitor := self._choose_instance(demand)):
            turns = monitor.urgent_checks if is_doubtful else monitor.routine_checks
            self._pending = self._backend.spawn(self._interrupt_if_refused(demand, monitor, turns))

    async def _interrupt_if_refused(self, demand: Demand, monitor: ProxyMonitor, turns: asyncio.Semaphore) -> None:
        refusal = await self._check(demand, monitor, turns)
        if refusal and self._is_waiting():
            self._refusal = refusal
            self._scope.reschedule(0)

    async def _check(self, demand: Demand, monitor: ProxyMonitor, turns: asyncio.Semaphore) -> _Refusal | None:
        """Return the instance's refusal. If the check itself fails, the request goes on and no instance is blamed."""
        with contextlib.suppress(KvferryError, EngineCrashedError, TimeoutError):
            async with running_timeout(_CHECK_SECONDS), turns:
                if self._is_waiting() and await self._seems_invalid(demand, monitor):
                    return await self._fetch_refusal(monitor)
        return None

    async def _seems_invalid(self, demand: Demand, monitor: ProxyMonitor) -> bool:
        call = self._request.call
        has_plugin = Feature.RENDER in monitor.features
        renderer = (Renderer if has_plugin else TokenizeRenderer)(monitor.client, call.path, call.headers)
        if not renderer.supports(call.body):
            return self._expects_overflow(demand, monitor)
        # SGLang's rendered prompt lacks the tokens of media. An instance that serves alone would run a valid request.
        if self._is_sglang and demand.num_media and not monitor.instance.serves_alone:
            return True
        prompts = await renderer.render(call.body)
        if prompts is None:
            return has_plugin or self._expects_overflow(demand, monitor)
        num_tokens = len(prompts[0])
        if self._is_sglang:
            num_tokens += demand.max_output_tokens + _SGLANG_RESERVED_TOKENS
        return num_tokens >= monitor.max_context_tokens

    async def _fetch_refusal(self, monitor: ProxyMonitor) -> _Refusal | None:
        """Send the request without a hand-off. If vLLM accepts it after all, closing the connection aborts it."""
        call = self._request.call
        if self._is_sglang:
            body = {name: value for name, value in call.body.items() if name not in _NOT_FOR_SGLANG}
        else:
            body = dict(call.body)
        with await monitor.client.open(call.path, call.headers, splice(body)) as response:
            if response.status not in _FINAL_STATUSES:
                return None
            error = await response.read()
        if self._is_sglang and _SGLANG_ACCEPTS in error:
            return None
        if is_media_miss(error):  # Another instance may have it.
            return None
        return _Refusal(error, response.status, filter_headers(response.headers))

    def _adopt(self, refusal: _Refusal) -> InvalidRequestError:
        self._request.refusal = refusal.body
        self._request.status = refusal.status
        self._request.headers = refusal.headers
        return InvalidRequestError(f"the engine refused the request with HTTP {refusal.status}")
