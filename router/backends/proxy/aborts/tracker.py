"""Finds the open requests that an abort names, on this router and through shared orders on the others, and ends them.

A request that has generated nothing is ended here, like one whose client has left. One that is decoding is left to its
instance, whose response has the output so far. An engine does not check whose request an ID names, so a tenant's abort never
reaches one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvferry.common.supervisor import Spawn
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.aborts.names import Names, find_stem
from kvferry.router.fleet.ids import IdSource
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.request.run import Run
from kvferry.router.shared.erased import ErasedTenants
from kvferry.router.shared.state import SharedState

MAX_IDS = 16_384
"""The most IDs in one call."""

CALL_SECONDS = 10.0

_ORDER_SECONDS = 30.0
_MAX_ORDERS = 4096
_MAX_ORDER_IDS = 32
_MAX_SHARED_ID_CHARS = 256
# An abort can overtake its request on the way to the instance, or miss one that is moving, so it is repeated.
_NUM_TRIES = 4
_RETRY_SECONDS = 1.0
_POLL_SECONDS = 0.1

Send = Callable[[str, Collection[str], Mapping[str, str]], Awaitable[bool]]
"""Takes an instance's name, IDs and the headers of their request. Aborts them there, and returns whether that was accepted."""


class Order(Struct, frozen=True):
    """An abort. Routers of other releases read it, so only add optional fields.

    Attributes:
        issued_at: The fleet's time of the call. A later request may reuse an ID.
        tenant: The only namespace that it applies to, or None for all.
        is_sent: All decode instances have received it.
    """

    issued_at: float
    ids: tuple[str, ...] = ()
    tenant: str | None = None
    aborts_all: bool = False
    is_sent: bool = False


@dataclass(eq=False, slots=True)
class OpenRequest:
    """A request that can be aborted.

    Attributes:
        scope: Surrounds the relay of its response, and is made to expire to end it.
        response_id: The ID that the engine has drawn and the client has seen, which names all prompts.
        named: Its IDs that orders have named.
        is_whole: The orders apply to all of its prompts.
    """

    run: Run[Any]
    names: Names
    tenant: str
    arrived: float
    headers: Mapping[str, str]
    scope: asyncio.Timeout
    response_id: str = ""
    named: set[str] = field(default_factory=set)
    is_whole: bool = False
    ending: asyncio.Future[None] | None = None

    def end(self) -> None:
        if not self.scope.expired():
            self.scope.reschedule(0)


class AbortTracker:
    """The open requests to the instances of one engine."""

    def __init__(
        self, engine: str, send: Send, *, erased: ErasedTenants, ids: IdSource, shared: SharedState, spawn: Spawn
    ) -> None:
        self._erased = erased
        self._ids = ids
        self._shared = shared
        self._spawn = spawn
        self._send = send
        self._orders = shared.add_topic(f"{engine}-aborts", Order, _ORDER_SECONDS, _MAX_ORDERS)
        self._orders.on_receive = self._receive
        erased.filter_topic(self._orders, self._filter_order)
        self._last_issued_at = -math.inf
        self._open: set[OpenRequest] = set()
        self._index: dict[str, set[OpenRequest]] = {}  # By ID and by stem.

    def add(self, request: OpenRequest) -> None:
        """Track a request until :meth:`remove`, and apply the aborts that have arrived while its body was being read."""
        self._open.add(request)
        for key in _list_keys(request):
            self._index.setdefault(key, set()).add(request)
        if self._shared.to_fleet_time(request.arrived) <= self._last_issued_at:
            for order in self._orders.read().values():
                self._apply_to(request, order, order.ids)

    def remove(self, request: OpenRequest) -> None:
        self._open.remove(request)
        for key in _list_keys(request):
            self._index[key].remove(request)
            if not self._index[key]:
                del self._index[key]
        if request.ending:
            request.ending.cancel()

    def note_response_id(self, request: OpenRequest, response_id: str) -> None:
        if response_id and not request.response_id and response_id not in request.names.ids:
            request.response_id = response_id
            self._index.setdefault(response_id, set()).add(request)

    def has_request(self, id_: str) -> bool:
        return any(_is_named(each, id_) for each in self._look_up(id_))

    async def abort(self, order: Order) -> None:
        """Start ending this router's requests. The other routers do so within a second."""
        self._apply(order)
        shared_ids = [each for each in order.ids if len(each) <= _MAX_SHARED_ID_CHARS]
        for start in range(0, len(shared_ids) or int(order.aborts_all), _MAX_ORDER_IDS):
            part = replace(order, ids=tuple(shared_ids[start : start + _MAX_ORDER_IDS]))
            self._orders.put(self._ids.draw(12), part)
        await self._shared.sync_now()

    def _filter_order(self, _key: str, order: Order) -> Order | None:
        return None if order.tenant and self._erased.covers(order.tenant, order.issued_at) else order

    def _receive(self, key: str, _: Order | None) -> None:
        if order := self._orders.get(key):
            self._apply(order)

    def _look_up(self, id_: str) -> Iterator[OpenRequest]:
        yield from self._index.get(id_, ())
        yield from self._index.get(find_stem(id_), ())

    def _apply(self, order: Order) -> None:
        self._last_issued_at = max(self._last_issued_at, order.issued_at)
        for request in self._open if order.aborts_all else ():
            self._apply_to(request, order, ())
        for id_ in dict.fromkeys(order.ids):
            for request in self._look_up(id_):
                self._apply_to(request, order, (id_,))

    def _apply_to(self, request: OpenRequest, order: Order, ids: Sequence[str]) -> None:
        if order.tenant not in (None, request.tenant) or self._shared.to_fleet_time(request.arrived) > order.issued_at:
            return
        named = {each for each in ids if _is_named(request, each)}
        if not (named or order.aborts_all):
            return
        is_new = order.aborts_all or not named <= request.named
        request.named |= named
        request.is_whole |= order.aborts_all or request.response_id in named or request.names.are_covered(request.named)
        is_known_to_engine = request.names.are_passed_on or order.aborts_all or request.response_id in named
        if order.tenant is not None or not is_known_to_engine or (request.is_whole and not request.run.has_reached_decode):
            request.end()
        elif is_new:
            if request.ending:
                request.ending.cancel()
            request.ending = self._spawn(self._end_at_instance(request, is_sent=order.is_sent))

    async def _end_at_instance(self, request: OpenRequest, *, is_sent: bool) -> None:
        """Have the decode instance abort the named prompts once it has them. If those are all and it fails to, end them here."""
        run = request.run
        while not run.has_reached_decode and not request.is_whole:
            is_sent = False
            await asyncio.sleep(_POLL_SECONDS)
        for _ in range(_NUM_TRIES):
            if not run.has_reached_decode or not (is_sent or await self._try_sending(request)):
                break
            is_sent = False
            await asyncio.sleep(_RETRY_SECONDS)
        if request.is_whole:
            request.end()

    async def _try_sending(self, request: OpenRequest) -> bool:
        if not request.named:  # Repeating an abort of all requests would hit later ones.
            return True
        if pair := request.run.position.pair:
            with contextlib.suppress(TimeoutError, KvferryError):
                async with running_timeout(CALL_SECONDS):
                    return await self._send(pair.decode.name, sorted(request.named), request.headers)
        return False


def _list_keys(request: OpenRequest) -> set[str]:
    return {*request.names.ids, request.names.stem, request.response_id} - {""}


def _is_named(request: OpenRequest, id_: str) -> bool:
    return bool(id_) and (id_ == request.response_id or request.names.includes(id_))
