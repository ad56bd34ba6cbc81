"""Connects each attached rank's socket with the exchange, which runs that rank's hand-off state machines."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence

from kvferry.errors import PeerUnavailableError, Stage
from kvferry.handoff import Ticket
from kvferry.kvstore.daemon.handoff.peers import Peers
from kvferry.kvstore.daemon.handoff.plane import HandoffLog, PoolPlane
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.node import Holding
from kvferry.transfer.exchange.channel import Channel
from kvferry.transfer.exchange.driver import Exchange
from kvferry.transfer.exchange.loans import NO_GRANT
from kvferry.transfer.exchange.marks import Marks
from kvferry.transfer.exchange.messages import FromRank, OfferRequest, Reply, Request, Send, Timings
from kvferry.transfer.exchange.reading import WHERE
from kvferry.transfer.exchange.ticker import Ticker
from kvferry.types import decode_owner

# The cause and peer of each failed KV load that still holds GPU blocks are cut to this many characters, so that a status response
# with many such loads fits into one message.
_MAX_TEXT = 300


class RankChannel:
    """Serves one engine rank's hand-off messages on ``sock``, until the socket closes or the rank detaches.

    ``forward_timings`` passes the results of the rank's trials on to other ranks.
    """

    def __init__(
        self,
        sock: socket.socket,
        marks: Marks,
        pool: BasePool,
        max_staged: int,
        peers: Peers,
        log: HandoffLog,
        ticker: Ticker | None = None,
        forward_timings: Callable[[Timings], None] = lambda _: None,
    ) -> None:
        self.is_open = True
        self._forward_timings = forward_timings
        self._marks = marks
        self._node = pool.address
        self._peers = peers
        store = pool.state.generation.store
        self._plane = plane = PoolPlane(pool, peers.call, log)
        ticket = Ticket(NO_GRANT, pool.address, pool.endpoint, store.layout, store.fingerprint)
        self.exchange = Exchange(ticket, max_staged, plane, self, ticker)
        self._channel = channel = Channel(sock, FromRank, self._receive, self.close)
        self.send = channel.send
        self.disconnect = channel.disconnect
        self.is_revoked = marks.is_revoked
        self._pool = pool
        self._loop = asyncio.get_running_loop()
        pool.list_held_loads = self._list_held_loads
        pool.state.session.on_end(self.close)

    def submit(self, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        # A decode instance's request can overtake the local prefill rank's message that its KV or a direct path is available.
        # So unless the request may wait for that message, first read those in the rank's socket.
        is_probe = type(request) is Send and request.is_probe
        may_wait = isinstance(request, OfferRequest) and request.early and not is_probe
        while not (may_wait or self.exchange.offers.has_offer(request.name)) and self._channel.read():
            pass
        return self.exchange.submit(request, ticket, reply)

    def send_timings(self, message: Timings) -> None:
        if self.exchange.offers.exposed:  # Only a rank with direct paths times them.
            self.send([message])

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._pool.list_held_loads = tuple
            self._channel.close()
            self.exchange.decline_unfinished()
            self._peers.flush()
            error = PeerUnavailableError(f"the engine of {self._node} exited or detached", where=WHERE, hint="Retry.")
            self.exchange.close(error, self._marks.close)

    def _list_held_loads(self) -> tuple[Holding, ...]:
        now = self._loop.time()
        since = self.exchange.held_since
        return tuple(
            Holding(
                decode_owner(load.name),
                load.num_blocks,
                now - since.get(load.name, now),
                None,
                stage=Stage.HANDOFF,
                cause=load.why[:_MAX_TEXT] or "unknown",
                source=load.peer[:_MAX_TEXT],
            )
            for load in self.exchange.holds
        )

    def _receive(self, messages: Sequence[FromRank]) -> None:
        events: list[FromRank] = []
        for message in messages:
            if type(message) is Timings:
                self._forward_timings(message)
            else:
                events.append(message)
        self.exchange.receive(events)
        self._peers.flush()
        self._plane.open_grants()
