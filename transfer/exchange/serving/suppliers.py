"""The four ways in which a prefill rank supplies requested KV.

Each supplier's ``advance`` chooses the next part of a request, and starts its transfer or has the rank copy it to host memory
first. If no part is computed yet, it does nothing, and is called again when the rank reports progress.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from kvferry.errors import (
    ConfigError,
)
from kvferry.handoff import Ticket
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.direct import (
    make_path_error,
)
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.reading import make_length_error
from kvferry.transfer.exchange.sends import (
    SendEvent,
)
from kvferry.transfer.exchange.serving.book import OfferBook
from kvferry.transfer.exchange.serving.pushes import Pushes
from kvferry.transfer.exchange.serving.records import Ahead, OfferRecord, SendRecord
from kvferry.transfer.exchange.serving.reporting import DeviceFailures
from kvferry.transfer.exchange.serving.requests import OpenRequests
from kvferry.transfer.exchange.serving.staging import StagingJobs
from kvferry.transfer.exchange.sources import Source, choose_any_resident, choose_source


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockSupplier:
    """Supplies whole blocks to the decode rank's host memory, in token order."""

    block_tokens: int
    max_staged: int
    book: OfferBook
    requests: OpenRequests
    staging: StagingJobs
    pushes: Pushes
    device_failures: DeviceFailures

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        if send.ahead is not None:
            self._continue_with(send.ahead, send, offer, ticket)
            return
        try:
            source = self._find_source(send, offer, ticket, send.cursor)
        except ConfigError as error:
            self.book.reject(send, offer, error)
            return
        if source is None or source.state is PageState.COMPUTING or source.end < ticket.grant.tokens:
            self.book.watch_pages(offer)
        if source is None:
            return
        send.end = source.end
        send.source = source.state
        if source.state is PageState.ON_DEMAND:
            self.requests.apply(send, SendEvent.NEEDS_SLOTS)
            send.job = self.staging.start(send, offer, source.runs)
        else:
            send.runs = source.runs
            self._push(send, offer, ticket, offer.pages.get_blocks(source.runs))

    def take_staged(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, staged: m.Staged) -> None:
        if send.ahead is not None and send.ahead.job == staged.job:
            send.ahead.slots = staged.slots
        else:
            self._push(send, offer, ticket, staged.slots)

    def _continue_with(self, ahead: Ahead, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        send.ahead = None
        send.source = PageState.ON_DEMAND
        send.job = ahead.job
        send.end = ahead.end
        if ahead.slots is None:
            self.requests.apply(send, SendEvent.NEEDS_SLOTS)
        else:
            self._push(send, offer, ticket, ahead.slots)

    def _push(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, blocks: list[int] | tuple[int, ...]) -> None:
        # A GPUDirect send stages nothing ahead, because after a failure it is the current part that must be staged and resent.
        if send.request.segment_blocks and send.end < ticket.grant.tokens and send.source is not PageState.ON_DEVICE:
            self._stage_ahead(send, offer, ticket)
        self.pushes.start(send, offer, ticket, blocks)

    def _stage_ahead(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Have the rank copy the next part to host memory while the current part is sent, unless it is there already."""
        # ConfigError means that the staging pool is too small for that part. It is raised again when the part has to be sent.
        with suppress(ConfigError):
            source = self._find_source(send, offer, ticket, send.end)
            if source and source.state is PageState.ON_DEMAND:
                send.ahead = Ahead(self.staging.start(send, offer, source.runs), source.end)

    def _find_source(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, cursor: int) -> Source | None:
        request = send.request
        ours = self.block_tokens
        max_staged = self.max_staged
        # Stage at most one of the decode rank's segments at a time. Allow one extra block if the ranks' block sizes differ,
        # because their boundaries need not line up.
        if request.segment_blocks:
            theirs = ticket.layout.block_tokens
            max_staged = min(max_staged, -(-request.segment_blocks * theirs // ours) + (theirs != ours))
        uses_device = self.device_failures.find_cause(ticket.target) is None
        shift = request.first_block * ours
        return choose_source(
            offer.pages, send.reading, ticket, shift=shift, cursor=cursor, max_staged=max_staged, uses_device=uses_device
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class PieceSupplier:
    """Supplies some heads of some layers, which the rank always packs into slots first."""

    block_tokens: int
    max_staged: int
    requests: OpenRequests
    staging: StagingJobs
    pushes: Pushes

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        size = self.block_tokens
        end = send.request.end_block * size
        is_computed = 0 < send.request.end_token <= offer.pages.end_token
        if not (is_computed or offer.pages.is_promised or 0 < end <= offer.pages.count_promised(0, end)):
            return
        first = send.cursor // size
        send.end = min(ticket.grant.tokens, (first + self.max_staged) * size)
        send.source = PageState.ON_DEMAND
        self.requests.apply(send, SendEvent.NEEDS_SLOTS)
        send.job = self.staging.start(send, offer, [(first, -(-send.end // size))], is_computed=is_computed)

    def take_staged(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, staged: m.Staged) -> None:
        self.pushes.start(send, offer, ticket, staged.slots)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResidentSupplier:
    """Supplies whole blocks from GPU to GPU, in the order in which they are computed."""

    block_tokens: int
    book: OfferBook
    pushes: Pushes

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        resident = offer.pages.resident
        request = send.request
        if offer.pages.is_scattered:
            self.book.fail_path(send, offer, make_path_error(request.path, "the sender's layers are in different blocks"))
            return
        send.unsent = send.unsent or [(send.cursor, ticket.grant.tokens)]
        shift = request.first_block * self.block_tokens
        if resident and (found := choose_any_resident(resident, send.reading, ticket, shift, send.unsent)):
            send.cursor, source = found
            send.source = source.state
            send.end = source.end
            self.pushes.start(send, offer, ticket, resident.get_blocks(source.runs))


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSupplier:
    """Supplies one KV cache group from GPU to GPU. A decode rank that requests only some of its blocks gets the last ones."""

    exposed: Mapping[int, m.Exposed]
    book: OfferBook
    pushes: Pushes

    def advance(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        group = self.exposed[send.request.view].group
        size = ticket.layout.block_tokens
        num_wanted = len(ticket.grant.blocks)
        if (found := offer.pages.list_resident(group)) is None:
            return
        computed, length = found
        length = min(length, send.request.end_block or length)
        if length < num_wanted:
            self.book.reject(send, offer, make_length_error(group, length, num_wanted))
        elif blocks := tuple(computed[length - num_wanted + send.cursor // size : length]):
            send.source = PageState.ON_DEVICE
            send.end = send.cursor + len(blocks) * size
            self.pushes.start(send, offer, ticket, blocks)
