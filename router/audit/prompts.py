"""Runs an audit's prompt as a client's request would run, and rehearses a move or a failover with it.

A rehearsal takes the same code as a drain or a broken connection does, but for this one request. Its instances are fixed, so its
failures suspend none of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from kvferry.common.protocol.audits import Action
from kvferry.errors import NoWorkersError, ProtocolError
from kvferry.router.audit.auditor import Auditor, Served
from kvferry.router.audit.engines import CALL_SECONDS, Target
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.marks import Mark
from kvferry.router.backends.proxy.request import Call, ProxyRequest
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.request import SglangRequest
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.fleet.instances import Pair
from kvferry.router.request.move import Move

_NUM_TOKENS_BEFORE_INTERRUPTION = 6
# The first token can arrive with the KV, before the destination has run the step in which it starts its sketch.
_NUM_TOKENS_AFTER_INTERRUPTION = 2


class NoTokenIdsError(ProtocolError):
    """The engine ignores ``return_token_ids``."""


def create_request(backend: ProxyBackend[Any], body: Mapping[str, Any], mark: Mark) -> ProxyRequest[Any]:
    """Return a request for ``/v1/completions`` with the router's own key for the engines."""
    key = next(iter(backend.monitors.values())).client.key
    headers = {"content-type": "application/json", **key.get_headers()}
    call = Call("/v1/completions", headers, body, len(body["prompt"]), audit=mark)
    now = backend.clock.now()
    if isinstance(backend, VllmBackend):
        return VllmRequest(secrets.token_hex(12), call, backend, now, now + CALL_SECONDS, CALL_SECONDS)
    assert isinstance(backend, SglangBackend)  # noqa: S101
    return SglangRequest(secrets.token_hex(12), call, backend, now, now + CALL_SECONDS, CALL_SECONDS)


def build_pair(prefill: Target, decode: Target) -> Pair:
    return Pair(prefill.monitor.instance, decode.monitor.instance)


def name_ranks(*targets: Target) -> dict[str, int]:
    return {each.monitor.instance.name: each.rank for each in targets if each.rank is not None}


class Rehearsal:
    """A stream that starts on the pair ``route`` and continues on ``destination``. Call ``fail_over`` or ``move``, once.

    Each returns the KV on the instance that has handed it to the destination, if there is one, and then on the destination. It
    raises KvferryError if the stream did not continue.
    """

    def __init__(self, auditor: Auditor, route: Sequence[Target], destination: Target, body: Mapping[str, Any]) -> None:
        self._prefill, self._decode = route
        self._is_alone = destination.monitor.instance.serves_alone
        if self._is_alone:
            self._prefill = destination
        self._destination = destination
        self._backend = auditor.find_backend(self._decode.monitor.instance.name)
        self._order = auditor.create_mark(Action.SKETCH)
        self._first_mark = Mark("", {}, build_pair(*route), name_ranks(*route))
        # With its ID, each token has an event, also if it has no text.
        self._request = create_request(self._backend, {**body, "stream": True, "return_token_ids": True}, self._first_mark)
        self._run = self._request.run

    async def fail_over(self) -> list[Served]:
        num_earlier = 0
        async with contextlib.aclosing(self._run.pieces()) as outputs:
            async for _ in outputs:
                if self._is_due():
                    num_earlier = self._count_output()
                    self._redirect(self._prefill)
                    self._run.cut_stream()
                elif self._run.position.destination and self._count_output() >= num_earlier + _NUM_TOKENS_AFTER_INTERRUPTION:
                    break
        return await self._collect(self._prefill)

    async def move(self) -> list[Served]:
        is_sglang = self._decode.is_sglang and not self._is_alone
        if is_sglang:  # The running request itself sends the KV there. vLLM gets a prefill request for that.
            self._first_mark.fields = self._order.fields
        move = await self._stream_until_moved(self._prefill if is_sglang else self._destination)
        if move and move.error:
            raise NoWorkersError("the request stayed", why=f"{move.error.what}: {move.error.why}".removesuffix(": "))
        if not is_sglang:
            return await self._collect(self._destination if self._is_alone else self._decode)
        has_offer = move is not None and move.offer is not None
        unused = self._prefill if has_offer else self._decode
        await unused.collect(self._order.id)  # It would keep its sketch for minutes.
        return await self._collect(self._decode if has_offer else self._prefill)

    def list_output(self) -> Sequence[int]:
        """Return the IDs of the tokens that have been streamed so far."""
        return self._request.list_output()

    async def _stream_until_moved(self, prefill: Target) -> Move | None:
        moving: asyncio.Future[Move | None] | None = None
        num_at_takeover = 0
        async with contextlib.aclosing(self._run.pieces()) as outputs:
            async for _ in outputs:
                if self._is_due():
                    self._redirect(prefill)
                    moving = self._backend.spawn(self._backend.mover.move_one(self._run))
                elif moving and moving.done():
                    num_at_takeover = num_at_takeover or self._count_output()
                    if self._count_output() > num_at_takeover:  # As in a failover, a second token proves a step.
                        break
        return await moving if moving else None

    def _count_output(self) -> int:
        if self._request.recording.lacks_token_ids:
            raise NoTokenIdsError("the decode instance streams no token IDs")
        return len(self._request.list_output())

    def _is_due(self) -> bool:
        return self._run.position.destination is None and self._count_output() >= _NUM_TOKENS_BEFORE_INTERRUPTION

    def _redirect(self, prefill: Target) -> None:
        """Have the next attempt run on the destination, and be sketched."""
        pair = build_pair(prefill, self._destination)
        self._request.call.audit = Mark(self._order.id, self._order.fields, pair, name_ranks(prefill, self._destination))
        self._run.rehearse(pair)

    async def _collect(self, source: Target) -> list[Served]:
        if self._run.position.pair is not self._run.position.destination:
            raise NoWorkersError("the request ended before it could continue elsewhere")
        targets = [self._destination] if source.monitor is self._destination.monitor else [source, self._destination]
        served = [Served(each, await each.collect(self._order.id)) for each in targets]
        sketch = served[-1].sketch
        prompt = self._request.call.body["prompt"]
        streamed = (*prompt, *self._request.list_output())
        if sketch.tokens == tuple(prompt):  # Without a trail, tokens that have produced no text yet are generated again.
            raise ProtocolError(f"{self._destination.name} has continued from the prompt alone")
        has_output = len(sketch.tokens) > len(prompt) and sketch.tokens == streamed[: len(sketch.tokens)]
        if not sketch.obstacle and not has_output:
            raise ProtocolError(f"{self._destination.name} has sketched other tokens than those of the stream")
        return served
