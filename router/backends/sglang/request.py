"""Translates the state machine's commands into HTTP requests to SGLang instances."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import AsyncGenerator, Iterator, Mapping
from dataclasses import replace
from typing import Any

from kvferry.common.protocol.retries import PAUSED, RETRY_HEADER
from kvferry.common.protocol.trails import Feature, Withheld
from kvferry.common.waiting import shield
from kvferry.errors import InvalidRequestError, KvferryError, PeerUnavailableError, Stage, Where
from kvferry.router.backends.proxy.attempt import ProxyAttempt
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, ProxyRequest
from kvferry.router.backends.proxy.stream_errors import ServerError
from kvferry.router.backends.sglang import bodies, errors, named_ranks, prefixes, token_outputs
from kvferry.router.backends.sglang.adapters import select_adapter
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.monitor import Monitor
from kvferry.router.backends.sglang.named_ranks import PREFILL_RANK, RANK
from kvferry.router.backends.sglang.prefill_output import PrefillOutput, build_aborted, is_aborted, is_aborted_early, is_needed
from kvferry.router.fleet.blame import EngineTimeoutError, PausedError
from kvferry.router.fleet.instances import ANY_MODEL, SGLANG, Pair
from kvferry.router.payloads.bodies import find_message, is_batch, is_set, splice
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending
from kvferry.router.scheduling.policy import Demand
from kvferry.types import RequestId

SPLIT_PATHS = (*COMPLETION_PATHS, "/generate", "/v1/responses", "/v1/messages")
SCORING_PATHS = ("/v1/score", "/v1/rerank", "/v1/decisions", "/v1/systemone")
"""These read a prompt's logits and generate nothing, which a prefill instance does alone."""

# SGLang refuses `return_token_ids` in a chat stream. kvferry's plugin adds the IDs if it sees this header.
_CHAT_PATH = "/v1/chat/completions"
_CHAT_IDS_HEADER = "x-kvferry-token-ids"
_EMPTY_MESSAGE_START = re.compile(rb'event: message_start\n.*"input_tokens": ?0\b.*\n\n')
# A failed hand-off fails on both instances. The decode instance's error usually names the cause, so it gets a head start.
_DECODE_ERROR_SECONDS = 0.25
# An abort on the prefill instance reaches the decode instance as a failed transfer, before the prefill instance has responded.
# This is the wait for that response, if the transfer's error mentions an abort and otherwise.
_ABORT_SECONDS = 10.0
_UNEXPLAINED_SECONDS = 0.25
_OWN_BACKEND = ("disaggregation_transfer_backend", "kvferry")
_UNRECORDED_OUTPUTS = (token_outputs.HIDDEN_STATES, token_outputs.ROUTED_EXPERTS, "return_indexer_topk", "return_sampling_mask")


class SglangRequest(ProxyRequest[SglangBackend]):
    """A request that needs a pair or a plain server if it generates tokens, because SGLang's decode instances cannot prefill.

    Attributes:
        prefill_output: What completes the output of the current attempt, if the request needs that.
        bootstrap: The host and port of the latest prefill instance's bootstrap server.
        is_sample: It is one of several samples of a prompt. They follow the history, so that not each is tokenized.
        first_sample: For a later sample, the first one, whose prefill instance has the prompt in its cache.
        may_follow: For a first sample, an event that is set once the others gain nothing more by waiting for it.
        visited: The instances that have received an attempt, and may therefore still know the request's ID.
    """

    max_attempts = 3
    dialect = bodies.DIALECT
    prefill_output: PrefillOutput | None = None
    bootstrap = ("", 0)
    is_sample = False
    first_sample: SglangRequest | None = None
    may_follow: asyncio.Event | None = None
    visited: frozenset[str] = frozenset()

    @property
    def needs_prefill_output(self) -> bool:
        return self.call.path in SPLIT_PATHS and is_needed(self.call.body)

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yield the run's output, with the details that only the prefill instance computes."""
        async with contextlib.aclosing(self.run.pieces()) as outputs:
            async for output in outputs:
                if (source := self.prefill_output) is None:
                    yield output
                else:
                    yield source.merge_events(output) if self.is_stream else source.merge_body(output)

    async def _find_demand(self) -> Demand:
        splits = self.call.path in SPLIT_PATHS
        registry = self._backend.registry
        if self._model == self.call.body.get("model"):  # The adapter in MODEL:ADAPTER must exist.
            self.model = self._model = await self._backend.resolve_unlisted(self._model, self.call.headers)
        needs_plain_server = self._needs_plain_server()
        if splits:
            await self._hash_prompt(self.call.body)
        hits = await self._estimate_hits()
        if splits and not (self.is_resumed or registry.serves(self._model, SGLANG) or registry.is_away(self._model)):
            may_be_listed = registry.has_instances(self._model) or registry.serves(ANY_MODEL, SGLANG)
            may_be_listed = may_be_listed or registry.is_absent(self._model)
            knows_fleet = bool(registry.records or registry.known_models)  # A new router may find the directory empty.
            if knows_fleet and not may_be_listed and self._model != ANY_MODEL:
                raise self._backend.catalog.explain_unknown(self._model)
        demand = replace(self._build_demand(hits, aggregated=needs_plain_server or not splits), needs_handoff=splits)
        if self.call.path in SCORING_PATHS:
            return replace(demand, is_prefill_only=True, prompt_bytes=self.call.size)
        if sibling := self._find_sibling_prefill():
            return replace(demand, sibling_prefill=sibling, hit_ratios={**demand.hit_ratios, sibling: 1.0})
        if not splits or self._backend.history is None or self.is_resumed:
            return demand
        if self.is_sample or is_batch(self.call.body):
            self._backend.prefixes.count_unsupported(demand.model)
            return self._add_homes(demand)
        refined = await prefixes.refine(self._backend, demand, self.call)
        return self._add_homes(prefixes.expect_stored(self._backend, refined), is_looked_up=refined is not demand)

    def _get_named_ranks(self) -> tuple[object, object]:
        if self.call.path not in SPLIT_PATHS:
            return None, None
        rank = self.call.body.get(RANK)
        prefill_rank = self.call.body.get(PREFILL_RANK)
        return rank if prefill_rank is None else prefill_rank, rank

    def _needs_plain_server(self) -> bool:
        """Return whether no pair can produce the request's output. Raises InvalidRequestError if the model has only pairs."""
        try:
            token_outputs.check(self.call.path, self.call.body)
        except InvalidRequestError:
            if any(each.instance.serves_alone for each in self._backend.registry.find_decodes(self._model, SGLANG)):
                return True
            raise
        return False

    def _find_sibling_prefill(self) -> str | None:
        """Return the instance that caches the prompt because it has prefilled the first sample, if any."""
        pair = self.first_sample.run.position.pair if self.first_sample and not self.is_resumed else None
        monitor = self._backend.monitors.get(pair.prefill.name) if pair else None
        return monitor.client.name if monitor and monitor.has_prefix_cache else None

    def _find_trail_obstacle(self) -> str | None:
        if name := next((each for each in _UNRECORDED_OUTPUTS if is_set(self.call.body, each)), None):
            return f"the request sets {name}"
        return "the request has several prompts" if is_batch(self.call.body) else super()._find_trail_obstacle()

    def _create_attempt(self, pair: Pair) -> _Attempt:
        # Until a request has output, only its first prefill's response has the details of its prompt.
        self.is_movable = is_set(self.call.body, "stream") or not self.needs_prefill_output
        attempt = _Attempt(self, self._backend, pair)
        call = self.call
        flight = self.run.position.feedback.flight
        if call.path not in SPLIT_PATHS:
            return attempt
        prefill, decode = (self._backend.monitors[name] for name in pair.key)
        if is_set(call.body, token_outputs.ROUTED_EXPERTS) and prefill.returns_experts != decode.returns_experts:
            why = f"of the instances {pair}, only one has --enable-return-routed-experts"
            raise token_outputs.make_refusal(token_outputs.ROUTED_EXPERTS, why, hint="Start all instances with it.")
        if pair.decode.serves_alone:
            attempt.named = {pair.decode.name: named_ranks.resolve_alone(call.body, decode.num_ranks)}
            self.prefill_output = None
        elif pair.is_aggregated:
            attempt.named = {pair.decode.name: named_ranks.resolve_decode(call.body, decode.num_ranks)}
        else:
            named = named_ranks.resolve(call.body, prefill.num_ranks, decode.num_ranks)
            attempt.named = dict(zip(pair.key, named, strict=True))
            self.bootstrap = (prefill.bootstrap_host, prefill.bootstrap_port)
        # A plain server does not report the end of a prefill. The other samples queue behind this one, and then hit its cache.
        if self.may_follow and (pair.decode.serves_alone or not prefill.has_prefix_cache):
            self.may_follow.set()
        if self.first_sample and not self.visited and pair.prefill.name == self._find_sibling_prefill():
            name = pair.prefill.name
            attempt.named[name] = self.first_sample._ranks.get(name, attempt.named[name])
        if flight and self._backend.history is not None and not is_batch(call.body):
            attempt.ranks.assign(flight, self._prefixes, attempt.named)
        if call.audit:
            attempt.ranks.follow(call.audit)
        self._ranks = attempt.ranks.ranks
        return attempt


class _Attempt(ProxyAttempt[Monitor]):
    def __init__(self, request: SglangRequest, backend: SglangBackend, pair: Pair) -> None:
        super().__init__(request, backend, pair)
        self._backend = backend
        self._sglang_request = request
        self.ranks = backend.create_rank_assignment(self._monitors)
        self.named: dict[str, int | None] = {}  # The rank that the client has named on each instance, if any.
        self._room = 1 + secrets.randbits(62)  # 0 means that no metadata has arrived.
        self._prefilled: asyncio.Future[bytes] | None = None  # The prefill instance's response, or b"" if it failed.
        self._has_send_failed = False  # Whether the prefill instance has reported a failed transfer.
        self._decode_body: Outgoing = b""
        self._is_answered = False
        self._revisited = request.visited.intersection(pair.key)
        is_base_model = request.model in self._monitors[self._decode].cache.models
        if not is_base_model and (base := backend.find_base_model(request.model)):
            self._body = select_adapter(self._call.path, self._body, base, request.model)

    async def prefill(self) -> None:
        body, self._decode_body = self._build_bodies()
        if self._offer:  # The decode instance gets the KV from the one that the request is leaving.
            await self._run.emit(steps.DecodeReady())
            self.ranks.release(self._prefill)
            return
        self._prefilled = asyncio.get_running_loop().create_future()
        answer = b""
        await self._run.emit(steps.DecodeReady())
        try:
            with _attribute_to_pair():
                try:
                    with await self._open(self._prefill, body) as response:
                        answer = await self._read_body(response)
                finally:
                    self._prefilled.set_result(answer)
                    self.ranks.release(self._prefill)
        except PeerUnavailableError as error:
            if error.where.stage is Stage.HANDOFF:
                self._has_send_failed = True
                # If the decode instance has ended the transfer, only its response tells an operator's abort from a failure.
                await asyncio.sleep(_ABORT_SECONDS if errors.RECEIVER_LEFT.search(error.why) else _DECODE_ERROR_SECONDS)
            raise
        if is_aborted(self._call.path, answer):
            await self._report_abort(answer)  # The decode instance may never learn of it.
        else:
            self._feedback.note_prefill(answer)
            if self._sglang_request.may_follow:
                self._sglang_request.may_follow.set()
            if self._request.misses and not self._is_resumed:
                self._request.misses.note_prefill(answer)

    async def decode(self) -> Ending | None:
        if self._pair.decode.serves_alone and self._call.path in SPLIT_PATHS:
            await self.prepare_resume()  # An attempt without a hand-off has no separate step for that.
            self._decode_body = self._build_whole_body()
        elif self._offer and self._pair.is_aggregated:
            _, self._decode_body = self._build_bodies()
        try:
            with _attribute_to_pair():
                return await self._relay_decode(None if self._call.method == "GET" else self._decode_body or splice(self._body))
        except PeerUnavailableError as error:
            if error.where.stage is not Stage.HANDOFF or self._prefilled is None or self._is_answered:
                raise
            await asyncio.wait(
                {self._prefilled}, timeout=_ABORT_SECONDS if "abort" in error.why.lower() else _UNEXPLAINED_SECONDS
            )
            if self._prefill in self._refusals and not self._has_send_failed:
                await asyncio.Future()  # The prefill instance's own error broke the transfer, and decides what follows.
            if errors.ABORT_REASON not in error.why:
                raise
            if self._prefilled.done() and self._prefilled.result():
                await self._report_abort(self._prefilled.result())
                return None
            # SGLang's own transfer backends give the same reason if they cannot reach the bootstrap server. That calls for a
            # retry, and the prefill instance never learns of it.
            if self._has_send_failed or _OWN_BACKEND in self._pair.decode.kv_format.settings:
                raise self._build_decode_abort() from None
            raise

    def abort(self, why: str) -> None:
        """Only stop counting the attempt, because SGLang aborts a request whose connection has closed."""
        self.ranks.release(*self._pair.key)

    async def diagnose(self, part: steps.Part, error: KvferryError) -> KvferryError:
        name = self._prefill if part is steps.Part.PREFILL else self._decode
        response = self._refusals[name][0] if name in self._refusals else error.why.encode(errors="replace")
        return self.ranks.find_refusal(name, response) or await super().diagnose(part, error)

    def _is_cut_short(self, body: bytes) -> bool:
        return is_aborted(self._call.path, body)

    async def _judge(self, withheld: Withheld) -> Exception | None:
        """Also end a stream that reaches a time limit, or is aborted during its failover. Another attempt would undo either."""
        if errors.is_deliberate(withheld.message, has_output=self._has_output) and not self._is_arriving():
            error = EngineTimeoutError("the engine ended the request", where=Where(peer=self._decode), why=withheld.message)
            return None if withheld.events else error
        if not withheld.status and not withheld.events and not self._is_arriving():
            return self._build_decode_abort()
        return await super()._judge(withheld)

    def _build_decode_abort(self) -> InvalidRequestError:
        return InvalidRequestError("the request was aborted on the decode instance", where=Where(peer=self._decode))

    def _split_opening(self, events: bytes) -> tuple[bytes, bytes]:
        """Also hold back a ``message_start`` without usage, which the Messages API sends just before an error."""
        if found := _EMPTY_MESSAGE_START.match(events):
            return found[0], events[found.end() :]
        return super()._split_opening(events)

    def _get_headers(self, name: str) -> dict[str, str]:
        asks_for_ids = name == self._decode and self._call.path == _CHAT_PATH and self._recorder.needs_token_ids
        headers = {_CHAT_IDS_HEADER: "1"} if asks_for_ids else {}
        if name in self._revisited:
            headers[RETRY_HEADER] = "1"
        return headers

    def _get_decode_fields(self) -> dict[str, Any]:
        return {} if self._call.path == _CHAT_PATH else super()._get_decode_fields()

    def _build_bodies(self) -> tuple[Outgoing, Outgoing]:
        """Return the prefill and decode bodies. With an offer, the bootstrap server is needed only after a retraction."""
        common, fields = self._name_ranks()
        if self._call.audit and self._call.audit.fields:
            common = bodies.add_order(self._call.path, common, self._call.audit.fields, self._room)
        omits_id = not all(map(self._accepts_id, self._pair.key))
        if omits_id and self._accepts_id(self._decode):
            fields |= bodies.select_ids(common)
        host, port = self._sglang_request.bootstrap
        return bodies.build_pair({**common, **self._encoded}, host, port, self._room, is_retry=omits_id, decode_fields=fields)

    def _build_whole_body(self) -> Outgoing:
        body, fields = self._name_ranks()
        room = None
        if self._call.audit and self._call.audit.fields:
            room = self._room
            body = bodies.add_order(self._call.path, body, self._call.audit.fields, room)
        return bodies.build_whole({**body, **self._encoded, **fields}, room, is_retry=not self._accepts_id(self._decode))

    def _accepts_id(self, name: str) -> bool:
        """Return whether an instance can get the client's request ID. Without the plug-in, SGLang refuses one that is in use."""
        return name not in self._revisited or Feature.PROOF in self._monitors[name].features

    def _name_ranks(self) -> tuple[Mapping[str, Any], dict[str, Any]]:
        """Return the body for both instances, and the fields for decode only."""
        body = {name: value for name, value in self._body.items() if name not in (RANK, PREFILL_RANK)}
        if not self._pair.decode.serves_alone:
            body |= token_outputs.adapt(self._call.path, body)
        body |= self._recorder.get_fields()
        fields = self._get_decode_fields()
        ranks = {**self.named, **self.ranks.ranks}
        prefill = None if self._pair.is_aggregated else ranks[self._prefill]
        decode = ranks[self._decode]
        if prefill is not None:  # Without the second field, decode would derive the prefill rank from the room.
            body |= {RANK: prefill, PREFILL_RANK: prefill}
        if prefill is not None or decode is not None:
            fields[RANK] = decode
        return body, fields

    async def _open(self, name: str, body: Outgoing | None) -> Response:
        """Also recognize that the request has reached the engine's time limit."""
        self._sglang_request.visited |= {name}
        try:
            return await super()._open(name, body)
        except PeerUnavailableError:
            message = find_message(self._refusals[name][0]) if name in self._refusals else None
            if message and errors.is_deliberate(message, has_output=False):
                raise EngineTimeoutError("the engine ended the request", where=Where(peer=name), why=message) from None
            raise

    def _read_status(self, status: int, body: bytes) -> int:
        return errors.read_status(self._call.path, status, body)

    def _read_server_error(self, events: bytes) -> ServerError | None:
        return errors.read_opening_error(events)

    async def _report_abort(self, answer: bytes) -> None:
        """End the request as a single server would after ``/abort_request``. A retry would undo the operator's abort."""
        if self._is_answered:
            return
        request = self._request
        self._is_answered = True
        # A stream that has started cannot take a new response, and the Anthropic API has no stop reason for an abort.
        if self._is_resumed or self._call.path == "/v1/messages":
            raise InvalidRequestError("the request was aborted on the prefill instance", where=Where(peer=self._prefill))
        request.status = 200
        request.is_stream = is_set(self._call.body, "stream")
        request.headers = {"content-type": "text/event-stream; charset=utf-8" if request.is_stream else "application/json"}
        await self._run.emit(steps.Decoded(last=True), build_aborted(self._call.path, self._call.body, answer))

    async def _inspect(self, output: bytes, *, last: bool) -> bytes:
        if not self._has_output and (self._prefilled is not None or self._offer):
            needs_details = self._sglang_request.needs_prefill_output and not self._is_resumed
            # After an abort during the hand-off, the prefill instance has no details to add.
            if self._prefilled and needs_details and not is_aborted_early(output):
                await self._keep_prefill_output(self._prefilled)
            self._is_answered = True
            name = self._offer.name if self._offer else str(self._room)
            source = self._backend.monitors.get(self._run.position.origin or "") if self._offer else self._monitors[self._prefill]
            if source and (sidecar := source.instance.node) and not is_batch(self._call.body):
                self._report = self._backend.request_report(source, RequestId(name), sidecar.control)
                self._feedback.expect_report(self._report)
        await self._collect_report(output, last=last)
        return output

    async def _keep_prefill_output(self, prefilled: asyncio.Future[bytes]) -> None:
        """Wait for the prefill instance's response. If it failed, its error decides what happens to the request."""
        if not (answer := await shield(prefilled)):
            await asyncio.Future()
        body = self._call.body
        hidden_mode = body[token_outputs.HIDDEN_STATES] if is_set(body, token_outputs.HIDDEN_STATES) else None
        self._sglang_request.prefill_output = PrefillOutput(answer, echoes=is_set(body, "echo"), hidden_mode=hidden_mode)


@contextlib.contextmanager
def _attribute_to_pair() -> Iterator[None]:
    """Blame a failed transfer on the pair, because the instance that reports it may be the healthy one. A pause is no failure."""
    try:
        yield
    except PeerUnavailableError as error:
        if PAUSED in error.why:
            raise PausedError("the engine is paused", where=error.where) from None
        if not (found := errors.TRANSFER_ERROR.search(error.why)):
            raise
        raise PeerUnavailableError("the KV transfer failed", where=Where(stage=Stage.HANDOFF), why=found[0]) from None
