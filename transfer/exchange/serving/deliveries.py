"""Serves a decode rank's request for KV: one transfer after another, and then the confirmation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from kvferry.errors import (
    CancelledByCallerError,
    InternalError,
    KvferryError,
    StaleGrantError,
)
from kvferry.handoff import HandoffReport, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import (
    is_path_failure,
)
from kvferry.transfer.exchange.messages import Answer, PageState
from kvferry.transfer.exchange.reading import WHERE, make_abort_error
from kvferry.transfer.exchange.sends import (
    PushEnded,
    SendState,
)
from kvferry.transfer.exchange.serving.book import OfferBook
from kvferry.transfer.exchange.serving.completion import count_blocks, find_share
from kvferry.transfer.exchange.serving.pushes import Pushes
from kvferry.transfer.exchange.serving.queue import SendQueue
from kvferry.transfer.exchange.serving.records import OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.serving.reporting import DeviceFailures, Reporter
from kvferry.transfer.exchange.serving.requests import OpenRequests
from kvferry.transfer.exchange.serving.staging import StagingJobs
from kvferry.transfer.exchange.serving.suppliers import (
    BlockSupplier,
    GroupSupplier,
    PieceSupplier,
    ResidentSupplier,
)
from kvferry.transfer.exchange.serving.watches import allows_offset
from kvferry.transfer.exchange.sources import remove_run
from kvferry.transfer.exchange.tally import Tally
from kvferry.types import DevicePath


class Deliveries:
    """Takes matched requests for KV to their end. ``exposed`` has the rank's GPU-to-GPU paths."""

    def __init__(
        self,
        layout: Layout,
        outbox: Outbox,
        *,
        max_staged: int,
        exposed: Mapping[int, m.Exposed],
        book: OfferBook,
        requests: OpenRequests,
        queue: SendQueue,
        staging: StagingJobs,
        reporter: Reporter,
        device_failures: DeviceFailures,
    ) -> None:
        self._layout = layout
        self._outbox = outbox
        self._can_stage = max_staged > 0
        self._exposed = exposed
        self._book = book
        self._requests = requests
        self._queue = queue
        self._staging = staging
        self._reporter = reporter
        self._device_failures = device_failures
        pushes = Pushes(layout, outbox, requests)
        size = layout.block_tokens
        self._blocks = BlockSupplier(
            block_tokens=size,
            max_staged=max_staged,
            book=book,
            requests=requests,
            staging=staging,
            pushes=pushes,
            device_failures=device_failures,
        )
        self._pieces = PieceSupplier(block_tokens=size, max_staged=max_staged, requests=requests, staging=staging, pushes=pushes)
        self._resident = ResidentSupplier(block_tokens=size, book=book, pushes=pushes)
        self._groups = GroupSupplier(exposed=exposed, book=book, pushes=pushes)

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Confirm a request that has all its KV, or have its supplier start on the next part if it is its turn."""
        if send.cursor >= ticket.grant.tokens:
            self._confirm(send, offer, ticket)
        elif self._queue.admit(send, offer, ticket, is_alone=len(self._requests.by_call) == 1):
            self._supply(send, offer, ticket)
            if send.state in (SendState.PUSHING, SendState.STAGING):
                self._queue.begin_part(send)

    def resume(self, *, checks_deadlines: bool) -> None:
        """Advance the requests whose turn has come."""
        for send in self._queue.iterate_held(includes_all=checks_deadlines):
            if send.state is SendState.MATCHED and send.offer and send.ticket:
                self.advance(send, send.offer, send.ticket)

    def _supply(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        request = send.request
        if request.view:
            self._groups.advance(send, offer, ticket)
        elif request.path is not DevicePath.STAGED:
            self._resident.advance(send, offer, ticket)
        elif request.pieces:
            self._pieces.advance(send, offer, ticket)
        else:
            self._blocks.advance(send, offer, ticket)

    def take_staged(self, event: m.Staged) -> None:
        if (send := self._staging.take_finished(event.job)) is None:
            return
        assert send.offer and send.ticket  # noqa: S101, PT018 - only a matched request for KV has a job
        if event.has_waited and send.state is SendState.STAGING:
            self._queue.note_wait_for_slots(send, send.offer, send.ticket)
        supplier = self._pieces if send.request.pieces else self._blocks
        supplier.take_staged(send, send.offer, send.ticket, event)

    def end_push(self, event: PushEnded) -> None:
        send = self._requests.by_call[event.call]
        offer = send.offer
        ticket = send.ticket
        assert offer and ticket and send.tally  # noqa: S101, PT018 - only a matched request for KV has a push
        send.part_report = None if event.error else event.report
        report = event.report and self._time_part(send, offer, send.tally, event.report)
        send.tally.end(report, self._outbox.now)
        has_stalled = send.push_deadline <= self._outbox.now
        self._requests.end_push(send)
        if send.state is SendState.GONE:  # It had failed, and only waited for its transfer.
            self._outbox.respond(send.call, Answer(error=send.error, blames_path=has_stalled))
            self._book.release_if_idle(offer)
        elif event.error is not None:
            self._queue.end_part(send)
            self._handle_failure(send, offer, ticket, event.error)
        elif report is None:
            self._book.close(offer, InternalError("a transfer ended without a report", where=WHERE))
        else:
            send.reports.append(report)
            self._note_delivered(send, offer, ticket)
            if send.cursor >= ticket.grant.tokens:  # The decode rank need not wait while the link's rate is updated.
                self._confirm(send, offer, ticket)
            self._queue.end_part(send)
            self._continue(send, offer, ticket)

    def _time_part(self, send: SendRecord, offer: OfferRecord, tally: Tally, report: HandoffReport) -> HandoffReport:
        """Return a transfer's report with the times that it adds to its hand-off, whose segments overlap on the link."""
        if send.request.num_segments > 1 and not send.request.view:
            report = tally.remove_overlap(report, offer.computed_at, self._outbox.now)
        if send.queue_seconds:
            report = replace(report, queue_seconds=send.queue_seconds)
            send.queue_seconds = 0.0
        return report

    def _note_delivered(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        if self._can_stage:
            base = send.request.first_block * self._layout.block_tokens
            offer.pages.mark_served(send.reading.find_runs(base + send.cursor, base + send.end))
        if send.unsent is None:
            send.cursor = send.end
        else:
            send.unsent = remove_run(send.unsent, send.cursor, send.end)
            send.cursor = send.unsent[0][0] if send.unsent else ticket.grant.tokens

    def _handle_failure(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, error: KvferryError) -> None:
        is_direct = send.request.path is not DevicePath.STAGED
        if isinstance(error, StaleGrantError):
            # The receiver has revoked its grant to cancel the hand-off, although its Cancel message has not arrived yet.
            offer.is_aborted = True
            self._book.close(offer, make_abort_error(offer.terms.name, "receiver", "exited"))
        elif is_direct and is_path_failure(error):
            self._book.fail_path(send, offer, error)
        elif not is_direct and send.source is PageState.ON_DEVICE and not isinstance(error, CancelledByCallerError):
            self._device_failures.add(ticket.target, error, self._outbox.now)
            self._continue(send, offer, ticket)  # The same part is sent again, through host memory.
        else:
            self._book.close(offer, error)

    def _continue(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Advance a request after a transfer, and let the rank free the staged blocks that all decode ranks have."""
        if send.state is SendState.MATCHED:
            self.advance(send, offer, ticket)
        if offer.is_closed:
            return
        in_use = [run for other in offer.sends.values() for run in other.runs]
        for first in offer.pages.take_drained(offer.terms.count_readers(send.request), in_use):
            self._outbox.notify_rank(offer, m.Drained(offer.terms.key, first))

    def _confirm(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Tell a decode rank that its KV has been delivered. The hand-off's last response may first wait for metadata."""
        request = send.request
        terms = offer.terms
        num_blocks = count_blocks(ticket)
        share = find_share(request, num_blocks, terms.count_readers(request))
        lacks_metadata = terms.awaits_metadata and not offer.metadata
        if lacks_metadata and (offer.served + share).is_whole:
            return
        report = self._reporter.sum_request(send, offer, ticket)
        if terms.wants_reports:
            offer.reports.append(report)
        is_last = not request.view and request.first_block + num_blocks >= request.num_blocks
        verified = self._exposed.get(request.view) if request.is_probe else None
        answer = Answer(
            reports=(report,),
            metadata=offer.metadata if is_last or terms.awaits_metadata else b"",
            tokens=(verified.token,) if verified else (),
            allows_offset=allows_offset(self._layout, request),
        )
        self._requests.finish(send, answer)
        self._book.count_served(offer, share)
