"""Feeds events to the state machines that send and receive one rank's KV, and executes the I/O commands that they return.

Threads wake with cold caches, so most of a small hand-off's time goes into running Python code for the first time since the last
one. Neither compiling that code with mypyc nor moving the heap to huge pages shortens it. Each thread therefore passes the
hand-off on before it does its accounting. The prefill rank learns of a release up to 5 ms later, so that its wake-up does not
delay the confirmations, unless it is waiting for that release.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Protocol, cast

from kvferry.control import Receive
from kvferry.errors import InternalError, KvferryError, ProtocolError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import fills, sends
from kvferry.transfer.exchange.loans import Loans
from kvferry.transfer.exchange.messages import (
    Answer,
    Arrived,
    Cancel,
    Fill,
    FromRank,
    HeldLoad,
    Holds,
    Released,
    Reply,
    Request,
    Return,
    Send,
    ToRank,
    Withdraw,
)
from kvferry.transfer.exchange.offers import OfferTable
from kvferry.transfer.exchange.reading import WHERE, make_refusal
from kvferry.transfer.exchange.serial import Serial
from kvferry.transfer.exchange.ticker import Ticker
from kvferry.transfer.exchange.unfinished import announces_more
from kvferry.types import DevicePath, NodeAddress, Path, RequestId

log = logging.getLogger(__name__)

_FOR_FILLS = (Fill, Cancel)
# For this long after a request, its offer's release waits. That outlasts a short hand-off, and is shorter than an engine's step.
_RELEASE_DELAY_SECONDS = 0.005

OnPushed = Callable[[HandoffReport | None, KvferryError | None], None]
Run = Callable[..., None]
"""Calls ``function(*args)`` under the lock of a rank's hand-off state machines, once they have handled the current event."""


class Push(Protocol):
    """An outgoing KV transfer. It completes without a further call once :meth:`feed` has reported all layers as readable."""

    def feed(self, num_layers: int) -> None:
        """Tell the transfer that the first ``num_layers`` layers of its source blocks are computed and may be sent."""

    def abort(self, error: KvferryError) -> None: ...


class DataPlane(Protocol):
    """The I/O that one rank's hand-offs need: receiving KV, sending KV and calling other sidecars.

    No method blocks or raises, and callbacks may run on any thread.
    """

    def open_grant(
        self,
        wanted: Receive,
        on_open: Callable[[Ticket], None],
        on_end: Callable[[KvferryError | None], None],
        on_device: bool = False,
        on_progress: Callable[[int], None] | None = None,
        view: int = 0,
    ) -> Callable[[], object]:
        """Permit peers to write the blocks in ``wanted``, and return the function that revokes this permission (the grant).

        Args:
            on_device: Whether the blocks are in the rank's GPU cache.
            on_end: Called once, when no write can reach the blocks any more.
            on_progress: May be called with the token index up to which all KV has arrived.
            view: If the GPU cache has several sets of arrays, each with its own layout, the index of the set that has the blocks.
        """

    def start_push(self, order: sends.StartPush, on_end: OnPushed, run: Run) -> Push:
        """Start writing KV into the blocks that a peer has reserved for it.

        ``on_end`` is called once, when the transfer no longer reads the source blocks.
        """

    def call(self, address: str, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        """Send a request to the sidecar at HOST:PORT, and return the function that cancels it. Event loop only."""

    def record(self, record: sends.Record) -> None: ...


class RankPort(Protocol):
    """The connection over which the sidecar sends hand-off messages to one engine rank."""

    def send(self, messages: Sequence[ToRank]) -> None: ...

    def is_revoked(self, key: int) -> bool:
        """Return whether the rank has withdrawn the prompt KV with ID ``key``, and may thus have reused its memory.

        This can be True before the rank's ``Withdraw`` message has arrived.
        """

    def disconnect(self) -> None: ...


class Exchange:
    """Runs the KV hand-offs of the engine rank at ``address``.

    Call its methods on the event loop; callbacks may come from any thread.

    Args:
        pool: The address, layout and model fingerprint of the rank's KV pool, which only NIXL transfers need. Its list of blocks
            is ignored.
        ticker: The timer that triggers deadline checks. Several ranks can share one.

    Attributes:
        holds: The rank's failed KV loads whose blocks cannot be reused yet, because a peer may still write them.
        held_since: The event loop's time at which the rank first reported each of those loads.
    """

    def __init__(
        self,
        address: NodeAddress,
        layout: Layout,
        max_staged: int,
        plane: DataPlane,
        rank: RankPort,
        pool: Ticket | None = None,
        ticker: Ticker | None = None,
    ) -> None:
        self.holds: tuple[HeldLoad, ...] = ()
        self.held_since: dict[RequestId, float] = {}
        self.offers = OfferTable(address, layout, max_staged, self._respond)
        self.fills = fills.FillTable()
        self._plane = plane
        self._rank = rank
        self._loop = asyncio.get_running_loop()
        self._serial = Serial(self._flush, self._break)
        self._loans = Loans(pool, self._loop.time)
        self._outbox: list[ToRank] = []
        self._numbers = count(1)
        self._replies: dict[int, Reply] = {}
        self._pushes: dict[int, Push] = {}  # The outgoing transfers that have neither ended nor been aborted.
        self._revokers: dict[int, Callable[[], object]] = {}
        self._cancellers: dict[tuple[int, int], Callable[[], object]] = {}
        self._ticker = ticker or Ticker()
        self._is_ticking = False
        self._delays_releases = False
        self._error: KvferryError | None = None

    def receive(self, messages: Iterable[FromRank]) -> None:
        """Pass an engine rank's messages to the state machines that send and receive its KV."""
        self._serial.run(self._step_messages, messages)
        self._keep_ticking()

    def submit(self, request: Request, ticket: Ticket | None, reply: Reply) -> Callable[[], object]:
        """Start handling a peer's hand-off request, such as one for KV blocks, and return a function that cancels it.

        ``reply`` is called with each response for the peer. If the request announces more, cancelling it ends its hand-off even
        after the last response.
        """
        if self._error is not None:
            reply(Answer(error=self._error))
            return lambda: None
        if isinstance(request, Send) != (ticket is not None):
            reply(Answer(error=make_refusal(request.name, "only a request for KV has a ticket")))
            return lambda: None
        if isinstance(request, Return):
            self._serial.run(self._loans.end, request.returned)
            reply(Answer())
            return lambda: None
        call = next(self._numbers)
        self._replies[call] = reply
        self._serial.run(self._step_offers, sends.Requested(call, request, ticket))
        self._keep_ticking()
        if call in self._pushes and not (self._delays_releases or announces_more(request)):
            # The timer starts here because the event loop is awake. The thread that ends the transfer would have to wake it.
            self._delays_releases = True
            self._loop.call_later(_RELEASE_DELAY_SECONDS, self._serial.run, self._end_release_delay)
        return partial(_cancel, weakref.ref(self), call, request)

    def close(self, error: KvferryError, close_port: Callable[[], None] = lambda: None) -> None:
        """Abort all hand-offs, because the engine rank has disconnected.

        The callback ``close_port`` closes the connection to the rank. It runs while no other thread uses that connection.
        """
        with self._serial:
            close_port()
            if self._error is None:
                self._error = error
                self._serial.run(lambda: self._execute_offers(self.offers.close(error, self._loop.time())))
                self._serial.run(lambda: self._execute_fills(self.fills.close(error)))

    def decline_unfinished(self) -> None:
        """Tell the prefill ranks to release the KV that this rank has not finished loading. Call this before :meth:`close`."""
        with self._serial:
            declines = self.fills.list_declines()
        for address, request in declines:
            self._plane.call(address, request, None, lambda _: None)

    def _step_messages(self, messages: Iterable[FromRank]) -> None:
        now = self._loop.time()
        if self._error is None:
            for message in messages:
                if type(message) in _FOR_FILLS:
                    self._execute_fills(self.fills.handle(message, now))
                elif type(message) is Holds:
                    self.held_since = {load.name: self.held_since.get(load.name, now) for load in message.loads}
                    self.holds = message.loads
                elif commands := self.offers.handle(message, now):
                    self._execute_offers(commands)

    def _step_offers(self, event: object) -> None:
        self._execute_offers(self.offers.handle(event, self._loop.time()))

    def _step_fills(self, event: object) -> None:
        if commands := self.fills.handle(event, self._loop.time()):
            self._execute_fills(commands)

    def _execute_offers(self, commands: Iterable[sends.Command]) -> None:
        # Comparing types is several times faster than a match statement, which asks each class whether it has the instance.
        for command in commands:
            if type(command) is sends.StartPush:
                on_end = partial(self._serial.run, self._end_push, command)
                if command.path is DevicePath.NIXL:
                    exposed = self.offers.exposed.get(command.view)
                    push: Push = self._loans.lend(command, exposed, self._replies[command.call], on_end)
                else:
                    push = self._plane.start_push(command, on_end, self._serial.run)
                self._pushes[command.call] = push
                push.feed(command.num_layers)
            elif type(command) is sends.Record:
                self._plane.record(command)
            elif type(command) is sends.FeedPush:
                self._pushes[command.call].feed(command.num_layers)
            elif type(command) is sends.AbortPush:
                self._pushes.pop(command.call).abort(command.error)
            else:
                self._outbox.append(cast("ToRank", command))

    def _respond(self, call: int, answer: Answer) -> None:
        reply = self._replies.pop(call) if answer.promised is None else self._replies[call]
        reply(answer)

    def _end_push(self, order: sends.StartPush, report: HandoffReport | None, error: KvferryError | None) -> None:
        if order.path is DevicePath.RDMA and report is not None:
            report = dataclasses.replace(report, path=Path.RDMA_DIRECT)
        # Do not report success if the prefill rank has withdrawn this KV during the transfer. The rank may already have reused
        # the blocks, so the sent data could be wrong.
        if order.call in self._pushes and not order.is_probe and self._rank.is_revoked(order.key):
            why = "the prefill rank withdrew it while it was being sent"
            self._step_offers(Withdraw(order.key, make_refusal(order.ticket.grant.request, why)))
        if self._pushes.pop(order.call, None) is not None and error is not None and order.from_device:
            log.warning("a send from device memory failed: %s", error)
        self._step_offers(sends.PushEnded(order.call, report, error))

    def _execute_fills(self, commands: Iterable[fills.Command]) -> None:
        for command in commands:
            if type(command) is Answer:
                self._outbox.append(command)
            elif type(command) is fills.OpenGrant:
                self._revokers[command.fill] = self._start_grant(command)
            elif type(command) is fills.StartCall:
                reply = partial(self._serial.run, self._take_answer, command.fill, command.source)
                cancel = self._plane.call(command.address, command.request, command.ticket, reply)
                self._cancellers[command.fill, command.source] = cancel
            elif type(command) is fills.RevokeGrant:
                self._revokers[command.fill]()
            elif type(command) is fills.CancelCall:
                self._cancellers.pop((command.fill, command.source))()
            else:
                self._outbox.append(cast("ToRank", command))

    def _start_grant(self, order: fills.OpenGrant) -> Callable[[], object]:
        """Start opening a grant, and return the function that revokes it."""
        run = self._serial.run
        on_open = partial(run, self._open_grant, order.fill)
        on_end = partial(run, self._end_grant, order.fill)
        if order.path is DevicePath.STAGED:
            on_progress = partial(run, self._take_progress, order.fill) if order.reports_progress else None
            return self._plane.open_grant(order.wanted, on_open, on_end, on_progress=on_progress)
        if order.path is DevicePath.NIXL:
            return self._loans.open_grant(order.wanted, on_open, on_end, self.offers.exposed.get(order.view))
        return self._plane.open_grant(order.wanted, on_open, on_end, on_device=True, view=order.view)

    def _open_grant(self, fill: int, ticket: Ticket) -> None:
        self._step_fills(fills.GrantOpened(fill, ticket))

    def _take_progress(self, fill: int, end_token: int) -> None:
        self._step_fills(Arrived(fill, end_token))

    def _end_grant(self, fill: int, error: KvferryError | None) -> None:
        del self._revokers[fill]
        self._step_fills(fills.GrantEnded(fill, error))

    def _take_answer(self, fill: int, source: int, answer: Answer) -> None:
        if answer.promised is None:
            self._cancellers.pop((fill, source), None)
        self._step_fills(fills.Answered(fill, source, answer))

    def _flush(self) -> None:
        if self._outbox and not (self._delays_releases and self._may_outbox_wait()):
            messages = self._outbox
            self._outbox = []
            self._rank.send(messages)

    def _may_outbox_wait(self) -> bool:
        """Return whether the outbox has only a release that the rank does not wait for.

        Waking the rank would delay the confirmations of the other ranks, and take a core from a decode instance on this host.
        The rank does wait if its caller wants the reports, or if another hand-off may need the staging slots.
        """
        message, *others = self._outbox
        is_routine = type(message) is Released and message.error is None and not message.reports
        return is_routine and not others and self.offers.is_empty and self.fills.is_empty

    def _end_release_delay(self) -> None:
        self._delays_releases = False  # The flush that follows each step sends the release.

    def _keep_ticking(self) -> None:
        if not self._is_ticking and self._has_deadlines():
            self._is_ticking = True
            self._ticker.subscribe(self._tick)

    def _tick(self) -> bool:
        if self._has_deadlines():
            self._serial.run(self._step_offers, sends.Tick())
            self._serial.run(self._step_fills, sends.Tick())
        self._is_ticking = self._has_deadlines()
        return self._is_ticking

    def _has_deadlines(self) -> bool:
        return self._error is None and not (self.offers.is_empty and self.fills.is_empty)

    def _break(self, error: Exception) -> None:
        """Abort all hand-offs and disconnect the rank, because an exception has left their state unknown. The rank reconnects."""
        log.error("a rank's hand-offs have failed: %s", error, exc_info=None if isinstance(error, ProtocolError) else error)
        self._loop.call_soon_threadsafe(self.close, InternalError("a hand-off failed", where=WHERE, why=repr(error)))
        self._rank.disconnect()


def _cancel(reference: weakref.ref[Exchange], call: int, request: Request) -> None:
    """Cancel a request. A peer's channel can outlive the rank, so it must not keep the rank's pool alive."""
    if (exchange := reference()) is not None:
        event = sends.Cancelled(call, request.name if announces_more(request) else None)
        exchange._serial.run(exchange._step_offers, event)
