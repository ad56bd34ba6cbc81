"""Sends a request to the reference engine: to both instances of a pair at once, each with the router's order."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from msgspec import structs, to_builtins

from kvferry.common.protocol.generation import HANDOFF_FAILED, ORDER_FIELD, Order
from kvferry.common.protocol.hit_counts import HITS_HEADER, HitCount
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.router.backends.proxy.attempt import ProxyAttempt
from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.backends.proxy.failover.recording import TextRecording
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.backends.proxy.recording import Recording
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, Call, ProxyRequest
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.monitor import Monitor
from kvferry.router.fleet.instances import Pair
from kvferry.router.payloads.bodies import is_set, splice
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request import steps
from kvferry.router.request.backend import Ending
from kvferry.router.scheduling.policy import Demand
from kvferry.types import RequestId


class ReferenceRequest(ProxyRequest[ReferenceBackend]):
    """A request whose ``order`` has what all of its attempts share. With an empty ``id_``, it takes its response's ID."""

    dialect = Dialect(COMPLETION_PATHS, {}, omits_ids=True, holds_back_text=False)

    def __init__(
        self, id_: str, call: Call, backend: ReferenceBackend, arrived: float, deadline: float, idle_seconds: float
    ) -> None:
        response_id = ("chatcmpl-" if "chat" in call.path else "cmpl-") + backend.ids.draw(12)
        super().__init__(id_ or response_id, call, backend, arrived, deadline, idle_seconds)
        self.order = Order(response_id, int(time.time()), backend.rng.getrandbits(63), RequestId(response_id))

    async def _find_demand(self) -> Demand:
        call = self.call
        backend = self._backend
        if call.needs_prefill:
            await self._hash_prompt(call.body)
        hits = await self._estimate_hits()
        if self._model and not (backend.registry.is_known_model(self._model) or backend.registry.is_away(self._model)):
            raise backend.catalog.explain_unknown(self._model)
        demand = replace(self._build_demand(hits, aggregated=not call.needs_prefill), needs_handoff=call.needs_prefill)
        if not call.needs_prefill or backend.history is None or self.is_resumed:
            return demand
        refined = await backend.prefixes.refine(demand, call.body, call.headers)
        return self._add_homes(refined, is_looked_up=refined is not demand)

    def _create_recording(self, pair: Pair) -> Recording:
        if not is_set(self.call.body, "stream"):
            return Recording("the request does not stream")
        return _TokenRecording(self.call.body, self.dialect)

    def _create_attempt(self, pair: Pair) -> _Attempt:
        return _Attempt(self, pair)


class _TokenRecording(TextRecording):
    """Keeps one journal across failovers. The engine continues from the tokens in its order, so no event needs rewriting."""

    _is_resumed = False

    @property
    def is_resumed(self) -> bool:
        return self._is_resumed

    def resume(self) -> None:
        self._is_resumed = True


class _Attempt(ProxyAttempt[Monitor]):
    def __init__(self, request: ReferenceRequest, pair: Pair) -> None:
        super().__init__(request, request.backend, pair)
        self._backend = request.backend
        name = RequestId(f"{request.order.id}-{request.run.attempts}")
        output = request.list_output() if request.is_resumed else []
        self._order = structs.replace(request.order, attempt=name, is_resumed=request.is_resumed, output=output)

    async def prefill(self) -> None:
        await self._run.emit(steps.DecodeReady())
        with await self._open(self._prefill, self._build_body({}, is_prefill=True)) as response:
            answer = await self._read_body(response)
        self._feedback.note_prefill(answer)
        if self._request.misses and not self._is_resumed:
            self._request.misses.note_prefill(answer)

    async def decode(self) -> Ending:
        source = "" if self._pair.is_aggregated else self._monitors[self._prefill].health.source
        return await self._relay_decode(self._build_body(self._get_decode_fields(), source=source))

    def abort(self, why: str) -> None:
        """Do nothing, because the engine aborts a request whose connection has closed."""

    def _build_body(self, fields: Mapping[str, Any], **changes: Any) -> Outgoing:
        order = structs.replace(self._order, **changes)
        return splice({**self._body, **self._encoded, **fields, ORDER_FIELD: to_builtins(order)})

    async def _open(self, name: str, body: Outgoing | None) -> Response:
        """Also blame a failed hand-off on the pair, and read the cached tokens, which the decode instance passes on."""
        try:
            response = await super()._open(name, body)
        except PeerUnavailableError as error:
            if f" returned HTTP {HANDOFF_FAILED}: " not in error.why:
                raise
            for each in self._pair.key:  # A sidecar that has restarted has a new address.
                self._registry.check_soon(each)
            raise PeerUnavailableError("the KV transfer failed", where=Where(stage=Stage.HANDOFF), why=error.why) from None
        if not self._is_resumed and (hits := HitCount.decode(response.headers.get(HITS_HEADER, ""))):
            self._run.stats.cached_tokens = hits.num_cached
        return response

    async def _inspect(self, output: bytes, *, last: bool) -> bytes:
        prefill = self._monitors[self._prefill]
        if not (self._has_output or self._pair.is_aggregated) and (sidecar := prefill.instance.node):
            self._report = self._backend.request_report(prefill, self._order.attempt, sidecar.control)
            self._feedback.expect_report(self._report)
        await self._collect_report(output, last=last)
        return output
