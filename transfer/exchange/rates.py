"""Estimates how fast a rank's link is, and how much of it each peer can fill. Pure (no I/O).

The estimates come from the hand-offs themselves. If the link's capacity is overestimated, more peers are served at once, which
costs order but no throughput. Regular probes, which serve more peers than seem to fill the link, correct an underestimate.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Mapping
from itertools import islice
from typing import TypeAlias

from msgspec import Struct, field

_INITIAL_BYTES_PER_SECOND = 100e6
_NUM_RECENT = 12
_NUM_KEPT = 256
# After a pause, a rate limiter passes up to this much of its rate at once. A short transfer therefore proves little.
_BURST_SECONDS = 0.01
# A peer is judged only on this much transfer time, because less may be a handshake or a lost packet.
_MIN_EVIDENCE_SECONDS = 0.2
# Below this fraction of its capacity, a link has room, so its peers are as fast as they can be.
_FULL = 0.8
# Competition does not explain why a peer gets less than this fraction of an equal share.
_SLOW = 0.3
# Peers are served until their limits add up to this multiple of the capacity.
_USUAL_LOAD = 0.95
_PROBING_LOAD = 1.5
# These count only the time in which the link is busy.
_PROBE_SECONDS = 0.4
_PAUSE_SECONDS = 4.0
# A probe that raises the capacity by this factor is followed by another.
_MIN_GROWTH = 1.25
# A full link hides whether a slow peer has recovered, so each transfer raises that peer's limit by this factor.
_RECOVERY = 1.02
# A stall of this host makes all peers look slow. So that it does not outlast its burst, a rest raises all limits by this factor.
_RECOVERY_AT_REST = 4.0
_MAX_PEERS = 1024

_Samples: TypeAlias = deque[tuple[float, float, int]]
"""The start, end and bytes of transfers, with the last to end first."""


class _Peer(Struct):
    samples: _Samples = field(default_factory=lambda: deque(maxlen=_NUM_RECENT))
    rate: float = 0.0  # An upper bound on its recent rate, which counts its bytes in flight as delivered.
    limit: float = math.inf


class Rates:
    """The rates of one direction of a rank's link, in bytes per second."""

    def __init__(self) -> None:
        self._capacity = _INITIAL_BYTES_PER_SECOND  # The best rate of this phase and the last. A phase is a probe or a pause.
        self._best = 0.0
        self._previous_best = 0.0
        self._best_of_one = 0.0  # The best rate that a single peer has ever had.
        self._is_probing = False
        self._phase_seconds_left = _PROBE_SECONDS
        self._samples: _Samples = deque(maxlen=_NUM_KEPT)
        self._bytes_in_flight = deque[int](maxlen=_NUM_RECENT + 1)
        self._peers: dict[Hashable, _Peer] = {}

    @property
    def capacity(self) -> float:
        return self._capacity

    def note_stall(self) -> None:
        """Record that the link was idle for lack of requests, so that its recent rate is not held against the peers."""
        self._bytes_in_flight.clear()

    def is_filled_by(self, peers: list[Hashable]) -> bool:
        """Return whether these peers leave no room for another."""
        load = sum(map(self.get_limit, peers)) / self._capacity
        return load >= (_PROBING_LOAD if self._is_probing else _USUAL_LOAD)

    def get_limit(self, peer: Hashable) -> float:
        """Return the rate that a peer would have if it had the link to itself."""
        known = self._peers.get(peer)
        needs_several = len(self._samples) > 2 * _NUM_RECENT and self._best_of_one < _SLOW * self._capacity
        ceiling = self._best_of_one if needs_several else self._capacity
        return min(known.limit, ceiling) if known else ceiling

    def get_last_delivery(self, peer: Hashable) -> float:
        known = self._peers.get(peer)
        return known.samples[0][1] if known else -math.inf

    def add(self, peer: Hashable, start: float, end: float, num_bytes: int, in_flight: Mapping[Hashable, int]) -> None:
        """Record a transfer that has just ended, and each peer's bytes in flight. Its size and duration must be positive."""
        self._bytes_in_flight.append(sum(in_flight.values()))
        known = self._peers.pop(peer, None) or _Peer()
        self._peers[peer] = known
        if len(self._peers) > _MAX_PEERS:
            del self._peers[next(iter(self._peers))]
        last_end = self._samples[0][1] if self._samples else start
        if start - last_end > _PROBE_SECONDS:
            self.note_stall()
            for each in self._peers.values():
                each.limit *= _RECOVERY_AT_REST
        self._samples.appendleft((start, end, num_bytes))
        known.samples.appendleft((start, end, num_bytes))
        recent_bytes, recent_seconds = _sum_recent(known.samples, -math.inf)
        proven_rate = recent_bytes / (recent_seconds + _BURST_SECONDS)
        known.rate = (recent_bytes + in_flight.get(peer, 0)) / recent_seconds
        has_evidence = recent_seconds >= _MIN_EVIDENCE_SECONDS or len(known.samples) == _NUM_RECENT
        self._best_of_one = max(self._best_of_one, proven_rate)
        self._best = max(self._best, proven_rate)
        if in_flight or start < last_end:  # A transfer that ran alone has already shown the link's rate.
            self._best = max(self._best, self._measure_before(start))
        self._capacity = max(self._best, self._previous_best if has_evidence else self._capacity)
        is_slow = known.rate < _SLOW * self._capacity / (len(in_flight) + 1)
        if has_evidence and (is_slow or self._has_room()):
            known.limit = known.rate
        else:
            known.limit = max(known.limit * _RECOVERY, proven_rate)
        if end - start >= _MIN_EVIDENCE_SECONDS:
            # A peer that has just slowed down needs long to replace its recent samples, so one long transfer also counts alone.
            link_rate = _bound_rate(self._samples, sum(in_flight.values()))
            if link_rate < _FULL * self._capacity:
                known.limit = min(known.limit, _bound_rate(known.samples, in_flight.get(peer, 0)))
        self._phase_seconds_left -= end - max(start, last_end)
        if self._phase_seconds_left <= 0:
            self._end_phase(end)

    def _measure_before(self, end: float) -> float:
        """Return the link's rate shortly before ``end``. Later transfers are still in flight, so their rates are unknown."""
        start = end - _PROBE_SECONDS / 2
        num_bytes = 0.0
        for first, last, size in self._samples:
            if last <= start:
                break
            if first < end:
                num_bytes += size * (min(last, end) - max(first, start)) / (last - first)
        return num_bytes / (end - start)

    def _has_room(self) -> bool:
        if len(self._peers) == 1 or len(self._bytes_in_flight) <= _NUM_RECENT:
            return False
        # When transfers are added, they take bandwidth for a while before any of them ends.
        unfinished = self._bytes_in_flight[-1] - min(self._bytes_in_flight)
        num_bytes, seconds = _sum_recent(self._samples, self._samples[_NUM_RECENT][1])
        return num_bytes + unfinished < _FULL * self._capacity * seconds

    def _end_phase(self, now: float) -> None:
        has_grown = self._is_probing and self._best >= _MIN_GROWTH * self._previous_best
        if has_grown:  # The peers that seemed to fill the link did not.
            for peer, known in self._peers.items():
                if now - self.get_last_delivery(peer) < _PROBE_SECONDS:
                    known.limit = max(known.rate, min(known.limit, self._previous_best))
        self._previous_best = self._capacity if self._is_probing else self._best
        self._best = 0.0
        self._is_probing = has_grown or not self._is_probing
        self._phase_seconds_left = _PROBE_SECONDS if self._is_probing else _PAUSE_SECONDS


def _bound_rate(samples: _Samples, bytes_in_flight: int) -> float:
    """Return an upper bound on the total rate while the last transfer ran."""
    start, end, _ = samples[0]
    num_delivered = sum(size for _, last, size in samples if last > start)
    return (num_delivered + bytes_in_flight) / (end - start)


def _sum_recent(samples: _Samples, since: float) -> tuple[int, float]:
    """Return the bytes of the last transfers, and the time after ``since`` in which any of them ran."""
    num_bytes = 0
    seconds = 0.0
    counted_from = math.inf
    for first, last, size in islice(samples, _NUM_RECENT):
        num_bytes += size
        start = max(first, since)
        if start < counted_from:
            seconds += min(last, counted_from) - start
            counted_from = start
    return num_bytes, seconds
