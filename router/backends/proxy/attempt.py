"""The parts of an attempt that do not depend on the prefill/decode protocol: sending a call, and relaying its response."""

from __future__ import annotations

import asyncio
import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any, Generic, TypeVar
from urllib.parse import quote

from kvferry.common import tracing
from kvferry.common.protocol.hit_counts import HITS_HEADER
from kvferry.common.protocol.timing import TOKENIZE_HEADER, TokenizeTime
from kvferry.common.protocol.trails import ACTION_HEADER, REFUSAL_STATUS, VERSIONS_HEADER, Action, Withheld
from kvferry.common.protocol.wanted_weights import REQUIRED_HEADER
from kvferry.errors import InvalidRequestError, KvferryError, PeerUnavailableError, Stage, Where
from kvferry.handoff import HandoffReport
from kvferry.router.api.bulk import MAX_INLINE_BYTES
from kvferry.router.api.headers import filter_headers
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.client import EngineCrashedError, quote_response
from kvferry.router.backends.proxy.contexts import is_overflow
from kvferry.router.backends.proxy.endings import TYPED_EVENT_PATHS, EndDetector, ends_generation, split_opening
from kvferry.router.backends.proxy.http.response import Response, Source
from kvferry.router.backends.proxy.http.session import is_unsent
from kvferry.router.backends.proxy.media_references import is_media_miss
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.openings import has_token
from kvferry.router.backends.proxy.recording import Recorder
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, ProxyRequest
from kvferry.router.backends.proxy.resume.backlog import Backlog
from kvferry.router.backends.proxy.resume.movable import Movable
from kvferry.router.backends.proxy.resume.trail import parse_versions
from kvferry.router.backends.proxy.stream import read_events
from kvferry.router.backends.proxy.stream_errors import ServerError, read_server_error
from kvferry.router.fleet.blame import (
    AbortedError,
    EngineError,
    EngineTimeoutError,
    PausedError,
    RefusedError,
    RolloutError,
    StoppingError,
)
from kvferry.router.fleet.instances import Pair
from kvferry.router.payloads import sse
from kvferry.router.payloads.bodies import find_message, has_final_event, is_json, is_set
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending

M = TypeVar("M", bound=ProxyMonitor)

# How long the end of a response waits for the hand-off report.
_REPORT_WAIT_SECONDS = 0.25
# The APIs whose output passes through an engine's tool and reasoning parsers.
_PARSED_PATHS = ("/v1/chat/completions", "/cohere/v2/chat", *TYPED_EVENT_PATHS)


class ProxyAttempt(ABC, Generic[M]):
    """Sends a request to the instances of a pair, and relays the decode instance's response."""

    def __init__(self, request: ProxyRequest[Any], backend: ProxyBackend[M], pair: Pair) -> None:
        self._request = request
        self._call = request.call
        self._run = request.run
        self._pair = pair
        (self._prefill, self._decode) = pair.key
        self._feedback = request.run.position.feedback
        self._mover = backend.mover
        self._registry = backend.registry
        self._monitors = {name: backend.monitors[name] for name in pair.key}
        self._body = request.call.body
        self._recorder = request.recording.create_recorder()
        self._encoded = {} if self._recorder.rewrites_stream else request.encoded
        self._is_resumed = request.is_resumed
        self._prefills_output = self._is_resumed and pair.prefill.can_resume  # Otherwise the decode instance computes its KV.
        self._offer = self._run.position.offer
        self._backlog = Backlog(self._run, self._call.path)
        self._movable: Movable | None = None
        self._decoding = backend.decoding
        has_finished = self._is_resumed and request.recording.has_finished_sequence()
        self._end = EndDetector(self._call.path, has_finished=has_finished)
        self._refusals: dict[str, tuple[bytes, int, Mapping[str, str]]] = {}  # Body, status and headers, by instance.
        self._is_decoding = self._has_output = False
        self._is_emitting = False
        self._has_token = False  # Before the first token, every event passes through the run, which measures the TTFT.
        self._now = backend.clock.now
        self._opening = b""  # Events that wait for the first output.
        self._report: asyncio.Future[HandoffReport | None] | None = None

    async def prepare_resume(self) -> None:
        """Build the body that continues the stream after a failover."""
        detokenize = partial(self._monitors[self._decode].client.detokenize, self._call.headers)
        self._body = await self._recorder.build_body(self._body, detokenize)

    def progressed_at(self) -> float:
        """Return the engine's latest progress if the response does not show the request's own, as when it is not a stream."""
        if self._is_decoding and not is_set(self._call.body, "stream"):
            return self._monitors[self._decode].progressed_at
        if self._may_hide_tokens():
            return self._monitors[self._decode].worked_at
        return -math.inf

    def _may_hide_tokens(self) -> bool:
        """Return whether the stream has started, and a parser can hold its tokens back without any event for the router."""
        has_started = self._has_output or bool(self._opening)
        has_silent_events = self._recorder.trail is not None and self._pair.decode.can_prove
        is_reading = not self._is_emitting  # Otherwise the stream is silent because the client is behind.
        return has_started and is_reading and not has_silent_events and self._call.path.startswith(_PARSED_PATHS)

    async def diagnose(self, part: steps.Part, error: KvferryError) -> KvferryError:
        """Gather evidence on a failure. The instance's own response is kept for the client, in case it is the final one."""
        request = self._request
        instance = self._pair.prefill if part is steps.Part.PREFILL else self._pair.decode
        monitor = self._monitors[instance.name]
        if isinstance(error, PausedError):
            self._run.suspicion.excuse(instance.name)
            monitor.note_pause()
            return error
        refusal = self._refusals.get(instance.name)
        if is_unsent(error) or isinstance(error, StoppingError):
            self._run.suspicion.excuse(instance.name)
        elif refusal or isinstance(error, EngineError | AbortedError):
            self._run.suspicion.note_error_response(instance.name)
        if error.where.stage is Stage.HANDOFF:
            return await monitor.diagnose_handoff(error, self._pair, [*self._monitors.values()])
        if isinstance(error, RefusedError):
            return error
        if isinstance(error, EngineTimeoutError):
            if refusal and not (self._run.progress.has_output or self._is_arriving()):
                request.refusal, request.status, request.headers = refusal
            return error
        if isinstance(error, PeerUnavailableError):
            error = await monitor.diagnose(error)
        elif refusal and request.model in instance.models[1:] and await monitor.has_dropped(request.model, self._call.headers):
            return RolloutError("the instance has unloaded the adapter", where=Where(peer=instance.name))
        if self._is_resumed:
            if refusal and isinstance(error, InvalidRequestError):  # The request is valid, because another instance has run it.
                body, status, _ = refusal
                return _build_refusal(instance.name, _explain_refusal(status, find_message(body)))
        elif refusal and isinstance(error, InvalidRequestError | EngineError) and not self._run.progress.has_output:
            if is_overflow(refusal[0]) and isinstance(error, InvalidRequestError) and request.seek_longer_context(instance.name):
                return RefusedError("the instance's context is too short for the request", where=Where(peer=instance.name))
            if is_media_miss(refusal[0]) and isinstance(error, InvalidRequestError) and request.seek_media(instance.name):
                return RefusedError("the instance lacks a medium that the request names", where=Where(peer=instance.name))
            request.refusal, request.status, request.headers = refusal
        return error

    def _get_decode_fields(self) -> dict[str, Any]:
        """Return the fields that the router adds to the decode request only."""
        return {"return_token_ids": True} if self._recorder.needs_token_ids else {}

    def _get_headers(self, name: str) -> dict[str, str]:
        """Return the headers that the router adds for one instance of the pair."""
        return {}

    async def _relay_decode(self, body: Outgoing | None) -> Ending:
        """Send the decode request, emit its response as it arrives, and return the end of it."""
        request = self._request
        self._is_decoding = True
        self._allow_moves()
        self._decoding[self] = self._decode
        try:
            with await self._open(self._decode, body) as response:
                if self._recorder.is_ignored(response.headers):
                    self._stop_recording()
                if not (self._is_resumed and request.is_stream):
                    request.status = response.status
                    request.headers = filter_headers(response.headers)
                    self._run.stats.weights = parse_versions(response.headers.get(VERSIONS_HEADER, ""))
                    request.is_stream = request.headers.get("content-type", "").lower().startswith("text/event-stream")
                    request.is_chunked = "transfer-encoding" in response.headers
                output = await (self._relay_events(response) if request.is_stream else self._read_body(response))
            self._finish_here()
        finally:
            del self._decoding[self]
            self._forbid_moves()
        if not request.is_stream and (failure := (await self._cut_at_failure(output))[1]):
            raise failure
        if not request.is_stream and self._is_arriving() and self._is_cut_short(output):
            raise self._build_abort_error()
        ending = steps.Decoded(last=True, has_token=self._has_token or not request.is_stream)
        return ending, await self._inspect(output, last=True)

    def _allow_moves(self) -> None:
        request = self._request
        call = self._call
        trail = self._recorder.trail
        if not (trail and request.is_movable):
            return
        self._movable = Movable(
            name=self._decode,
            run=self._run,
            trail=trail,
            model=request.model,
            tried=request.move_targets,
            body=call.body,
            path=call.path,
            headers=call.headers,
            num_samples=request.num_samples,
            follows_duties=call.audit is None and self._run.position.is_splittable and not self._run.suspicion.is_suspect,
            find_without_rank=request.find_without_rank,
        )
        self._mover.add(self._movable)

    def _forbid_moves(self) -> None:
        if self._movable:
            self._mover.remove(self._movable)
            self._movable = None

    def _finish_here(self) -> None:
        """Keep the request on this instance, whose response has ended. A move would undo an abort."""
        self._forbid_moves()
        if self._run.find_hold():
            self._run.stay()

    def _is_arriving(self) -> bool:
        """Return whether this attempt is the target of a move, and has not taken over yet."""
        return self._run.position.is_moving and self._run.find_hold() is None

    def _is_cut_short(self, body: bytes) -> bool:
        """Return whether a successful response that is not a stream may be the result of an abort."""
        return False

    def _build_abort_error(self) -> AbortedError:
        return AbortedError("the instance aborted the request", where=Where(peer=self._decode))

    def _stop_recording(self) -> None:
        """Go on without a trail, which the instance has ignored. If it was to resume a request, it has started over."""
        if self._is_resumed:
            raise _build_refusal(self._decode, "it cannot resume streams, or a proxy before it drops x-kvferry-* headers")
        self._recorder = Recorder()

    async def _read_body(self, response: Response) -> bytes:
        """Return the body, folded if it is large. Raises PeerUnavailableError if it was cut."""
        body = await response.read()
        if self._call.folds and len(body) > MAX_INLINE_BYTES:
            body = await self._call.folds.fold(body)
        # A proxy may end a response cleanly when its own connection to the engine breaks.
        if response.headers.get("content-type", "").lower().startswith("application/json") and not is_json(body):
            raise response.create_error("the response is not complete JSON")
        return body

    async def _relay_events(self, response: Response) -> bytes:
        """Emit a stream's events, and return the output that ends it. Raises PeerUnavailableError if it was cut."""
        batches = read_events(response, self._forward, None if self._recorder.rewrites_stream else self._lend)
        has_sent_all = False
        try:
            async with contextlib.aclosing(batches), contextlib.aclosing(self._backlog):
                while batch := await self._backlog.read(batches):
                    events, is_keep_alive = batch
                    del batch  # The variable would keep the prompt's token IDs in memory while later events bypass this loop.
                    if self._backlog.has_ending:
                        self._finish_here()
                    if is_keep_alive:
                        self._run.keep_alive(events)
                        continue
                    events, withheld = self._recorder.split_batch(events)
                    if withheld is not None:
                        events = await self._settle_withheld(response, events, withheld)
                    if self._call.folds and not self._recorder.reads_events:
                        events = await self._call.folds.fold_events(events)
                    if accepted := self._end.check(events):
                        await self._emit_events(response, accepted)
                    if self._recorder.has_stopped:
                        return self._request.build_ending() or b""
                    if len(accepted) < len(events):
                        if not self._has_token and (ending := await self._explain_empty_stream()):
                            return ending
                        break
                    has_sent_all = self._end.is_whole
        except PeerUnavailableError:
            if not has_sent_all:  # Otherwise an error event would only make the client's SDK raise.
                raise
        if not has_sent_all:
            raise response.create_error("the stream ended before the response was complete")
        return b""

    async def _explain_empty_stream(self) -> bytes | None:
        """Return the events that end a stream whose ``[DONE]`` has come before any token, or None if that is a failure."""
        return None

    async def _settle_withheld(self, response: Response, events: bytes, withheld: Withheld) -> bytes:
        """Append the error or abort events that the plug-in has withheld to a batch, or raise the failure behind them."""
        self._finish_here()
        if failure := await self._judge(withheld):
            if events:
                await self._emit_events(response, events)
            raise failure
        self._recorder.note_engine_ending()
        return events + withheld.events.encode()

    async def _judge(self, withheld: Withheld) -> Exception | None:
        """Return the failure behind a withheld ending, or None if the client is to get it, as after an operator's abort."""
        if not withheld.status:
            if withheld.events and not self._is_arriving():  # An abort that is meant for this request also reaches its source.
                return (await self._cut_at_failure(withheld.events.encode()))[1]
            return self._build_abort_error()
        if withheld.status < 500:
            return _build_refusal(self._decode, _explain_refusal(withheld.status, withheld.message)) if self._is_resumed else None
        if not (self._has_output or self._is_resumed) and self._find_failure(withheld.events.encode()):
            return None  # The error is kept as the engine's response, in case this attempt is the last.
        return self._monitors[self._decode].client.classify_failure(withheld.message, is_internal=withheld.status == 500)

    async def _emit_events(self, response: Response, events: bytes) -> None:
        """Emit a batch up to the failure that it reports, if any, and then raise that."""
        if not (self._has_output or self._is_resumed) and self._holds_opening():
            opening, events = self._split_opening(events)
            self._opening += opening
            if not events:
                return
        if not self._has_output and (failure := self._find_failure(events)):
            ending = b"" if events.endswith(sse.DONE) or self._call.path in TYPED_EVENT_PATHS else sse.DONE
            self._refusals[self._decode] = self._opening + events + ending, response.status, filter_headers(response.headers)
            raise failure
        events, failure = await self._cut_at_failure(events)
        if failure and not events:
            raise failure
        await self._inspect(events, last=False)
        events = self._opening + events
        self._opening = b""
        is_first = not self._has_output
        self._has_output = True
        self._has_token = self._has_token or has_token(events)
        # A move can start while the last events of a response wait for the hand-off report. The request then finishes here.
        if self._run.find_hold():
            self._run.stay()
        await self._recorder.relay(events, self._find_failure, partial(self._emit_output, is_first=is_first))
        offset = events.find(b'data: {"error"')  # Only a stream that is not recorded passes a crash on to its client.
        if offset >= 0 and isinstance(self._find_failure(events[offset:]), EngineCrashedError):
            self._run.suspicion.note_reported_crash(self._decode, is_relayed=True)
        if failure and not self._recorder.has_stopped:
            raise failure

    def _holds_opening(self) -> bool:
        """Return whether the opening events wait for the first output.

        Once the client had them, a failed hand-off could not be retried, nor the request be recalled from a queue in a pool.
        """
        return not self._pair.is_aggregated or (self._pair.decode.role.prefills and self._run.position.is_splittable)

    def _split_opening(self, events: bytes) -> tuple[bytes, bytes]:
        """Return the leading events that the engine sends even if the hand-off fails, and the rest of a batch."""
        return split_opening(events)

    async def _emit_output(self, output: bytes, *, is_first: bool) -> None:
        """Queue output for the client. Empty output stands for tokens that produced no visible event, and is usually dropped.

        Empty output is still reported if it completes a move or a failover, or if it marks the time of the first token.
        """
        is_awaited = (is_first and self._is_resumed) or (
            self._run.progress.has_output and self._run.progress.first_token_at is None
        )
        if output or is_awaited:
            self._is_emitting = True
            await self._run.emit(steps.Decoded(last=False, has_token=self._has_token), output)
            self._is_emitting = False
        else:
            self._run.timeout.note_progress()

    def _find_failure(self, event: bytes) -> Exception | None:
        error = self._read_server_error(event)
        if error is None:
            return None
        return self._monitors[self._decode].client.classify_failure(error.message, is_internal=error.status == 500)

    def _read_server_error(self, events: bytes) -> ServerError | None:
        """Return the error in a stream's first events that calls for a retry, if any."""
        return read_server_error(events)

    def _read_status(self, status: int, body: bytes) -> int:
        """Return the status that an instance's error response stands for."""
        return status

    async def _cut_at_failure(self, output: bytes) -> tuple[bytes, Exception | None]:
        """Return the output that precedes an ending which only looks regular, and the failure behind that ending, if any."""
        return output, None

    def _forward(self, chunk: bytes) -> bool:
        """Send a framed chunk straight to the client, unless its events need rewriting or end the response."""
        is_handled = self._recorder.forward(chunk, self._is_ordinary, self._send)
        if is_handled:  # A silent event is handled without being sent.
            self._run.timeout.note_progress()
        return is_handled

    def _is_ordinary(self, chunk: bytes) -> bool:
        """Return whether an HTTP chunk is mid-stream output that needs no decision, and may go straight to the client."""
        # During a move, the trail must not grow, even by an event that the client does not see.
        if self._run.position.move or not self._backlog.is_empty:
            return False
        return self._has_token and not (self._end.must_see(chunk) or has_final_event(chunk))

    def _lend(self, connection: Source) -> bool:
        if self._request.native is None or not self._has_token or not self._backlog.is_empty:
            return True
        return self._request.native.lend(connection, self._recorder.get_journal())

    def _send(self, chunk: bytes) -> bool:
        return self._run.bypass(self._request.forward, chunk)

    @abstractmethod
    async def _inspect(self, output: bytes, *, last: bool) -> bytes:
        """Act on the decode instance's output before it is emitted, and return it. Only the last output may be changed."""

    async def _collect_report(self, output: bytes, *, last: bool) -> None:
        """Wait briefly for the hand-off report if ``output`` ends the response."""
        if self._report and (last or ends_generation(self._call.path, output)):
            report = self._report
            self._report = None
            await asyncio.wait({report}, timeout=_REPORT_WAIT_SECONDS)
            self._run.stats.report = report.result() if report.done() else None

    async def _open(self, name: str, body: Outgoing | None) -> Response:
        """Send the call to an instance. Return a successful response, which the caller must close, or raise its failure."""
        headers = {**self._call.headers, **self._get_headers(name), **tracing.get_headers()}
        if name == self._decode or self._prefills_output:
            action = None if name == self._decode else Action.PREFILL
            headers |= self._recorder.get_headers(action, self._offer, is_move=self._run.position.origin is not None)
        if name == self._decode and self._call.path in COMPLETION_PATHS and ACTION_HEADER not in headers:
            headers[VERSIONS_HEADER] = "1"
        if required := self._monitors[name].required_weights:
            headers[REQUIRED_HEADER] = quote(required)
        misses = self._request.misses if name == self._prefill and not self._is_resumed else None
        if misses:
            headers[HITS_HEADER] = "1"
        client = self._monitors[name].client
        await self._run.suspicion.enter(name, self._monitors[name], self._pair)
        if name == self._decode and name in self._registry.withdrawn:  # That can happen during a long prefill.
            self._run.suspicion.excuse(name)
            raise StoppingError("the instance is withdrawn", where=Where(Stage.DECODE, name))
        sent_at = self._now()
        response = await client.open(self._call.path, headers, body, allowed=(500, 501, 503))
        if response.status < 400:
            if misses:
                misses.note_hits(response.headers.get(HITS_HEADER, ""))
            if reported := TokenizeTime.decode(response.headers.get(TOKENIZE_HEADER, "")):
                self._run.timeline.note_tokenized("decode" if name == self._decode else "prefill", sent_at, reported)
            return response
        with response:
            refusal = await response.read()
        status = self._read_status(response.status, refusal)
        self._refusals[name] = refusal, status, filter_headers(response.headers)
        if status >= 500 and status != 501:
            raise client.classify_failure(quote_response(self._call.path, status, refusal), is_internal=status == 500)
        raise InvalidRequestError(f"the engine refused the request with HTTP {status}")


def _build_refusal(name: str, why: str) -> RefusedError:
    return RefusedError("the instance refused to continue the request", where=Where(peer=name), why=why)


def _explain_refusal(status: int, message: str | None) -> str:
    """Return the plug-in's reason. The engine's own is left out, because it may quote the request and the result is logged."""
    if status == REFUSAL_STATUS and message:
        return message
    return f"the engine responded with HTTP {status}, so its context length, models or flags differ"
