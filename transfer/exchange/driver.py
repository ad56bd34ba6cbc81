"""Runs one rank's hand-offs in its sidecar: passes fills to ``receiving``, and starts the pushes that ``offers`` decides on.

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

from kvferry.errors import InternalError, KvferryError, ProtocolError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.transfer.exchange import sends
from kvferry.transfer.exchange.loans import Loans
from kvferry.transfer.exchange.messages import (
    Answer,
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
from kvferry.transfer.exchange.receiving import ReceivePlane, Receiving
from kvferry.transfer.exchange.serial import Run, Serial
from kvferry.transfer.exchange.ticker import Ticker
from kvferry.transfer.exchange.unfinished import announces_more
from kvferry.types import DevicePath, Path, RequestId

log = logging.getLogger(__name__)

# For this long after a request, its offer's release waits. That outlasts a short hand-off, and is shorter than an engine's step.
_RELEASE_DELAY_SECONDS = 0.005

OnPushed = Callable[[HandoffReport | None, KvferryError | None], None]


class Push(Protocol):
    """An outgoing KV transfer. It completes without a further call once :meth:`feed` has reported all layers as readable."""

    def feed(self, num_layers: int) -> None:
        """Tell the transfer that the first ``num_layers`` layers of its source blocks are computed and may be sent."""

    def abort(self, error: KvferryError) -> None: ...


class DataPlane(ReceivePlane, Protocol):
    """The I/O that one rank's hand-offs need. The methods for sending KV neither block nor raise."""

    def start_push(self, order: sends.StartPush, on_end: OnPushed, run: Run) -> Push:
        """Start writing KV into the blocks that a peer has reserved for it.

        ``on_end`` is called once, when the transfer no longer reads the source blocks.
        """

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
    """Runs the KV hand-offs of one engine rank.

    Call its methods on the event loop; callbacks may come from any thread.

    Args:
        pool: The address, layout and model fingerprint of the rank's KV pool. Its grant is ignored.
        ticker: The timer that triggers deadline checks. Several ranks can share one.

    Attributes:
        holds: The rank's failed KV loads whose blocks cannot be reused yet, because a peer may still write them.
        held_since: The event loop's time at which the rank first reported each of those loads.
    """

    def __init__(self, pool: Ticket, max_staged: int, plane: DataPlane, rank: RankPort, ticker: Ticker | None = None) -> None:
        self.holds: tuple[HeldLoad, ...] = ()
        self.held_since: dict[RequestId, float] = {}
        self.offers = OfferTable(pool.target, pool.layout, max_staged, self._respond)
        self._plane = plane
        self._rank = rank
        self._loop = asyncio.get_running_loop()
        self._serial = Serial(self._flush, self._break)
        self._loans = Loans(pool, self.offers.exposed, self._loop.time)
        self._outbox: list[ToRank] = []
        self.fills = Receiving(plane, self._loans, self._serial.run, self._outbox.append)
        self._numbers = count(1)
        self._replies: dict[int, Reply] = {}
        self._pushes: dict[int, Push] = {}  # The outgoing transfers that have neither ended nor been aborted.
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
                self._serial.run(self.fills.close, error)

    def decline_unfinished(self) -> None:
        """Tell the prefill ranks to release the KV that this rank has not finished loading. Call this before :meth:`close`."""
        self._serial.run(self.fills.decline_unfinished)

    def _step_messages(self, messages: Iterable[FromRank]) -> None:
        now = self._loop.time()
        if self._error is None:
            for message in messages:
                if type(message) is Fill:
                    self.fills.start(message, now)
                elif type(message) is Cancel:
                    self.fills.cancel(message.id)
                elif type(message) is Holds:
                    self.held_since = {load.name: self.held_since.get(load.name, now) for load in message.loads}
                    self.holds = message.loads
                elif commands := self.offers.handle(message, now):
                    self._execute_offers(commands)

    def _step_offers(self, event: object) -> None:
        self._execute_offers(self.offers.handle(event, self._loop.time()))

    def _execute_offers(self, commands: Iterable[sends.Command]) -> None:
        # Comparing types is several times faster than a match statement, which asks each class whether it has the instance.
        for command in commands:
            if type(command) is sends.StartPush:
                on_end = partial(self._serial.run, self._end_push, command)
                if command.path is DevicePath.NIXL:
                    push: Push = self._loans.lend(command, self._replies[command.call], on_end)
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

    def _flush(self) -> None:
        if self._outbox and not (self._delays_releases and self._may_outbox_wait()):
            messages = self._outbox.copy()
            self._outbox.clear()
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
            self._serial.run(self.fills.expire, self._loop.time())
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
