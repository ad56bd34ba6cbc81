"""Decides which of a rank's hand-offs may use its link now. Pure (no I/O).

Hand-offs that share a full link equally all end late. So they take turns, the shortest first, and otherwise in the order of their
arrival. Neither depends on a clock or on progress, so the ranks of a request agree without exchanging a message.

A hand-off waits only while others of its tenant keep the link full: those that precede it, or parts that are already in flight.
Neither needs a later turn to end, so turns cannot deadlock. Tenants do not wait for each other here, because the link's fair
queue divides the bandwidth among them.

A decode rank applies this to its requests, and a prefill sidecar to its transfers. Each of those is a *part* of a hand-off.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterator
from itertools import count
from operator import attrgetter
from typing import Generic, TypeVar

from msgspec import Struct

from kvferry.keys import Namespace, get_tenant
from kvferry.transfer.exchange.rates import Rates

T = TypeVar("T")

# Shorter parts would let a short hand-off start sooner, but each costs both sidecars CPU time.
_PART_SECONDS = 0.02
_MIN_PART_BYTES = 1 << 20
# The parts in flight must outlast a stall of either host. They grow after each stall, and shrink again with each delivery.
_MAX_PART_SECONDS = 0.24
_GROWTH = 1.7
_DECAY = 0.97
# A hand-off of at most this fraction of a part is too short to make others wait.
_BRIEF_PARTS = 0.25
# Parts are sized for this multiple of a slow peer's rate. Smaller ones would themselves keep it slow.
_HEADROOM = 2
# Less than this fraction of a part does not keep the link busy until another hand-off has started.
_MIN_BACKLOG = 0.5
# The next peer gets its first request when fewer parts than this are left, so that the link stays busy during the round trip.
_HANDOVER_PARTS = 1.25
# The oldest waiting hand-off sends one byte for this many that overtake it, from this long after it first had to wait.
_MAX_OVERTAKING = 15
_GRACE_SECONDS = 1.0
# A hand-off is overdue if it has made no progress for this multiple of the time that its peer's bytes in flight should take.
_OVERDUE = 2.0
# That time allows for sharing the link among this many peers. Without a bound, each silent peer would prolong it.
_MAX_SHARERS = 3

_by_place = attrgetter("num_tokens", "number")


class Turn(Struct, Generic[T], eq=False):
    """The place of a hand-off with one peer.

    Attributes:
        name: Turns with the same name belong to one request, and do not wait for each other.
        num_tokens: The size of the whole hand-off.
        max_silence: After this many seconds without progress, it no longer keeps others waiting.
        is_backlogged: Whether it has more to send as soon as one of its parts ends or it gets staging slots.
        is_owed: Whether its last admission was out of order, so that it does not starve.
        is_long: Whether it lets the few parts of later hand-offs drain before it starts. Otherwise each arrival of a burst would
            add its parts to a full link, ahead of the shorter ones that are about to arrive.
        awaits_link: Whether it was last refused because other peers fill the link. No later hand-off then passes it.
    """

    owner: T
    name: str
    peer: Hashable
    tenant: Namespace
    num_tokens: int
    number: int
    max_silence: float
    bytes_in_flight: int = 0
    overtaken_bytes: int = 0
    progressed_at: float = 0.0
    owed_from: float = math.inf
    is_backlogged: bool = False
    is_owed: bool = False
    is_long: bool = False
    awaits_link: bool = False


class Turns(Generic[T]):
    """The turns on one direction of a rank's link.

    Args:
        max_parts_ahead: A hand-off waits if its own peer has this many full parts of preceding hand-offs in flight.

    Attributes:
        waiting: The turns that :meth:`admit` has last refused. Retry them after a part has ended, and a few times per second.
    """

    def __init__(self, max_parts_ahead: float = _MIN_BACKLOG) -> None:
        self.waiting: dict[Turn[T], None] = {}
        self._active: dict[Turn[T], None] = {}
        self._max_parts_ahead = max_parts_ahead
        self._numbers = count()
        self._rates = Rates()
        self._part_seconds = _PART_SECONDS

    @property
    def is_empty(self) -> bool:
        return not (self.waiting or self._active)

    def create(self, owner: T, name: str, peer: Hashable, namespace: Namespace, num_tokens: int, max_silence: float) -> Turn[T]:
        """Return the turn of a hand-off that has just arrived."""
        return Turn(owner, name, peer, namespace and get_tenant(namespace), num_tokens, next(self._numbers), max_silence)

    def choose_part_bytes(self, peer: Hashable) -> int:
        rate = min(self._rates.capacity, _HEADROOM * self._rates.get_limit(peer))
        return max(_MIN_PART_BYTES, int(rate * self._part_seconds))

    def is_brief(self, peer: Hashable, num_bytes: int) -> bool:
        """Return whether a hand-off is too short to make others wait. If it is also alone, it needs no turn."""
        return is_tiny(num_bytes) or num_bytes <= _BRIEF_PARTS * self.choose_part_bytes(peer)

    def note_stall(self) -> None:
        """Record that all parts in flight ended before the next was requested, which left the link idle."""
        self._part_seconds = min(_MAX_PART_SECONDS, _GROWTH * self._part_seconds)
        self._rates.note_stall()

    def admit(self, turn: Turn[T], num_bytes: int, now: float) -> bool:
        """Return whether a hand-off may start a part of about ``num_bytes``. Otherwise it is now waiting."""
        turn.awaits_link = False
        is_behind = not self.is_empty and self._is_behind(turn, now)
        turn.is_owed = is_behind and now >= turn.owed_from and turn.overtaken_bytes >= _MAX_OVERTAKING * num_bytes
        if is_behind and not turn.is_owed:
            self.waiting[turn] = None
            turn.owed_from = min(turn.owed_from, now + _GRACE_SECONDS)
            return False
        turn.overtaken_bytes = 0
        self.waiting.pop(turn, None)
        return True

    def iterate_waiting(self) -> Iterator[Turn[T]]:
        """Yield the waiting turns in order, for the caller to retry. Those behind one that still waits are skipped."""
        refused = set()
        for turn in sorted(self.waiting, key=_by_place):
            queue = turn.tenant, turn.peer
            if turn in self.waiting and (turn.overtaken_bytes or turn.awaits_link or queue not in refused):
                yield turn
                if turn in self.waiting:
                    refused.add(queue)

    def begin_part(self, turn: Turn[T], num_bytes: int, now: float) -> None:
        if not turn.bytes_in_flight:
            turn.progressed_at = now
        turn.bytes_in_flight += num_bytes
        self._active[turn] = None
        if self.waiting:
            overtaken = [each for each in self.waiting if each.number < turn.number and each.tenant == turn.tenant]
            if overtaken:
                min(overtaken, key=attrgetter("number")).overtaken_bytes += num_bytes

    def end_part(self, turn: Turn[T], num_bytes: int, now: float) -> None:
        turn.bytes_in_flight -= num_bytes
        turn.progressed_at = now
        if not (turn.bytes_in_flight or turn.is_backlogged):
            self._active.pop(turn, None)

    def set_backlogged(self, turn: Turn[T], is_backlogged: bool, now: float) -> None:
        turn.is_backlogged = is_backlogged
        if not (is_backlogged or turn.bytes_in_flight):
            self._active.pop(turn, None)
        elif turn not in self._active:
            turn.progressed_at = now
            self._active[turn] = None

    def measure(self, peer: Hashable, num_bytes: int, seconds: float, now: float) -> None:
        """Learn from a part that has just been delivered. A small and quick one shows only the latency."""
        min_bytes = _MIN_PART_BYTES * (_MIN_BACKLOG if self._active else 1)
        is_telling = num_bytes >= min_bytes or seconds >= _PART_SECONDS
        if is_telling and num_bytes > 0 and -math.inf < now - seconds < now:
            in_flight: dict[Hashable, int] = {}
            for turn in self._active:
                in_flight[turn.peer] = in_flight.get(turn.peer, 0) + turn.bytes_in_flight
            self._rates.add(peer, now - seconds, now, num_bytes, in_flight)
            self._part_seconds = max(_PART_SECONDS, _DECAY * self._part_seconds)

    def _is_behind(self, turn: Turn[T], now: float) -> bool:
        rivals = [other for other in self._active if _competes(other, turn)]
        place = _by_place(turn)
        if self._fills_peer([other for other in rivals if other.peer == turn.peer and _by_place(other) < place], now):
            return True
        if any(other.awaits_link and _competes(other, turn) and _by_place(other) < place for other in self.waiting):
            return True
        turn.awaits_link = self._fills_link(self._count_parts_ahead(turn, rivals, now))
        return turn.awaits_link

    def _count_parts_ahead(self, turn: Turn[T], rivals: list[Turn[T]], now: float) -> dict[Hashable, float]:
        """Return how many parts each other peer has to deliver before ``turn`` starts. Overdue peers are left out."""
        num_parts: defaultdict[Hashable, float] = defaultdict(float)
        progressed_at: defaultdict[Hashable, float] = defaultdict(lambda: -math.inf)
        lets_drain = turn.is_long and not turn.bytes_in_flight
        for other in rivals:
            peer = other.peer
            if peer == turn.peer:
                continue
            part_bytes = self.choose_part_bytes(peer)
            progressed_at[peer] = max(progressed_at[peer], other.progressed_at)
            if _by_place(other) < _by_place(turn):
                num_parts[peer] += _count_backlog([other]) / part_bytes
            elif lets_drain and other.bytes_in_flight <= self._max_parts_ahead * part_bytes:
                num_parts[peer] += other.bytes_in_flight / part_bytes
        return {peer: parts for peer, parts in num_parts.items() if now - progressed_at[peer] <= self._predict_patience(peer)}

    def _fills_peer(self, ahead: list[Turn[T]], now: float) -> bool:
        """Return whether one peer's hand-offs keep it busy.

        One that is overdue may be waiting for a kernel, so another may start. If that is overdue too, the peer is slow, and more
        would only take staging slots. If it stays silent, all start, so that they do not time out one after another.
        """
        if not ahead:
            return False
        peer = ahead[0].peer
        stalest = min(ahead, key=attrgetter("progressed_at"))
        silence = now - stalest.progressed_at
        if silence > self._predict_patience(peer):
            if min(silence, now - self._rates.get_last_delivery(peer)) > stalest.max_silence:
                return False
            ahead = [each for each in ahead if each is not stalest]
        return _count_backlog(ahead) >= self._max_parts_ahead * self.choose_part_bytes(peer)

    def _fills_link(self, num_parts: dict[Hashable, float]) -> bool:
        """Return whether these peers' parts leave no room on the link."""
        has_backlog = sum(num_parts.values()) >= min(self._max_parts_ahead, _HANDOVER_PARTS)
        return has_backlog and self._rates.is_filled_by(list(num_parts))

    def _predict_patience(self, peer: Hashable) -> float:
        """Return the seconds without progress after which a hand-off with this peer is overdue."""
        num_bytes = sum(each.bytes_in_flight for each in self._active if each.peer == peer)
        num_peers = len({each.peer for each in self._active})
        rate = min(self._rates.get_limit(peer), self._rates.capacity / min(num_peers, _MAX_SHARERS))
        return _OVERDUE * (num_bytes / rate + self._part_seconds)


def is_tiny(num_bytes: int) -> bool:
    """Return whether a hand-off is smaller than any part. If it is also alone, it needs no turn."""
    return num_bytes < _MIN_PART_BYTES


def _competes(first: Turn[T], second: Turn[T]) -> bool:
    return first.name != second.name and first.tenant == second.tenant


def _count_backlog(turns: list[Turn[T]]) -> float:
    return sum(math.inf if turn.is_backlogged else turn.bytes_in_flight for turn in turns)
