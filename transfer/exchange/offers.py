"""The prefill sidecar's state machine, which decides what KV to transfer to which decode rank, and when. Pure (no I/O).

An *offer* is a prompt's KV on one prefill rank. A request for it is served in token order, by one transfer (a *push*) for each
range of blocks that has become readable. An offer ends when all its decode ranks (*readers*) are served or one fails. The rank
may free its blocks once no transfer reads them.

This module routes events to the parts in :mod:`.serving`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvferry.errors import (
    DeadlineExceededError,
    KvferryError,
)
from kvferry.handoff import Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import (
    find_obstacle,
    make_path_error,
    make_pattern_offer,
)
from kvferry.transfer.exchange.messages import Answer
from kvferry.transfer.exchange.names import Names
from kvferry.transfer.exchange.reading import WHERE, make_abort_error
from kvferry.transfer.exchange.sends import (
    Cancelled,
    Command,
    OnResponse,
    PushEnded,
    Requested,
    SendState,
    Tick,
)
from kvferry.transfer.exchange.serving.book import OfferBook
from kvferry.transfer.exchange.serving.deliveries import Deliveries
from kvferry.transfer.exchange.serving.matching import Matcher
from kvferry.transfer.exchange.serving.queue import SendQueue
from kvferry.transfer.exchange.serving.records import Outbox
from kvferry.transfer.exchange.serving.reporting import DeviceFailures, Reporter
from kvferry.transfer.exchange.serving.requests import MAX_REQUESTS, OpenRequests
from kvferry.transfer.exchange.serving.staging import StagingJobs
from kvferry.types import DevicePath, NodeAddress, RequestId


class OfferTable:
    """Tracks the prompts whose KV the prefill rank at ``address`` can send (its offers), and the requests for them.

    The rank's pool has ``layout``. The rank copies at most ``max_staged`` blocks from its GPU to host memory at a time.

    If ``respond`` is given, it gets each response as soon as that is decided, and no ``Respond`` command is returned. The peer
    then does not wait while the offer is closed and reported. It must not call this table.
    """

    def __init__(self, address: NodeAddress, layout: Layout, max_staged: int, respond: OnResponse | None = None) -> None:
        # Records the GPU-to-GPU transports (RDMA, NIXL) by which peers can read the rank's KV cache. There is one entry for each
        # separately exported set of cache arrays. An ordinary cache has only entry 0.
        self.exposed: dict[int, m.Exposed] = {}
        self._address = address
        self._block_tokens = layout.block_tokens
        self._outbox = Outbox(respond)
        self._names = Names()
        self._device_failures = DeviceFailures()
        staging = StagingJobs(self._outbox)
        reporter = Reporter(address, self._outbox, self._device_failures)
        self._queue = SendQueue(layout, self._outbox)
        self._requests = OpenRequests(self._outbox, staging, self._queue)
        self._book = OfferBook(layout, self._outbox, names=self._names, requests=self._requests, reporter=reporter)
        self._deliveries = Deliveries(
            layout,
            self._outbox,
            max_staged=max_staged,
            exposed=self.exposed,
            book=self._book,
            requests=self._requests,
            queue=self._queue,
            staging=staging,
            reporter=reporter,
            device_failures=self._device_failures,
        )
        self._matcher = Matcher(
            layout,
            self._outbox,
            can_stage=max_staged > 0,
            exposed=self.exposed,
            names=self._names,
            book=self._book,
            requests=self._requests,
            deliveries=self._deliveries,
        )

    @property
    def is_empty(self) -> bool:
        return not (self._book.by_name or self._book.by_key or self._requests.by_call)

    def has_offer(self, name: RequestId) -> bool:
        return name in self._book.by_name

    def handle(self, event: object, now: float) -> list[Command]:
        """Apply a prefill rank's message, a peer's request or an I/O event, and return the commands to execute.

        Events for a hand-off or request that has ended are ignored. Raises ProtocolError if the rank's message is invalid.
        """
        commands = self._outbox.begin(now)
        _HANDLERS[type(event)](self, event)
        if self._queue.turns.waiting:
            self._deliveries.resume(checks_deadlines=isinstance(event, Tick))
        return commands

    def close(self, error: KvferryError, now: float) -> list[Command]:
        """End all hand-offs and fail all requests for KV, because the prefill rank has disconnected."""
        commands = self._outbox.begin(now)
        for offer in list(self._book.by_name.values()):
            self._book.close(offer, error)
        for send in list(self._requests.by_call.values()):
            self._requests.fail(send, error)
        return commands

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        self._requests.check_invariants()
        self._book.check_invariants()

    def _take_pages(self, event: m.Pages | m.Layers | m.Resident) -> None:
        offer = self._book.by_key.get(event.key)
        if offer is not None and not offer.is_closed:
            self._book.update(offer, event)
            if offer.sends:
                self._matcher.advance_all(offer)

    def _take_request(self, event: Requested) -> None:
        request = event.request
        if type(request) is m.Send and event.ticket is not None:
            self._take_send(event.call, request, event.ticket)
            return
        if isinstance(request, m.OfferRequest):
            self._matcher.admit(event.call, request)
            return
        if type(request) is m.Notify:
            self._matcher.pass_note(request.name, request.note)
        elif type(request) is m.Decline:
            self._book.decline(request.name, "receiver")
        elif type(request) is m.Renew and (offer := self._book.by_name.get(request.name)) is not None:
            offer.calls.append(event.call)
            self._book.renew(offer)
        self._outbox.respond(event.call, Answer())

    def _take_send(self, call: int, request: m.Send, ticket: Ticket) -> None:
        if request.path is not DevicePath.STAGED or request.view:
            exposed = self.exposed.get(request.view)
            if obstacle := find_obstacle(exposed, request, ticket):
                self._outbox.respond(call, Answer(error=make_path_error(request.path, obstacle), may_retry=True))
                return
            if request.is_probe and exposed:
                self._offer_pattern(request, ticket, exposed)
        self._matcher.admit(call, request, ticket)

    def _offer_pattern(self, probe: m.Send, ticket: Ticket, exposed: m.Exposed) -> None:
        """Offer the known bytes with which a peer tests a GPU-to-GPU path, so that they are sent like a prompt's KV."""
        if self.has_offer(probe.name) or len(self._requests.by_call) >= MAX_REQUESTS:
            return
        terms, pages, resident = make_pattern_offer(
            key=0,
            probe=probe,
            ticket=ticket,
            block_tokens=self._block_tokens,
            spare=exposed.spare,
            group=exposed.group,
        )
        if (offer := self._matcher.add_offer(terms, is_probe=True)) is not None:
            self._book.update(offer, pages)
            self._book.update(offer, resident)
            self._matcher.advance_all(offer)

    def _cancel(self, event: Cancelled) -> None:
        if (send := self._requests.by_call.get(event.call)) is not None:
            if send.offer is not None and not send.offer.is_closed:
                send.offer.is_aborted = True
            self._book.abandon(send, make_abort_error(send.request.name, "receiver", "exited"))
        elif event.name and (offer := self._book.by_name.get(event.name)) and event.call in offer.calls:
            offer.is_aborted = True
            self._book.close(offer, make_abort_error(event.name, "receiver", "exited"))

    def _expire(self, _: Tick) -> None:
        for send in self._requests.list_overdue():
            if send.state not in (SendState.GONE, SendState.ABORTING):
                why = "its prefill has not started" if send.state is SendState.WAITING else "its pages were not ready or not sent"
                error = DeadlineExceededError(f"the hand-off of {send.request.name} timed out", where=WHERE, why=why)
                self._book.abandon(send, error)
        self._book.expire()
        self._device_failures.expire(self._outbox.now)


_HANDLERS: dict[type, Callable[[OfferTable, Any], object]] = {
    # I/O events.
    Requested: OfferTable._take_request,
    PushEnded: lambda table, event: table._deliveries.end_push(event),
    Cancelled: OfferTable._cancel,
    Tick: OfferTable._expire,
    # The messages of the rank.
    m.Offer: lambda table, terms: table._matcher.add_offer(terms),
    m.Pages: OfferTable._take_pages,
    m.Layers: OfferTable._take_pages,
    m.Resident: OfferTable._take_pages,
    m.Exposed: lambda table, event: table.exposed.update({event.view: event}),
    m.Staged: lambda table, event: table._deliveries.take_staged(event),
    m.Withdraw: lambda table, event: table._book.withdraw(event),
    m.WithdrawName: lambda table, event: table._book.decline(event.name, "sender"),
    m.Expect: lambda table, event: table._outbox.commands.extend(table._names.expect(event.name)),
}
