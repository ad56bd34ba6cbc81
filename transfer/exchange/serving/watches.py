"""Serves the requests by which decode ranks follow a prefill's progress."""

from __future__ import annotations

from kvferry.handoff import Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import Answer, KvRequest, Watch
from kvferry.transfer.exchange.promises import limit_promise
from kvferry.transfer.exchange.serving.records import CallRecord, OfferRecord, Outbox, SendRecord
from kvferry.transfer.exchange.serving.requests import OpenRequests


class Watches:
    """Tells decode ranks which blocks they may request."""

    def __init__(self, layout: Layout, outbox: Outbox, requests: OpenRequests) -> None:
        self._layout = layout
        self._size = layout.block_tokens
        self._outbox = outbox
        self._requests = requests

    def promise(self, send: CallRecord[Watch], offer: OfferRecord) -> None:
        """Respond to a watch if more blocks can be supplied than it knows of, and end it once all can."""
        request = send.request
        size = request.block_tokens or self._size
        promised = tuple([offer.pages.count_promised(*run) // size for run in send.reading.missing])
        # The rank may announce cached blocks last. The others can then end the hand-off first, which would fail an open watch.
        num_wanted = request.end_block or request.num_blocks - request.num_cached
        is_complete = offer.pages.is_promised or 0 < num_wanted <= sum(promised)
        # A decode rank with a different KV sharding (num_blocks == 0) tracks progress in tokens instead of blocks, so send it the
        # number of computed tokens. Do so even if the prefill has ended, because the final response omits that number.
        if not request.num_blocks and offer.pages.end_token > sum(send.promised):
            send.promised = (offer.pages.end_token,)
            self._outbox.respond(send.call, Answer(promised=send.promised))
        if send.reading.missing and not offer.terms.num_readers:  # Only then do the requests say which reader they are from.
            limit = limit_promise(offer.pages, send.reading.missing, size, send.promised, send.credited)
            if limit is not None and limit != promised:
                promised = limit
                is_complete = False
        if is_complete:
            answer = Answer(allows_offset=allows_offset(self._layout, request))
            self._requests.finish(send, answer)
        elif any(promised) and promised != send.promised:
            send.promised = promised
            self._outbox.respond(send.call, Answer(promised=promised, allows_offset=allows_offset(self._layout, request)))

    def note_credit(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Record which tokens' KV a decode rank has requested, and tell that rank which blocks it may request next.

        The rank is told about blocks that are still being computed only after it has requested the finished ones. Otherwise it
        would request both in one transfer, which would delay the finished blocks.
        """
        base = send.request.first_block * self._size
        for watch in list(offer.sends.values()):
            if isinstance(watch.request, Watch) and watch.request.reader == send.request.reader:
                watch.credited += tuple(send.reading.find_runs(base + ticket.grant.cached_tokens, base + ticket.grant.tokens))
                self.promise(watch, offer)


def allows_offset(layout: Layout, request: KvRequest) -> bool:
    """Return whether a decode rank's requests may list only the blocks to fill, instead of its whole block table.

    They may not if the block sizes differ or layers have sliding windows, because planning those copies needs each token's
    position in the whole prompt.
    """
    return request.block_tokens == layout.block_tokens and not layout.windows
