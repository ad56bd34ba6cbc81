"""Keeps a prefill rank's offers, from their announcement until no transfer reads their blocks."""

from __future__ import annotations

from math import inf
from typing import Any

from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    KvferryError,
    PeerUnavailableError,
    ProtocolError,
)
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.messages import Answer
from kvferry.transfer.exchange.names import Names
from kvferry.transfer.exchange.pages import PageTable
from kvferry.transfer.exchange.reading import WHERE, Run, make_abort_error, make_ended_error, make_refusal
from kvferry.transfer.exchange.sends import (
    SendEvent,
    SendState,
)
from kvferry.transfer.exchange.serving.completion import Share
from kvferry.transfer.exchange.serving.records import CallRecord, OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.serving.reporting import Reporter
from kvferry.transfer.exchange.serving.requests import OpenRequests
from kvferry.transfer.exchange.tally import Tally
from kvferry.transfer.invariants import hold_true
from kvferry.types import Incarnation, NodeAddress, NodeId, RequestId

# A prefill rank keeps computed KV for keep_seconds, and decode ranks can renew that lease up to this multiple of it in total. The
# limit breaks a deadlock: two instances that prefill for each other can fill their caches with KV that the other has no room to
# receive, and would renew each other's leases forever.
_MAX_RENEWED = 10
# Failure reports show this placeholder if the decode rank's address is unknown. A decode rank sends its address only with the
# requests that ask for KV to be written into its blocks.
_UNKNOWN_READER = NodeAddress(NodeId("unknown"), Incarnation("0"))


class OfferBook:
    """Opens, updates and ends offers. Ending one fails its open requests.

    Attributes:
        by_name: The open offers, including those of probes.
        by_key: The rank's offers that it may not free yet. A closed one stays while its transfers are aborting.
    """

    def __init__(self, layout: Layout, outbox: Outbox, *, names: Names, requests: OpenRequests, reporter: Reporter) -> None:
        self.by_name: dict[RequestId, OfferRecord] = {}
        self.by_key: dict[int, OfferRecord] = {}
        self._layout = layout
        self._outbox = outbox
        self._names = names
        self._requests = requests
        self._reporter = reporter

    def open(self, terms: m.Offer, *, is_probe: bool = False) -> OfferRecord | None:
        """Add an offer, or return None if its hand-off has been cancelled. Raises ProtocolError if it is invalid."""
        num_blocks = sum(terms.lengths)
        is_repeated = not is_probe and terms.key in self.by_key
        if is_repeated or not terms.lengths or num_blocks > m.MAX_BLOCKS:
            raise ProtocolError("the rank sent an invalid offer", where=WHERE)
        offer = OfferRecord(terms, PageTable(num_blocks, self._layout.block_tokens), is_probe)
        if not self._names.admit(terms.name, is_unique=terms.has_unique_name, is_repeat=terms.is_repeat):
            error = make_ended_error(terms.name, "Use a new name for each attempt.")
            self._outbox.notify_rank(offer, m.Released(terms.key, error=error))
            return None
        if (previous := self.by_name.get(terms.name)) is not None:
            self.close(previous, make_refusal(terms.name, "another request has reused its transfer ID"))
            self._names.admit(terms.name, is_unique=False)
        self.by_name[terms.name] = offer
        if not is_probe:
            self.by_key[terms.key] = offer
        if terms.pages is not None:
            self.update(offer, terms.pages)
        return offer

    def update(self, offer: OfferRecord, event: m.Pages | m.Layers | m.Resident) -> None:
        """Record which blocks or layers of a prompt are ready."""
        if isinstance(event, m.Pages):
            offer.pages.update(event)
            offer.metadata = event.metadata or offer.metadata
            if offer.computed_at == inf and offer.pages.is_computed:
                offer.num_layers = self._layout.layers
                offer.computed_at = self._outbox.now
                self.renew(offer)
        elif isinstance(event, m.Layers):
            # Sending the last layer completes a transfer, which must wait until the rank reports the blocks as fully computed.
            offer.num_layers = min(event.count, self._layout.layers - 1)
        else:
            offer.pages.add_resident(event)

    def watch_pages(self, offer: OfferRecord, unwanted: tuple[Run, ...] = ()) -> None:
        """Tell the rank that a transfer is waiting for an offer, so that it reports its progress at once.

        ``unwanted`` lists the block ranges that the decode instance has cached. The rank need not copy those to host memory.
        """
        if not offer.is_watched:
            offer.is_watched = True
            self._outbox.notify_rank(offer, m.Watched(offer.terms.key, unwanted))

    def announce_path(self, offer: OfferRecord, *, is_direct: bool) -> None:
        """Tell the rank whether to copy an offer's remaining chunks to host memory. One staged reader is reason enough."""
        if offer.expects_direct not in (False, is_direct) and not offer.pages.is_promised:
            offer.expects_direct = is_direct
            self._outbox.notify_rank(offer, m.Watched(offer.terms.key, is_direct=is_direct))

    def renew(self, offer: OfferRecord) -> None:
        if seconds := offer.terms.keep_seconds:
            offer.deadline = min(max(self._outbox.now, offer.computed_at) + seconds, offer.computed_at + _MAX_RENEWED * seconds)

    def count_served(self, offer: OfferRecord, share: Share) -> None:
        """Add a served request's share, and end the hand-off if that completes it."""
        offer.served += share
        if offer.served.is_whole:
            self.close(offer, None)
        else:
            self.renew(offer)

    def withdraw(self, event: m.Withdraw) -> None:
        offer = self.by_key.get(event.key)
        if offer is None or offer.is_closed:
            return
        offer.is_aborted |= isinstance(event.error, PeerUnavailableError | None)
        error = event.error or _explain_withdrawal(offer, event)
        # The prefill was preempted after a decode rank had requested its KV, which fails the hand-off. Keep the error, so that
        # decode ranks whose requests arrive later are told the same cause.
        if event.may_return and offer.has_readers:
            self._names.keep_cause(offer.terms.name, error)
        self.close(offer, error, may_return=event.may_return)

    def decline(self, name: RequestId, side: str) -> None:
        """Cancel the hand-off ``name`` and fail the requests for it, even if the rank has not offered it yet."""
        if (offer := self.by_name.get(name)) is not None:
            offer.is_aborted = True
            self.close(offer, make_abort_error(name, side))
        elif not self._names.has_ended(name):
            self._outbox.commands += self._names.end(name, blocks_offers=True)
        for send in self._requests.list_waiting(name):
            self._requests.fail(send, make_ended_error(name))

    def reject(self, send: CallRecord[Any], offer: OfferRecord, error: KvferryError) -> None:
        """Fail a hand-off because a request does not match its KV, for example in its block count.

        It is recorded as a failed transfer to that decode rank, although nothing was sent.
        """
        target = send.ticket.target if send.ticket else _UNKNOWN_READER
        offer.tallies.setdefault(target, Tally(self._outbox.now, send.request.trace))
        self.close(offer, error)
        self._names.keep_cause(offer.terms.name, error)

    def abandon(self, send: CallRecord[Any], error: KvferryError) -> None:
        """Fail a request that the decode rank will not retry, and with it the whole hand-off."""
        self._requests.fail(send, error)
        if send.offer is not None:
            self.close(send.offer, error)
        elif not isinstance(send.request, m.AwaitStart):
            self.decline(send.request.name, "receiver")

    def fail_path(self, send: SendRecord, offer: OfferRecord, error: KvferryError) -> None:
        """Fail a GPU-to-GPU request but keep a prompt's KV, so that the decode rank can retry on another path."""
        ticket = send.ticket
        self._requests.apply(send, SendEvent.FAILED)
        self._outbox.respond(send.call, Answer(error=error, may_retry=True))
        offer.requested.discard((send.request.reader, send.request.number))
        if offer.is_probe:
            self.close(offer, error)
        elif ticket and send.tally and not send.tally.num_active and offer.tallies.pop(ticket.target, None):
            self._reporter.record(offer, ticket.target, send.tally, error)

    def expire(self) -> None:
        unclaimed = [offer for offer in self.by_name.values() if offer.deadline <= self._outbox.now and not offer.sends]
        for offer in unclaimed:
            self.close(offer, DeadlineExceededError("no decode instance requested the KV in time", where=WHERE))
            self._names.keep_cause(offer.terms.name, make_refusal(offer.terms.name, "it was released after keep_seconds"))

    def close(self, offer: OfferRecord, error: KvferryError | None, *, may_return: bool = False) -> None:
        """End an offer. With ``may_return``, its prefill was preempted, and may be offered again if it has had no reader."""
        if offer.is_closed:
            return
        name = offer.terms.name
        offer.is_closed = True
        offer.error = error
        del self.by_name[name]
        ends_name = offer.has_readers if may_return else error is not None or not offer.terms.is_reusable
        if ends_name:
            self._outbox.commands += self._names.end(name, blocks_offers=offer.terms.has_unique_name)
        if offer.sends or name in self._requests.waiting:
            for send in [*offer.sends.values(), *self._requests.list_waiting(name)]:
                self._requests.fail(send, error or make_ended_error(name))
        self.release_if_idle(offer)

    def release_if_idle(self, offer: OfferRecord) -> None:
        """Let the rank free the blocks of a closed offer that no transfer reads, and record its transfers."""
        if offer.is_probe or not offer.is_closed or offer.sends:
            return
        del self.by_key[offer.terms.key]
        error = offer.error
        self._outbox.commands.append(m.Released(offer.terms.key, tuple(offer.reports), error, offer.is_direct))
        if error is not None and offer.is_aborted:
            error = CancelledByCallerError(error.what, where=error.where, why=error.why)
        for target, tally in offer.tallies.items():
            self._reporter.record(offer, target, tally, error)

    def check_invariants(self) -> None:
        requested = [send.offer for send in self._requests.by_call.values() if send.offer]
        for offer in {*self.by_key.values(), *requested}:
            is_draining = bool(offer.sends) and all(send.state is SendState.ABORTING for send in offer.sends.values())
            hold_true(is_draining or not offer.is_closed, "a closed offer is kept exactly while its pushes are aborting")
        hold_true(self._requests.waiting.keys().isdisjoint(self.by_name), "no request waits for an open offer")


def _explain_withdrawal(offer: OfferRecord, withdrawal: m.Withdraw) -> KvferryError:
    if withdrawal.may_return:
        return make_abort_error(offer.terms.name, "sender", "was preempted")
    return make_ended_error(offer.terms.name)
