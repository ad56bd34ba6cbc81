"""Translates the state machine's commands for one attempt into HTTP requests to vLLM instances."""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Mapping
from typing import Any

from kvferry.common.protocol.audits import PARAM
from kvferry.common.protocol.engine_report import ATTEMPT_ID
from kvferry.common.protocol.trails import AFTER_SAMPLE, DISCARDS_OUTPUT, OTHER_SAMPLES, Action, Feature
from kvferry.common.waiting import shield
from kvferry.errors import InternalError, KvferryError, StaleGrantError, Where
from kvferry.handoff import HandoffReport
from kvferry.router.api.bulk import MAX_INLINE_BYTES
from kvferry.router.api.folds import Folds
from kvferry.router.backends.proxy.aborts.responses import build_aborted
from kvferry.router.backends.proxy.attempt import ProxyAttempt
from kvferry.router.backends.proxy.client import EngineCrashedError
from kvferry.router.backends.proxy.endings import ends_generation
from kvferry.router.backends.proxy.openings import starts_with_error
from kvferry.router.backends.proxy.request import ProxyRequest
from kvferry.router.backends.proxy.usage import has_cache_counts
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.aborts import HIDES_ABORTS, find_abort
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.claims import KvClaim, abandon_prefill, name_transfer
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.backends.vllm.moving_kv import MovingKv
from kvferry.router.backends.vllm.overlap import DispatchPlan, Obstacle, Route, is_at
from kvferry.router.backends.vllm.prefill_progress import PrefillProgress
from kvferry.router.backends.vllm.response_ids import build_id
from kvferry.router.fleet.blame import RefusedError, RolloutError, Scope, StoppingError, find_scope
from kvferry.router.fleet.instances import Pair
from kvferry.router.payloads.bodies import is_set
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending
from kvferry.router.request.move import Move
from kvferry.router.request.steps import Part

# If the router loses more time during an attempt, the KV may have expired before the decode instance was told about it.
_MAX_LOST_SECONDS = 5.0
# The share of a move's time for which it waits for the source, which computes at most a block unless it lacks a prefix cache.
_FETCH_SHARE = 0.5


class VllmAttempt(ProxyAttempt[Monitor]):
    """One try at serving a request on a pair, or on a decode instance alone."""

    def __init__(self, request: ProxyRequest[VllmBackend], backend: VllmBackend, pair: Pair) -> None:
        super().__init__(request, backend, pair)
        self._backend = backend
        self._source = self._monitors[self._prefill]  # The instance that hands the KV off.
        self.ranks = backend.create_rank_assignment(self._monitors)
        self._params: dict[str, Any] | None = None  # The decode request's kv_transfer_params.
        self._other_samples: dict[str, dict[str, Any]] = {}  # The kv_transfer_params of the further samples, if several move.
        self._prefill_progress = PrefillProgress()
        self._claim = KvClaim(backend)  # On the prefill instance's KV.
        self._moving_kv: MovingKv | None = None
        self._route = Route()
        self._obstacle: Obstacle | None = None  # Why the decode request follows the prefill response.
        self._started = backend.clock.now()
        self._decoding_since = math.inf  # Since when the request has depended only on the decode instance.
        self._aborted: bytes | None = None  # The client's response, once the prefill instance has aborted the request.
        self._num_aborted = self._monitors[self._decode].num_aborted

    async def prefill(self) -> Ending | None:
        self._route = self._find_route()
        plan = self._plan_concurrent_dispatch()
        if isinstance(plan, Obstacle):
            self._obstacle = plan
            plan = None
        requested = plan.params if plan else name_transfer(self._source)
        self._claim.name(requested)
        self._prefill_progress.start()
        monitor = self._monitors[self._prefill]
        monitor.note_request(request=self)
        actual: dict[str, Any] = {}
        try:
            if plan or not (requested or monitor.has_other_connector):
                actual = await self._prefill_in_task(plan, requested)
            else:
                actual = await self._send_prefill(requested)
        except EngineCrashedError as crash:
            raise await self._report_crash(Part.PREFILL, crash) from None
        finally:
            self._prefill_progress.end(has_kv=bool(actual))
            self.ranks.release(self._prefill)
            if self._feedback.flight:
                self._backend.overlap.release(self._feedback.flight)
            monitor.note_done(self)
        if self._aborted and self._params is not None:
            return None if self._has_output else self._report_abort(self._aborted)
        if self._params is None:
            self._params = actual
            self._request.aggregation_reason = None if actual or self._aborted else "not_kept"
            if actual and self._obstacle:
                self._backend.metrics.counter("sequential_dispatches").labels(self._obstacle.value).inc()
            return steps.DecodeReady(), None
        if not is_at(self._params, actual):
            raise StaleGrantError("the KV is not at the predicted address", why="the prefill instance's connector has changed")
        self._start_decode_clock()
        return None

    async def decode(self) -> Ending:
        if self._aborted:
            return self._report_abort(self._aborted)
        await self.prepare_resume()  # An aggregated attempt starts here.
        if move := self._run.position.move:
            await self._fetch_moving_kv(move)
        if not self._prefill_progress.is_awaited:
            self._start_decode_clock()
        if flight := self._feedback.flight:
            flight.decode_sent_at = self._backend.clock.now()
        try:
            return await self._relay_decode(self._build_decode_body())
        except EngineCrashedError as crash:
            raise await self._report_crash(Part.DECODE, crash) from None
        except Exception:
            # A resumed attempt cannot tell the usage of the client's prompt, and the end of this one cancels its prefill.
            if self._prefill_progress.is_awaited and not self._is_resumed and self._request.recording.count_output():
                await self._prefill_progress.wait()
            raise

    async def diagnose(self, part: Part, error: KvferryError) -> KvferryError:
        if isinstance(error, RolloutError):  # The engine has refused the chosen data-parallel rank within a stream.
            return error
        name = self._prefill if part is Part.PREFILL else self._decode
        if name in self._refusals and (refusal := self.ranks.find_refusal(name, self._refusals[name][0])):
            return refusal
        error = await super().diagnose(part, error)
        if part is Part.PREFILL and find_scope(error) is Scope.INSTANCE:
            self._backend.overlap.forget(self._prefill)
        return error

    def abort(self, why: str) -> None:
        self._monitors[self._decode].note_done(self)
        self.ranks.release(*self._pair.key)
        self._claim.end()
        if self._moving_kv:
            self._moving_kv.release()

    def _get_headers(self, name: str) -> dict[str, str]:
        return self.ranks.get_headers(name)

    async def _fetch_moving_kv(self, move: Move) -> None:
        """Get a moving request's KV from its source. Without it, the target computes the KV again or refuses an optional move."""
        if origin := self._backend.monitors.get(self._run.position.origin or ""):
            await self._fetch_from(origin, move)
        if move.is_optional and not self._has_moving_kv():
            raise RefusedError("the source has not handed off the request's KV")

    async def _fetch_from(self, origin: Monitor, move: Move) -> None:
        trail = self._recorder.trail
        assert trail is not None  # noqa: S101 - only a request with a trail moves
        self._moving_kv = MovingKv(
            self._backend,
            origin,
            path=self._call.path,
            headers={**self._call.headers, **get_origin_headers(move), **trail.get_headers(Action.PREFILL)},
            params={**self._get_client_params(), **self._get_order(), "skip_peer_fetch": True},
        )
        samples = {sample: {**self._body, **fields} for sample, fields in trail.split_samples(self._request.num_samples).items()}
        fetched = await self._moving_kv.fetch(samples, _FETCH_SHARE * move.seconds)
        if not fetched:
            return
        first = min(fetched)
        self._source = origin
        self._params = fetched.pop(first)
        common = {**self._get_prompt_params(), AFTER_SAMPLE: first}
        self._other_samples = {str(sample): params | common for sample, params in fetched.items()}

    def _has_moving_kv(self) -> bool:
        return self._moving_kv is not None and self._moving_kv.is_whole()

    async def _prefill_in_task(self, plan: DispatchPlan | None, requested: Mapping[str, Any] | None) -> dict[str, Any]:
        """Run a prefill that overlaps the decode request, or whose response is still needed if the attempt ends."""
        sending = asyncio.create_task(self._send_prefill(requested))
        try:
            if plan:
                self._obstacle = await self._wait_for_turn(plan, sending)
            if plan and not self._obstacle:
                self._params = plan.params
                await self._run.emit(steps.DecodeReady())
            return await shield(sending)
        finally:
            sending.add_done_callback(_retrieve_error)
            if not sending.done():
                self._abandon(sending, is_named=requested is not None)

    def _abandon(self, sending: asyncio.Task[dict[str, Any]], *, is_named: bool) -> None:
        """End a prefill request that has not responded. If decode has managed without it, its instance may be hung."""
        if self._prefill_progress.is_overtaken and self._monitors[self._prefill].adopt(sending):
            return
        abandon_prefill(self._backend, sending, is_named=is_named)

    def _start_decode_clock(self) -> None:
        self._decoding_since = self._backend.clock.now()
        self._monitors[self._decode].note_request(self._source.client.name if self._params else None, request=self)

    def _build_decode_body(self) -> Outgoing | None:
        call = self._call
        body = {**self._body, **self._encoded, **self._recorder.get_fields(), **self._get_decode_fields()}
        if call.path == "/v1/responses":
            # vLLM uses this as the response's ID. The tag lets any router find the instance again, without keeping state.
            request = self._request
            if not self._is_resumed:
                request.response_id = build_id(secrets.token_hex(16), call.tenant, self._monitors[self._decode].client.tag)
            body = {"request_id": request.response_id, **body}
        params = {**self._get_client_params(), **(self._params or {}), **self._get_prompt_params()}
        if self._other_samples:
            params[OTHER_SAMPLES] = self._other_samples
        if attempt_id := self._name_attempt():
            params[ATTEMPT_ID] = attempt_id
        return None if call.method == "GET" else call.form or bodies.for_decode(body, params)

    def _name_attempt(self) -> str:
        """Return an ID for a request that does not stream, because only its engine can tell whether it has started."""
        flight = self._feedback.flight
        if flight is None or flight.demand.streams or flight.demand.max_output_tokens == 1:
            return ""
        if self._monitors[self._decode].has_report:
            flight.attempt_id = self._backend.ids.draw(8)
        return flight.attempt_id

    def _get_client_params(self) -> dict[str, Any]:
        """Return the client's transfer parameters, of which the endpoint has kept only those that a client may set."""
        return dict(self._call.body.get("kv_transfer_params", ()))

    def _get_prompt_params(self) -> dict[str, Any]:
        """Return the transfer parameters that rule out reads from other stores, retain or audit KV, or continue a chat."""
        is_chat = self._call.path == "/v1/chat/completions"
        params: dict[str, Any] = {} if self._feedback.may_fetch else {"skip_peer_fetch": True}
        if self._call.retention_seconds is not None:
            params["retention_seconds"] = self._call.retention_seconds
        params |= self._get_order()
        if is_chat and self._recorder.prompt_ids is not None:
            params["prompt_token_ids"] = self._recorder.prompt_ids
        return params

    def _get_order(self) -> dict[str, Any]:
        mark = self._call.audit
        return {PARAM: mark.fields} if mark and mark.fields else {}

    def _find_route(self) -> Route:
        monitor = self._monitors[self._prefill]
        if len(monitor.dp_ranks) == 1:
            return Route(self._call.path, monitor.dp_ranks[0])
        rank = self.ranks.ranks.get(self._prefill)
        if rank is None or rank >= len(monitor.dp_ranks):
            return Route(self._call.path)
        return Route(self._call.path, monitor.dp_ranks[rank], monitor.rank_loads.count_requests(rank))

    def _plan_concurrent_dispatch(self) -> DispatchPlan | Obstacle | None:
        """Return None for the router's own requests, such as an audit's, which are sequential and not counted."""
        if self._run.attempts > 1 or self._run.suspicion.is_suspect:
            return Obstacle.RETRY
        flight = self._feedback.flight
        if flight is None:
            return None
        # The router cannot correct the cached tokens of a stored response. And after calling a tool, vLLM repeats the transfer
        # parameters, with which the decode instance would wait for a second prefill.
        may_have_state = self._call.path == "/v1/responses" and Feature.STATELESS not in self._monitors[self._decode].features
        if may_have_state and bodies.may_use_server_state(self._body):
            return Obstacle.STATEFUL
        return self._backend.overlap.decide(flight, self._backend.ids.draw(12), self._backend.clock.now(), self._route)

    async def _wait_for_turn(self, plan: DispatchPlan, sending: asyncio.Task[dict[str, Any]]) -> Obstacle | None:
        """Return None once the decode request is due, or why it must follow the prefill response instead."""
        if plan.awaits_start:
            starting = asyncio.create_task(self._backend.await_start(self._prefill, plan.params))
            try:
                await asyncio.wait({sending, starting}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                starting.cancel()
            if not (sending.done() or starting.result()):
                return Obstacle.NO_START_REPORT
        await asyncio.wait({sending}, timeout=plan.delay)
        if sending.done():
            return Obstacle.PREFILL_FINISHED
        flight = self._feedback.flight
        usage = self._monitors[self._decode].cache.usage
        return None if flight and self._backend.overlap.reserve(flight, usage) else Obstacle.DECODE_FULL

    async def _send_prefill(self, requested: Mapping[str, Any] | None) -> dict[str, Any]:
        """Run the prefill request and return its transfer parameters, which are empty if the instance kept no KV."""
        fields = {**self._body, **self._encoded, **(self._recorder.get_fields() if self._prefills_output else {})}
        prompt_params = self._get_client_params() | self._get_prompt_params()
        if requested:  # The instance is known to have kvferry's connector.
            prompt_params[DISCARDS_OUTPUT] = True
        with await self._open(self._prefill, bodies.for_prefill(fields, requested, **prompt_params)) as response:
            answer = await response.read()
        if len(answer) > MAX_INLINE_BYTES:  # Its bulk, such as the prompt's token IDs, is not needed.
            answer = await Folds().fold(answer)
        params, usage = bodies.read_prefill(answer)
        if params:
            self._monitors[self._prefill].note_connector(bodies.keepers(params)[1])
        self._claim.name(params)
        if self._claim.has_ended:
            return params
        if not params and find_abort(self._call.path, answer, is_stream=False) is not None:
            self._aborted = await self._build_aborted(self._prefill)
            if self._call.path != HIDES_ABORTS:  # An abort says nothing about the instance's speed or its connector.
                return params
        self._feedback.note_prefill(answer)
        self._monitors[self._prefill].keeping.note_prefill(is_kept=bool(params))
        self._backend.overlap.note_response(self._prefill, params, self._route)
        if not self._is_resumed:  # A resumed attempt's prompt includes earlier output, so its usage is not the client's.
            self._request.prefill_usage = usage
            self._run.stats.cached_tokens = params.get("remote_prefill_cached_tokens")
            if self._request.misses:
                self._request.misses.note_prefill(answer, usage)
        return params

    async def _explain_empty_stream(self) -> bytes | None:
        """Add the finish reason that vLLM 0.32 leaves out if it aborts a stream before its first token."""
        if await self._monitors[self._decode].has_aborted_since(self._num_aborted):
            return await self._build_aborted(self._decode)
        return None

    async def _build_aborted(self, name: str) -> bytes | None:
        """Return the response to a request that an instance has aborted before its first token, as in a pause.

        Return None if the request goes on instead: its API or its resumed stream cannot show the abort, or a shutdown caused it.
        """
        call = self._call
        id_ = next(iter(call.names.ids), call.names.stem[:-1] or self._run.id)
        output = None if self._is_resumed else build_aborted(call.path, call.body, id_, self._request.model, int(time.time()))
        if output is None or await self._monitors[name].is_stopping(call.headers):
            return None
        return output

    def _report_abort(self, output: bytes) -> Ending:
        request = self._request
        request.status = 200
        request.is_stream = is_set(self._call.body, "stream")
        request.headers = {"content-type": "text/event-stream; charset=utf-8" if request.is_stream else "application/json"}
        return steps.Decoded(last=True, has_token=False), output

    def _note_handoff(self, report: asyncio.Future[HandoffReport | None] | None) -> None:
        is_confirmed = report is not None and not report.cancelled() and report.result() is not None
        if is_confirmed:
            self._claim.note_delivered()
        if self._run.position.destination:  # A move that an audit has requested counts against no pair.
            return
        if is_confirmed or self._backend.running.count_lost(self._started) < _MAX_LOST_SECONDS:
            self._monitors[self._decode].handoffs.note_end(
                self._source.client.name, is_confirmed=is_confirmed, model=self._request.model
            )

    async def _cut_at_failure(self, output: bytes) -> tuple[bytes, Exception | None]:
        monitor = self._monitors[self._decode]
        path = self._call.path
        is_stream = self._request.is_stream
        offset = find_abort(path, output, is_stream=is_stream) if self._call.needs_prefill else None
        if offset is None or (path == HIDES_ABORTS and not await monitor.has_aborted_since(self._num_aborted)):
            return output, None
        if not await monitor.is_stopping(self._call.headers):
            return output, None
        return output[:offset], StoppingError("the vLLM engine is shutting down", where=Where(peer=self._decode))

    def _is_cut_short(self, body: bytes) -> bool:
        path = self._call.path
        if path == HIDES_ABORTS and self._monitors[self._decode].num_aborted <= self._num_aborted:
            return False
        return find_abort(path, body, is_stream=False) is not None

    def _has_run(self) -> bool:
        """Return whether a decode request has got through an engine step, so that it is unlikely to have caused a crash.

        The prefill instance ran its first step, unless the request has sampling options that were left out there.
        """
        if self._monitors[self._decode].progressed_after >= self._decoding_since:
            return True
        if not self._prefill_progress.has_kv:
            return False
        sent = bodies.limit_to_one_token(self._body)
        harmless = (*bodies.RESPONSE_FIELDS, "min_tokens", *(("seed",) if self._body.get("temperature") == 0 else ()))
        return all(name in sent or name in harmless or value is None for name, value in self._body.items())

    async def _inspect(self, output: bytes, *, last: bool) -> bytes:
        if not self._has_output and self._request.is_stream and (refusal := self.ranks.find_refusal(self._decode, output)):
            raise refusal
        if not self._has_output and starts_with_error(output):
            return output  # vLLM checks sampling settings after status 200, and its connector then never sees the request.
        self._prefill_progress.note_decode_output()
        if self._is_resumed and not self._has_output and self._request.response_id:
            self._backend.note_response_owner(self._request.response_id, self._decode)
        if not self._has_output and self._params:
            self._report = self._backend.fetch_report(self._source, self._params)
            self._feedback.expect_report(self._report)
            if self._report:
                self._report.add_done_callback(self._note_handoff)
            else:
                self._note_handoff(None)
        if self._report:
            await self._collect_report(output, last=last)
        if self._prefill_progress.is_awaited:
            has_final_usage = b'"usage"' in output and (last or ends_generation(self._call.path, output))
            if has_final_usage or has_cache_counts(output):
                self._feedback.is_holding_output = True
                await self._prefill_progress.wait()
                self._feedback.is_holding_output = False
        elif not self._has_output:
            self._claim.note_consumed()  # Output that starts after prefill has finished shows that decode has dealt with the KV.
            if self._moving_kv:
                self._moving_kv.note_output()
        return output

    async def _report_crash(self, part: Part, crash: EngineCrashedError) -> InternalError:
        name = self._prefill if part is Part.PREFILL else self._decode
        hint = "The request was not retried, because it may have caused the crash."
        error = InternalError("the vLLM engine crashed", where=Where(part.stage, name), why=str(crash), hint=hint)
        if part is Part.PREFILL:
            self._backend.overlap.forget(self._prefill)
        suspicion = self._run.suspicion
        may_retry = (part is Part.DECODE and self._has_run()) or suspicion.request_trial(name, error)
        suspicion.note_reported_crash(name)
        await self._run.emit(steps.Failed(part, error, crashed=True, has_run=may_retry))
        return error


def get_origin_headers(move: Move | None) -> dict[str, str]:
    """Return the headers that select the data-parallel rank which a moving request is leaving."""
    if move is None or not isinstance(move.attempt, VllmAttempt):
        return {}
    return move.attempt.ranks.get_headers(move.pair.decode.name)


def _retrieve_error(sending: asyncio.Task[dict[str, Any]]) -> None:
    if not sending.cancelled():
        sending.exception()
