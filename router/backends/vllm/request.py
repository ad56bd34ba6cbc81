"""Translates the state machine's commands into HTTP requests to vLLM instances."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp

from kvferry import tracing
from kvferry.errors import InternalError, InvalidRequestError, PeerUnavailableError, StaleGrantError, Where
from kvferry.handoff import HandoffReport
from kvferry.router import steps
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.client import EngineCrashedError, filter_headers
from kvferry.router.backends.vllm.prediction import is_at
from kvferry.router.backends.vllm.stream import read_events
from kvferry.router.dispatch import Run
from kvferry.router.instances import VLLM, Pair
from kvferry.router.lifecycle import Rules
from kvferry.router.scheduling.history import hash_prefixes
from kvferry.router.scheduling.policy import Demand
from kvferry.router.steps import Part

__all__ = ["COMPLETION_PATHS", "FINAL_EVENT", "SPLIT_PATHS", "Call", "VllmRequest"]

COMPLETION_PATHS = ("/v1/completions", "/v1/chat/completions")
SPLIT_PATHS = (*COMPLETION_PATHS, "/v1/responses", "/v1/messages", "/inference/v1/generate")
# Quotes inside JSON strings are escaped, so generated text cannot match.
FINAL_EVENT = re.compile(rb'"(?:finish_reason": ?"|usage": ?\{)')

# A miss means recomputing the prefix, while requests that hit the cache are short. So a hit is worth several queued requests.
_HIT_WEIGHT = 4.0
# Under concurrent dispatch, decode's usage can overtake the prefill response that carries the number of cached tokens.
_USAGE_WAIT_SECONDS = 0.5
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


class VllmRequest:
    """A call and the state that its attempts share. The run's output is a whole body, or batches of whole SSE events.

    Attributes:
        status: Status of the response to pass on, together with ``headers``.
        refusal: Body of an instance's 4xx response. The run then ends with InvalidRequestError.
        aggregation_reason: Why the last attempt had no hand-off, if it had none.
        forward: Sends a framed HTTP chunk straight to the client, or returns False to receive it as output of the run.
    """

    def __init__(self, id_: str, call: Call, backend: VllmBackend, arrived: float, deadline: float, idle_seconds: float) -> None:
        rules = Rules(needs_decode=True, streams=True, deadline=deadline)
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
        self._unsplittable = bodies.find_aggregation_reason(call.body) if call.path in SPLIT_PATHS else "endpoint"
        prompt = bodies.serialize_prompt(call.body) if backend.history is not None and call.path in SPLIT_PATHS else b""
        self._prefixes = hash_prefixes((self._model, call.body.get("cache_salt")), prompt)

    async def prepare(self) -> Demand:
        await self._backend.refresh_models(self._model, self.call.headers)
        hits = self._backend.history.match(self._prefixes) if self._backend.history else {}
        if self._unsplittable is None and self.call.path in COMPLETION_PATHS:
            await self._backend.refine_hits(hits, self._model, self.call.body, self.call.headers)
        aggregated, owner = self._unsplittable is not None, self.call.owner
        return Demand(self._model, hit_ratios=hits, hit_weight=_HIT_WEIGHT, aggregated=aggregated, engine=VLLM, only=owner)

    def start(self, pair: Pair) -> _Attempt:
        if self._backend.history:
            self._backend.history.record(self._prefixes, pair.key)
        reason = "same_instance" if pair.decode.role.prefills else "no_prefill_server"
        self.aggregation_reason = self._unsplittable or (reason if pair.is_aggregated else None)
        return _Attempt(self, self._backend, pair)


class _Attempt:
    def __init__(self, request: VllmRequest, backend: VllmBackend, pair: Pair) -> None:
        self._request, self._call, self._run = request, request.call, request.run
        self._backend = backend
        self._prefill, self._decode = pair.key
        self._monitors = {name: backend.monitors[name] for name in pair.key}
        self._params: dict[str, Any] | None = None  # The decode request's kv_transfer_params.
        self._held: dict[str, Any] | None = None  # Names KV that the prefill instance may still hold for this attempt.
        self._is_prefilling = self._is_decoding = False
        self._report: asyncio.Future[HandoffReport | None] | None = None
        self._prefilled = asyncio.Event()

    async def reserve(self) -> None:
        """Do nothing, because vLLM allocates its own blocks."""

    async def prefill(self) -> None:
        self._held, delay = self._plan_concurrent_dispatch()
        predicted, self._is_prefilling = self._held, True
        sending = asyncio.create_task(self._send_prefill(predicted))
        try:
            async with self._report_crash(Part.PREFILL):
                if predicted and not (await asyncio.wait({sending}, timeout=delay))[0]:
                    self._params = predicted
                    await self._run.emit(steps.DecodeReady())
                await sending
        finally:
            self._is_prefilling = False
            self._prefilled.set()
            if not sending.cancel() and not sending.cancelled():
                sending.exception()  # Marks it as retrieved in case this task was cancelled first.
        actual = sending.result()
        if self._params is None:
            self._params, self._request.aggregation_reason = actual, None if actual else "not_kept"
            await self._run.emit(steps.DecodeReady())
        elif not is_at(self._params, actual):
            raise StaleGrantError("the KV is not at the predicted address", why="the prefill instance's connector has changed")

    async def decode(self) -> None:
        request, output, self._is_decoding = self._request, b"", True
        self._monitors[self._decode].note_request(self._prefill if self._params else None)
        async with self._report_crash(Part.DECODE), self._open(self._decode, self._build_decode_body()) as response:
            request.status, request.headers = response.status, filter_headers(response.headers)
            request.is_stream = request.headers.get("content-type", "").startswith("text/event-stream")
            if request.is_stream:
                async for output, is_last in read_events(response, self._forward):
                    if not is_last:
                        await self._emit(output, last=False)
            else:
                output = await response.read()
        await self._emit(output, last=True)

    def abort(self, why: str) -> None:
        held, self._held = self._held, None
        if held:
            self._backend.release(held)

    def progressed_at(self) -> float:
        """A non-streaming response has no output until it is complete, so the engine's progress counts instead."""
        is_silent = self._is_decoding and not self._call.body.get("stream")
        return self._monitors[self._decode].progressed_at if is_silent else -math.inf

    def _build_decode_body(self) -> bytes | None:
        call, body = self._call, self._call.body
        if call.path == "/v1/responses":
            # vLLM uses this as the response's ID. The tag lets any router find the instance again, without keeping state.
            body = {"request_id": f"resp_{secrets.token_hex(16)}{self._monitors[self._decode].client.tag}", **body}
        return None if call.method == "GET" else call.form or bodies.for_decode(body, self._params)

    def _plan_concurrent_dispatch(self) -> tuple[dict[str, Any] | None, float]:
        """Return the predicted transfer parameters and the delay of the decode request, or None to wait for prefill.

        If the prefill instance has other requests, this one may queue while the decode instance holds blocks for it.
        """
        predictor, get_load, size = self._backend.predictor, self._backend.cluster.registry.get_load, self._call.size
        if get_load(self._prefill) > 1 or self._call.path not in COMPLETION_PATHS:
            return None, 0.0
        splits = self._backend.splits_prefill and get_load(self._decode) == 1 and predictor.is_shared(self._prefill, size)
        predicted = predictor.early(self._prefill, secrets.token_hex(12), may_share=splits)
        return predicted, 0.0 if splits else predictor.seconds(self._prefill, size)

    async def _send_prefill(self, predicted: Mapping[str, Any] | None) -> dict[str, Any]:
        """Run the prefill request and return its transfer parameters, which are empty if the instance kept no KV."""
        predictor, now = self._backend.predictor, self._backend.cluster.clock.now
        self._monitors[self._prefill].note_request()
        started = now()
        try:
            async with self._open(self._prefill, bodies.for_prefill(self._call.body, predicted)) as response:
                params = self._held = bodies.params_in(await response.read()) or {}
        except (PeerUnavailableError, EngineCrashedError):
            predictor.failed(self._prefill)
            raise
        predictor.answered(self._prefill, params, self._call.size, now() - started)
        self._run.cached_tokens = params.get("remote_prefill_cached_tokens")
        return params

    def _forward(self, chunk: bytes) -> bool:
        return self._run.bypass(self._request.forward, chunk)

    def _note_handoff(self, report: asyncio.Future[HandoffReport | None] | None) -> None:
        is_confirmed = report is not None and not report.cancelled() and report.result() is not None
        self._monitors[self._decode].handoffs.note_end(self._prefill, is_confirmed=is_confirmed)

    async def _emit(self, output: bytes, *, last: bool) -> None:
        if self._run.first_token_at is None and self._params:
            self._report = self._backend.fetch_report(self._monitors[self._prefill], self._params)
            if self._report:
                self._report.add_done_callback(self._note_handoff)
            else:
                self._note_handoff(None)
        if self._report and (last or FINAL_EVENT.search(output)):
            report, self._report = self._report, None
            await asyncio.wait({report}, timeout=_REPORT_WAIT_SECONDS)
            self._run.report = report.result() if report.done() else None
        if self._is_prefilling:
            if b'"prompt_tokens"' in output:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_USAGE_WAIT_SECONDS):
                        await self._prefilled.wait()
                self._is_prefilling = False
        elif self._run.first_token_at is None:
            self._held = None  # Output that starts after prefill has finished shows that decode has dealt with the KV.
        await self._run.emit(steps.Decoded(last), output)

    @contextlib.asynccontextmanager
    async def _open(self, name: str, body: bytes | None) -> AsyncIterator[aiohttp.ClientResponse]:
        headers = {**self._call.headers, **tracing.get_headers()}
        async with self._monitors[name].client.open(self._call.path, headers, body) as response:
            if response.status >= 400:
                request, refusal = self._request, await response.read()
                if self._run.first_token_at is None:
                    request.refusal, request.status, request.headers = refusal, response.status, filter_headers(response.headers)
                raise InvalidRequestError(f"vLLM refused the request with HTTP {response.status}")
            yield response

    @contextlib.asynccontextmanager
    async def _report_crash(self, part: Part) -> AsyncIterator[None]:
        try:
            yield
        except EngineCrashedError as crash:
            where = Where(part.stage, self._prefill if part is Part.PREFILL else self._decode)
            hint = "The request was not retried, because it may have caused the crash."
            error = InternalError("the vLLM engine crashed", where=where, why=str(crash), hint=hint)
            await self._run.emit(steps.Failed(part, error, crashed=True))
            raise error from None
