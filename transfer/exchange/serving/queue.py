"""Holds requests for KV back until it is their turn on the prefill rank's link."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from kvferry.handoff import Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange.messages import PageState
from kvferry.transfer.exchange.serving.records import OfferRecord, Outbox, SendRecord, Waiters
from kvferry.transfer.exchange.turns import Turn, Turns, is_tiny
from kvferry.types import DevicePath, NodeId

# A grant's deadline cannot be extended, so a request waits for its turn only while this fraction of its timeout is left.
_MIN_TIME_LEFT = 2 / 3


class SendQueue:
    """Applies :class:`Turns` to a prefill rank's requests. A request that is held has no staging job."""

    def __init__(self, layout: Layout, outbox: Outbox) -> None:
        self.turns = Turns[Waiters]()
        self._block_tokens = layout.block_tokens
        self._token_bytes = max(1, layout.block_bytes // layout.block_tokens)
        self._outbox = outbox

    def admit(self, send: SendRecord, offer: OfferRecord, ticket: Ticket, *, is_alone: bool) -> bool:
        """Return whether a request may start on its next part. Otherwise it is held."""
        request = send.request
        num_bytes = (ticket.grant.tokens - send.cursor) * self._token_bytes
        peer = ticket.target.node, request.path
        # A request has load_tokens if its decode rank gave it a turn, because the load is long or others compete with it.
        is_brief = is_tiny(num_bytes) if request.load_tokens else self.turns.is_brief(peer, num_bytes)
        if is_alone and is_brief and not offer.turns and request.num_segments <= 1:
            return True
        now = self._outbox.now
        turn = send.turn = send.turn or self._find_turn(send, offer, peer)
        waiters = turn.owner
        is_late = send.deadline - now < _MIN_TIME_LEFT * request.seconds
        is_exempt = is_late or request.is_owed or request.is_probe or send.ahead is not None
        if not (is_exempt or self.turns.admit(turn, num_bytes, now)):
            waiters.sends[send] = None
            waiters.since = min(waiters.since, now)
            return False
        if waiters.sends:
            if not turn.bytes_in_flight:
                send.queue_seconds += max(0.0, now - max(waiters.since, turn.progressed_at, offer.computed_at))
            waiters.since = now
            self._release(send, turn)
        return True

    def begin_part(self, send: SendRecord) -> None:
        """Count the part that a request has started on, unless it moves at the pace of the prefill."""
        if send.turn is not None and send.source is not PageState.COMPUTING:
            send.part_bytes = (send.end - send.cursor) * self._token_bytes
            self.turns.begin_part(send.turn, send.part_bytes, self._outbox.now)

    def note_wait_for_slots(self, send: SendRecord, offer: OfferRecord, ticket: Ticket) -> None:
        """Count the time in which a hand-off has sent nothing, because others had the staging slots."""
        tally = offer.tallies.get(ticket.target)
        if send.turn is not None and not (tally and tally.num_active):
            send.queue_seconds += max(0.0, self._outbox.now - max(send.turn.progressed_at, offer.computed_at))

    def end_part(self, send: SendRecord) -> None:
        """Stop counting a request's part, and learn the link's rate from it if it was delivered."""
        report = send.part_report
        send.part_report = None
        if send.turn is not None and send.part_bytes:
            now = self._outbox.now
            self.turns.end_part(send.turn, send.part_bytes, now)
            if report is not None:
                self.turns.measure(send.turn.peer, send.part_bytes, max(report.transfer_seconds, report.tail_seconds), now)
            send.part_bytes = 0

    def remove(self, send: SendRecord) -> None:
        if send.turn is not None:
            self.end_part(send)
            if send.turn.owner.sends:
                self._release(send, send.turn)

    def iterate_held(self, *, includes_all: bool) -> Iterator[SendRecord]:
        """Yield the held requests whose turn may have come, in order. With ``includes_all``, then yield the others too."""
        for turn in self.turns.iterate_waiting():
            yield from list(turn.owner.sends)
        if includes_all:
            for turn in list(self.turns.waiting):
                yield from list(turn.owner.sends)

    def _release(self, send: SendRecord, turn: Turn[Waiters]) -> None:
        waiters = turn.owner
        waiters.sends.pop(send, None)
        if waiters.sends:
            self.turns.waiting[turn] = None
        else:
            waiters.since = inf
            self.turns.waiting.pop(turn, None)

    def _find_turn(self, send: SendRecord, offer: OfferRecord, peer: tuple[NodeId, DevicePath]) -> Turn[Waiters]:
        request = send.request
        terms = offer.terms
        if (turn := offer.turns.get(peer)) is None:
            num_missing = max(0, request.num_blocks - request.num_cached) * request.block_tokens
            num_tokens = request.load_tokens or num_missing or sum(terms.lengths) * self._block_tokens
            turn = offer.turns[peer] = self.turns.create(Waiters(), terms.name, peer, terms.namespace, num_tokens, inf)
        return turn
