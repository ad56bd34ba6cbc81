"""A proxied request, and the parts of an attempt that do not depend on the prefill/decode protocol."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import aiohttp

from kvferry import tracing
from kvferry.errors import InvalidRequestError
from kvferry.handoff import HandoffReport
from kvferry.router.backends.base import Attempt
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.bodies import measure_prompt
from kvferry.router.backends.proxy.client import filter_headers
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.stream import read_events
from kvferry.router.dispatch import Run
from kvferry.router.instances import Pair
from kvferry.router.lifecycle import MAX_ATTEMPTS, Rules
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.policy import Demand

__all__ = ["COMPLETION_PATHS", "FINAL_EVENT", "Call", "ProxyAttempt", "ProxyRequest"]

B = TypeVar("B", bound=ProxyBackend[Any])
M = TypeVar("M", bound=ProxyMonitor)

COMPLETION_PATHS = ("/v1/completions", "/v1/chat/completions")
# Quotes inside JSON strings are escaped, so generated text cannot match.
FINAL_EVENT = re.compile(rb'"(?:finish_reason": ?["{]|usage": ?\{)')

# A miss means recomputing the prefix, while requests that hit the cache are short. So a hit is worth several queued requests.
_HIT_WEIGHT = 4.0
# How long the end of a response waits for the hand-off report.
_REPORT_WAIT_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class Call:
    """A client request of ``size`` bytes.

    Attributes:
        form: A multipart body to send, in which case ``body`` only names the model.
        owner: The instance that must serve the request, because it stores the response that the request refers to.
    """

    path: str
    headers: Mapping[str, str]
    body: Mapping[str, Any]
    size: int
    form: bytes | None = None
    owner: str | None = None
    method: str = "POST"

    @property
    def needs_prefill(self) -> bool:
        return self.method == "POST" and not self.path.endswith(("tokenize", "/count_tokens", "/cancel"))


class ProxyRequest(ABC, Generic[B]):
    """A call and the state that its attempts share. The run's output is a whole body, or batches of whole SSE events.

    Attributes:
        status: Status of the response to pass on, together with ``headers``.
        refusal: Body of an instance's 4xx response. The run then ends with InvalidRequestError.
        aggregation_reason: Why the last attempt had no hand-off, if it had none.
        forward: Sends a framed HTTP chunk straight to the client, or returns False to receive it as output of the run.
    """

    max_attempts = MAX_ATTEMPTS

    def __init__(self, id_: str, call: Call, backend: B, arrived: float, deadline: float, idle_seconds: float) -> None:
        rules = Rules(needs_decode=True, streams=True, deadline=deadline, max_attempts=self.max_attempts)
        self.run: Run[bytes] = Run(id_, self, backend.cluster, rules, arrived, idle_seconds)
        self.call = call
        self.status = 200
        self.headers: dict[str, str] = {}
        self.is_stream = False
        self.refusal: bytes | None = None
        self.aggregation_reason: str | None = None
        self.forward: Callable[[bytes], bool] = lambda _: False
        self._backend = backend
        self._model = backend.resolve_model(str(call.body.get("model") or ""))
        self._prefixes: list[tuple[int, float]] = []

    @abstractmethod
    async def prepare(self) -> Demand: ...

    def start(self, pair: Pair) -> Attempt:
        if self._backend.history:
            self._backend.history.record(self._prefixes, pair.key)
        return self._create_attempt(pair)

    @abstractmethod
    def _create_attempt(self, pair: Pair) -> Attempt: ...

    def _hash_prompt(self, prompt: bytes) -> None:
        self._prefixes = hash_prefixes((self._model, self.call.body.get("cache_salt")), prompt)

    async def _estimate_hits(self) -> dict[str, float]:
        """Refresh the model lists if necessary, and return the hit ratios that the routing history predicts."""
        await self._backend.refresh_models(self._model, self.call.headers)
        return self._backend.history.match(self._prefixes) if self._backend.history else {}

    def _build_demand(self, hits: Mapping[str, float], *, aggregated: bool) -> Demand:
        engine, owner = self._backend.engine, self.call.owner
        num_tokens, num_bytes = measure_prompt(self.call.body) if self.call.needs_prefill else (0, 0)
        return Demand(
            self._model,
            hit_ratios=hits,
            hit_weight=_HIT_WEIGHT,
            aggregated=aggregated,
            engine=engine,
            only=owner,
            prompt_tokens=num_tokens,
            prompt_bytes=num_bytes,
            streams=bool(self.call.body.get("stream")),
        )


class ProxyAttempt(ABC, Generic[M]):
    """Sends a request to the instances of a pair, and relays the decode instance's response."""

    def __init__(self, request: ProxyRequest[Any], backend: ProxyBackend[M], pair: Pair) -> None:
        self._request, self._call, self._run = request, request.call, request.run
        self._prefill, self._decode = pair.key
        self._feedback = request.run.feedback
        self._monitors = {name: backend.monitors[name] for name in pair.key}
        self._is_decoding = False
        self._report: asyncio.Future[HandoffReport | None] | None = None

    async def reserve(self) -> None:
        """Do nothing, because the engine allocates its own blocks."""

    def progressed_at(self) -> float:
        """A non-streaming response has no output until it is complete, so the engine's progress counts instead."""
        is_silent = self._is_decoding and not self._call.body.get("stream")
        return self._monitors[self._decode].progressed_at if is_silent else -math.inf

    async def _relay_decode(self, body: bytes | None) -> None:
        """Send the decode request and pass its response to :meth:`_emit`."""
        request, output, self._is_decoding = self._request, b"", True
        async with self._open(self._decode, body) as response:
            request.status, request.headers = response.status, filter_headers(response.headers)
            request.is_stream = request.headers.get("content-type", "").startswith("text/event-stream")
            if request.is_stream:
                async for output, is_last in read_events(response, self._forward):
                    if not is_last:
                        await self._emit(output, last=False)
            else:
                output = await response.read()
        await self._emit(output, last=True)

    def _forward(self, chunk: bytes) -> bool:
        return self._run.bypass(self._request.forward, chunk)

    @abstractmethod
    async def _emit(self, output: bytes, *, last: bool) -> None: ...

    async def _collect_report(self, output: bytes, *, last: bool) -> None:
        """Wait briefly for the hand-off report if ``output`` ends the response."""
        if self._report and (last or FINAL_EVENT.search(output)):
            report, self._report = self._report, None
            await asyncio.wait({report}, timeout=_REPORT_WAIT_SECONDS)
            self._run.report = report.result() if report.done() else None

    @contextlib.asynccontextmanager
    async def _open(self, name: str, body: bytes | None) -> AsyncIterator[aiohttp.ClientResponse]:
        headers = {**self._call.headers, **tracing.get_headers()}
        async with self._monitors[name].client.open(self._call.path, headers, body) as response:
            if response.status >= 400:
                request, refusal = self._request, await response.read()
                if self._run.first_token_at is None:
                    request.refusal, request.status, request.headers = refusal, response.status, filter_headers(response.headers)
                raise InvalidRequestError(f"the engine refused the request with HTTP {response.status}")
            yield response
