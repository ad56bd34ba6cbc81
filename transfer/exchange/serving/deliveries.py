"""Serves a decode rank's request for KV: steps 1 to 3 for each part of it, and then the confirmation."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kvferry.errors import CancelledByCallerError, ConfigError, InternalError, KvferryError, StaleGrantError
from kvferry.handoff import Grant, HandoffReport, Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import is_path_failure, make_path_error
from kvferry.transfer.exchange.messages import Answer, PageState
from kvferry.transfer.exchange.reading import WHERE, make_abort_error, make_length_error
from kvferry.transfer.exchange.sends import PushEnded, SendEvent, SendState, StartPush
from kvferry.transfer.exchange.serving.book import OfferBook
from kvferry.transfer.exchange.serving.completion import count_blocks, find_share
from kvferry.transfer.exchange.serving.queue import SendQueue
from kvferry.transfer.exchange.serving.records import Ahead, OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.serving.reporting import DeviceFailures, Reporter
from kvferry.transfer.exchange.serving.requests import OpenRequests
from kvferry.transfer.exchange.serving.staging import StagingJobs
from kvferry.transfer.exchange.serving.watches import allows_offset
from kvferry.transfer.exchange.sources import Source, choose_any_resident, choose_source, remove_run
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
        self._max_staged = max_staged
        self._exposed = exposed
        self._book = book
        self._requests = requests
        self._queue = queue
        self._staging = staging
        self._reporter = reporter
        self._device_failures = device_failures

    # --- 1. Wait for a turn ---

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Confirm a request that has all its KV, or start on its next part if it is its turn."""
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

    # --- 2. Choose the next part, and have it staged if necessary ---

    def _supply(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Start on the next part. If none is computed yet, this is called again when the rank reports progress."""
        request = send.request
        if request.view:
            self._supply_group(send, offer, ticket)
        elif request.path is not DevicePath.STAGED:
            self._supply_resident(send, offer, ticket)
        elif request.pieces:
            self._supply_pieces(send, offer, ticket)
        else:
            self._supply_blocks(send, offer, ticket)

    def _supply_blocks(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Supply whole blocks to the decode rank's host memory, in token order."""
        if send.ahead is not None:
            self._continue_with(send.ahead, send, offer, ticket)
            return
        try:
            source = self._find_source(send, offer, ticket, send.cursor)
        except ConfigError as error:
            self._book.reject(send, offer, error)
            return
        if source is None or source.state is PageState.COMPUTING or source.end < ticket.grant.tokens:
            self._book.watch_pages(offer)
        if source is None:
            return
        send.end = source.end
        send.source = source.state
        if source.state is PageState.ON_DEMAND:
            self._requests.apply(send, SendEvent.NEEDS_SLOTS)
            send.job = self._staging.start(send, offer, source.runs)
        else:
            send.runs = source.runs
            self._push_blocks(send, offer, ticket, offer.pages.get_blocks(source.runs))

    def _continue_with(self, ahead: Ahead, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        send.ahead = None
        send.source = PageState.ON_DEMAND
        send.job = ahead.job
        send.end = ahead.end
        if ahead.slots is None:
            self._requests.apply(send, SendEvent.NEEDS_SLOTS)
        else:
            self._push_blocks(send, offer, ticket, ahead.slots)

    def _push_blocks(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, blocks: list[int] | tuple[int, ...]) -> None:
        # A GPUDirect send stages nothing ahead, because after a failure it is the current part that must be staged and resent.
        if send.request.segment_blocks and send.end < ticket.grant.tokens and send.source is not PageState.ON_DEVICE:
            self._stage_ahead(send, offer, ticket)
        self._push(send, offer, ticket, blocks)

    def _stage_ahead(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Have the rank copy the next part to host memory while the current part is sent, unless it is there already."""
        # ConfigError means that the staging pool is too small for that part. It is raised again when the part has to be sent.
        with suppress(ConfigError):
            source = self._find_source(send, offer, ticket, send.end)
            if source and source.state is PageState.ON_DEMAND:
                send.ahead = Ahead(self._staging.start(send, offer, source.runs), source.end)

    def _find_source(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, cursor: int) -> Source | None:
        request = send.request
        ours = self._layout.block_tokens
        max_staged = self._max_staged
        # Stage at most one of the decode rank's segments at a time. Allow one extra block if the ranks' block sizes differ,
        # because their boundaries need not line up.
        if request.segment_blocks:
            theirs = ticket.layout.block_tokens
            max_staged = min(max_staged, -(-request.segment_blocks * theirs // ours) + (theirs != ours))
        uses_device = self._device_failures.find_cause(ticket.target) is None
        shift = request.first_block * ours
        return choose_source(
            offer.pages, send.reading, ticket, shift=shift, cursor=cursor, max_staged=max_staged, uses_device=uses_device
        )

    def _supply_pieces(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Supply some heads of some layers, which the rank always packs into slots first."""
        size = self._layout.block_tokens
        end = send.request.end_block * size
        is_computed = 0 < send.request.end_token <= offer.pages.end_token
        if not (is_computed or offer.pages.is_promised or 0 < end <= offer.pages.count_promised(0, end)):
            return
        first = send.cursor // size
        send.end = min(ticket.grant.tokens, (first + self._max_staged) * size)
        send.source = PageState.ON_DEMAND
        self._requests.apply(send, SendEvent.NEEDS_SLOTS)
        send.job = self._staging.start(send, offer, [(first, -(-send.end // size))], is_computed=is_computed)

    def _supply_resident(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Supply whole blocks from GPU to GPU, in the order in which they are computed."""
        resident = offer.pages.resident
        request = send.request
        if offer.pages.is_scattered:
            self._book.fail_path(send, offer, make_path_error(request.path, "the sender's layers are in different blocks"))
            return
        send.unsent = send.unsent or [(send.cursor, ticket.grant.tokens)]
        shift = request.first_block * self._layout.block_tokens
        if resident and (found := choose_any_resident(resident, send.reading, ticket, shift, send.unsent)):
            send.cursor, source = found
            send.source = source.state
            send.end = source.end
            self._push(send, offer, ticket, resident.get_blocks(source.runs))

    def _supply_group(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Supply one KV cache group from GPU to GPU. A request for only some of its blocks gets the last ones."""
        group = self._exposed[send.request.view].group
        size = ticket.layout.block_tokens
        num_wanted = len(ticket.grant.blocks)
        if (found := offer.pages.list_resident(group)) is None:
            return
        computed, length = found
        length = min(length, send.request.end_block or length)
        if length < num_wanted:
            self._book.reject(send, offer, make_length_error(group, length, num_wanted))
        elif blocks := tuple(computed[length - num_wanted + send.cursor // size : length]):
            send.source = PageState.ON_DEVICE
            send.end = send.cursor + len(blocks) * size
            self._push(send, offer, ticket, blocks)

    def take_staged(self, event: m.Staged) -> None:
        if (send := self._staging.take_finished(event.job)) is None:
            return
        assert send.offer and send.ticket  # noqa: S101, PT018 - only a matched request for KV has a job
        if event.has_waited and send.state is SendState.STAGING:
            self._queue.note_wait_for_slots(send, send.offer, send.ticket)
        if send.request.pieces:
            self._push(send, send.offer, send.ticket, event.slots)
        elif send.ahead is not None and send.ahead.job == event.job:
            send.ahead.slots = event.slots
        else:
            self._push_blocks(send, send.offer, send.ticket, event.slots)

    # --- 3. Push the part ---

    def _push(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, blocks: list[int] | tuple[int, ...]) -> None:
        """Start the transfer of the tokens from the request's ``cursor`` to its ``end``, which ``blocks`` hold."""
        request = send.request
        now = self._outbox.now
        self._requests.apply(send, SendEvent.READABLE)
        send.tally = offer.tallies.setdefault(ticket.target, Tally(now, request.trace, request.detail))
        send.tally.begin(now)

        is_direct = request.path is not DevicePath.STAGED
        offer.is_direct = is_direct and offer.is_direct is not False
        if is_direct:
            send.push_deadline = now + request.transfer_seconds
        if send.cursor != ticket.grant.cached_tokens or send.end != ticket.grant.tokens:
            ticket = _narrow(ticket, send.cursor, send.end)
        block_tokens = ticket.layout.block_tokens if request.view else self._layout.block_tokens
        table: list[Any] = [0] * (send.cursor // block_tokens)  # The blocks before the part are not read.
        table += blocks
        push = StartPush(
            call=send.call,
            key=offer.terms.key,
            ticket=ticket,
            blocks=table,
            num_layers=offer.num_layers if send.source is PageState.COMPUTING else self._layout.layers,
            namespace=offer.terms.namespace,
            seconds=send.deadline - now,
            from_device=send.source is PageState.ON_DEVICE,
            path=request.path,
            view=request.view,
            is_probe=offer.is_probe,
        )
        self._outbox.commands.append(push)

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
        if self._max_staged:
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

    # --- 4. Confirm ---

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


def _narrow(ticket: Ticket, first: int, end: int) -> Ticket:
    """Return a ticket for the tokens from ``first`` to ``end`` of a grant."""
    whole = ticket.grant
    blocks = whole.blocks[: -(-end // ticket.layout.block_tokens)]
    grant = Grant(
        whole.grant, whole.epoch, whole.request, blocks, tokens=end, cached_tokens=first, checksum_every=whole.checksum_every
    )
    return Ticket(grant, ticket.target, ticket.endpoint, ticket.layout, ticket.fingerprint)
