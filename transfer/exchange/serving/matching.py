"""Joins the requests of decode ranks with the prefill rank's offers, whichever of the two arrives first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvferry.common.protocol.digest import find_mismatch
from kvferry.errors import FingerprintMismatchError, KvferryError, LayoutMismatchError, OverloadedError, ProtocolError
from kvferry.handoff import Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.messages import Answer, PageState
from kvferry.transfer.exchange.names import Names
from kvferry.transfer.exchange.reading import WHERE, locate, make_ended_error, make_refusal
from kvferry.transfer.exchange.sends import (
    FeedPush,
    SendState,
)
from kvferry.transfer.exchange.serving.book import OfferBook
from kvferry.transfer.exchange.serving.completion import Share
from kvferry.transfer.exchange.serving.deliveries import Deliveries
from kvferry.transfer.exchange.serving.records import CallRecord, OfferRecord, Outbox
from kvferry.transfer.exchange.serving.requests import MAX_REQUESTS, OpenRequests
from kvferry.transfer.exchange.serving.watches import Watches
from kvferry.types import DevicePath, RequestId


class Matcher:
    """Admits requests, checks each against its offer, and passes it to what serves its action."""

    def __init__(
        self,
        layout: Layout,
        outbox: Outbox,
        *,
        can_stage: bool,
        exposed: Mapping[int, m.Exposed],
        names: Names,
        book: OfferBook,
        requests: OpenRequests,
        deliveries: Deliveries,
    ) -> None:
        self._layout = layout
        self._outbox = outbox
        self._can_stage = can_stage
        self._exposed = exposed
        self._names = names
        self._book = book
        self._requests = requests
        self._deliveries = deliveries
        self._watches = Watches(layout, outbox, requests)

    def admit(self, call: int, request: m.OfferRequest, ticket: Ticket | None = None) -> None:
        """Match a request with its offer, queue it until the prefill starts, or refuse it."""
        name = request.name
        if (offer := self._book.by_name.get(name)) is None:
            self.pass_note(name, request.note)
        if len(self._requests.by_call) >= MAX_REQUESTS:
            what = f"{MAX_REQUESTS} hand-off requests are in flight"
            self._outbox.respond(call, Answer(error=OverloadedError(what, where=WHERE, hint="Retry later.")))
        elif offer is None and (not request.early or self._names.has_ended(name)):
            self._outbox.respond(call, Answer(error=self._names.get_cause(name) or make_ended_error(name)))
        else:
            send = self._requests.add(call, request, ticket)
            if offer is None:
                self._requests.queue(send)
            else:
                self._match(send, offer)

    def pass_note(self, name: RequestId, note: bytes) -> None:
        """Keep a decode rank's note for a prefill rank that has not made its offer yet."""
        if name not in self._book.by_name:
            self._outbox.commands += self._names.add_note(name, note)

    def add_offer(self, terms: m.Offer, *, is_probe: bool = False) -> OfferRecord | None:
        """Open an offer, and match the requests that wait for it. Return None if its hand-off has been cancelled."""
        offer = self._book.open(terms, is_probe=is_probe)
        if offer is not None and terms.name in self._requests.waiting:
            for send in self._requests.list_waiting(terms.name):
                if send.state is SendState.WAITING:  # An earlier one may have ended the hand-off, and failed the others.
                    self._match(send, offer)
        return offer

    def advance_all(self, offer: OfferRecord) -> None:
        """Serve the requests for an offer of which more has become ready."""
        for send in list(offer.sends.values()):
            if send.state is SendState.PUSHING and send.source is PageState.COMPUTING:
                self._outbox.commands.append(FeedPush(send.call, offer.num_layers))
            elif send.state is SendState.MATCHED:
                self._advance(send, offer)

    def _match(self, send: CallRecord[Any], offer: OfferRecord) -> None:
        ticket = send.ticket
        if ticket is not None and (intrusion := _find_intrusion(offer, send.request)):
            self._requests.fail(send, intrusion)  # The KV stays for the decode ranks that may read it.
            return
        self._requests.join(send, offer)
        if isinstance(send.request, m.AwaitStart):
            self._requests.finish(send, Answer())
            return
        # Preempting the prefill must now fail the hand-off instead of restarting it. This applies to a watch too, because its
        # decode rank reserves host memory as blocks are promised.
        offer.has_readers = True
        try:
            self._locate(send, offer)
        except KvferryError as error:
            self._book.reject(send, offer, error)
            return
        if self._exposed:
            self._announce_path(send.request, offer)
        if any(first < end for first, end in send.reading.cached):
            self._skip_cached(send, offer)
        self._advance(send, offer)
        if ticket is not None and len(offer.sends) > 1 and not offer.terms.num_readers:
            self._watches.note_credit(send, offer, ticket)

    def _announce_path(self, request: m.KvRequest, offer: OfferRecord) -> None:
        if type(request) is not m.Send:
            self._book.announce_path(offer, is_direct=False)
        elif not request.is_redundant:
            is_direct = request.path is not DevicePath.STAGED
            if is_direct and request.follows_trial:
                offer.expects_direct = None
            self._book.announce_path(offer, is_direct=is_direct)

    def _locate(self, send: CallRecord[Any], offer: OfferRecord) -> None:
        """Find a request's tokens in its offer. Raises KvferryError if it is for other KV."""
        request: m.KvRequest = send.request
        ticket = send.ticket
        terms = offer.terms
        ours = self._layout.block_tokens
        if type(request) is m.Send and ticket is not None:
            offer.requested.add((request.reader, request.number))
            send.cursor = ticket.grant.cached_tokens
            if request.view:
                _require_same_kv(terms, request, ours, request.block_tokens)
                return
            if request.is_redundant or _is_other_stage(self._layout, ticket.layout):
                send.cursor = ticket.grant.tokens  # This rank has nothing to send.
                offer.pages.mark_served([] if request.number else [(0, sum(terms.lengths) * ours)])
                return
        theirs = ticket.layout.block_tokens if ticket else request.block_tokens or ours
        _require_same_kv(terms, request, ours, theirs)
        send.reading = locate(terms, ours, request, ticket)

    def _skip_cached(self, send: CallRecord[Any], offer: OfferRecord) -> None:
        """Spare the rank from staging, or from keeping staged, the blocks that the decode rank already has."""
        if send.ticket is not None and not send.request.number:
            offer.pages.mark_served(send.reading.cached)
        if self._can_stage and not offer.is_watched and (unwanted := offer.pages.list_unpromised(send.reading.cached)):
            self._book.watch_pages(offer, unwanted)

    def _advance(self, send: CallRecord[Any], offer: OfferRecord) -> None:
        if send.ticket is not None:
            self._deliveries.advance(send, offer, send.ticket)
        elif isinstance(send.request, m.Watch):
            self._watches.promise(send, offer)
        elif isinstance(send.request, m.Finish) and offer.pages.is_promised:
            self._requests.finish(send, Answer(metadata=offer.metadata))
            self._book.count_served(offer, Share(1, offer.terms.count_readers(send.request)))


def _find_intrusion(offer: OfferRecord, request: m.Send) -> KvferryError | None:
    """Return why the KV is not for the decode rank that requests it, as far as requests say which reader they are from."""
    terms = offer.terms
    if terms.num_readers:
        return None
    if request.reader >= terms.count_readers(request):
        hint = "The router must forward kv_transfer_params unchanged."
        return make_refusal(terms.name, "the requested KV heads belong to another rank", hint)
    is_repeated = (request.reader, request.number) in offer.requested
    return make_refusal(terms.name, "another engine has requested it") if is_repeated else None


def _require_same_kv(terms: m.Offer, request: m.KvRequest, ours: int, theirs: int) -> None:
    """Raise KvferryError if a request is for other KV. ``ours`` and ``theirs`` are the two ranks' block sizes in tokens."""
    if (type(request) is m.Send or request.digest) and (mismatch := find_mismatch(terms.digest, request.digest)):
        raise make_refusal(terms.name, mismatch.why, mismatch.hint)
    fields: list[tuple[type[KvferryError], str, object, object]] = [
        (FingerprintMismatchError, "weight_version", terms.weight_version, request.weight_version)
    ]
    if terms.needs_equal_blocks:
        fields.append((LayoutMismatchError, "block_tokens", ours, theirs))
        fields.append((ProtocolError, "num_blocks", terms.lengths[0], request.num_blocks))
    for error, field, sent, wanted in fields:
        if sent != wanted:
            why = f"{field}: {sent!r} on the sender, {wanted!r} on the receiver"
            raise error(f"cannot hand off {terms.name}", where=WHERE, why=why, field=field)


def _is_other_stage(ours: Layout, theirs: Layout) -> bool:
    is_disjoint = ours.first_layer >= theirs.first_layer + theirs.layers or theirs.first_layer >= ours.first_layer + ours.layers
    return is_disjoint and ours.total_layers == theirs.total_layers
