"""Turns the RDMA ports' byte totals into recent rates, and finds the slow or failed ports to probe. Pure (no I/O).

The totals come from the queue pairs, so they cover hand-offs through host memory, reads of peers' caches and GPUDirect transfers
alike.
"""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvferry.common.bounded import BoundedDict
from kvferry.common.protocol.links import RailTraffic
from kvferry.kvstore.daemon.identity import find_sidecar
from kvferry.transfer.verbs.port_uses import Route

SAMPLE_SECONDS = 0.5

_NUM_REPORTED_SAMPLES = 4
_MAX_REPORTED_ROUTES = 128
_MAX_ROUTES = 4096
# A sample with fewer bytes than this measures latency and scheduling, not bandwidth.
_MIN_BYTES = 64 << 10
_MIN_HISTORY = 3
_MAX_HISTORY = 31
_SLOW_RATIO = 0.5


class Totals(NamedTuple):
    """One pool's running totals of RDMA traffic for each peer and pair of ports.

    ``traffic`` has the bytes sent and the seconds with data in flight, and ``failures`` has the number of failures.
    """

    traffic: Mapping[Route, tuple[int, float]]
    failures: Mapping[Route, int]


@dataclass(slots=True)
class _Moved:
    nbytes: int = 0
    seconds: float = 0.0


class TrafficWatch:
    """Tracks the recent rate of each route: a local RDMA port, a peer sidecar and that peer's port.

    Call :meth:`sample` every :data:`SAMPLE_SECONDS`.
    """

    def __init__(self) -> None:
        self._totals: Sequence[Totals] = ()
        self._sampled_at: float | None = None
        self._samples: deque[tuple[float, dict[Route, _Moved]]] = deque(maxlen=_NUM_REPORTED_SAMPLES)
        # The recent bytes per second for each (peer, local port, peer's port), least recently used first.
        self._rates = BoundedDict[Route, deque[float]](_MAX_ROUTES)

    def sample(self, totals: Sequence[Totals], now: float) -> dict[Route, float]:
        """Return each (peer, local port, peer's port) that was slow or has failed since the last call.

        Each maps to its rate divided by its usual rate, or to 0 after a failure.
        """
        moved: dict[Route, _Moved] = defaultdict(_Moved)
        failed = []
        for before, after in zip(self._totals, totals, strict=False):
            for route, nbytes, seconds in _subtract(after, before):
                moved[route].nbytes += nbytes
                moved[route].seconds += seconds
            failed += [_to_sidecar(route) for route, count in after.failures.items() if count > before.failures.get(route, 0)]
        if self._sampled_at is not None:
            self._samples.append((now - self._sampled_at, moved))
        self._totals = totals
        self._sampled_at = now
        ratios = {route: self._compare(route, each) for route, each in moved.items()}
        return {route: ratio for route, ratio in ratios.items() if ratio < _SLOW_RATIO} | dict.fromkeys(failed, 0.0)

    def list_recent(self) -> tuple[RailTraffic, ...]:
        """Return the recent rates of the busiest pairs of local and peer ports, ranked by their time with data in flight."""
        elapsed = sum(seconds for seconds, _ in self._samples)
        totals: dict[Route, _Moved] = defaultdict(_Moved)
        for _, moved in self._samples:
            for route, each in moved.items():
                totals[route].nbytes += each.nbytes
                totals[route].seconds += each.seconds
        busiest = heapq.nlargest(_MAX_REPORTED_ROUTES, totals.items(), lambda item: item[1].seconds)
        return tuple(RailTraffic(*route, each.nbytes / elapsed, each.nbytes / each.seconds) for route, each in busiest)

    def _compare(self, route: Route, moved: _Moved) -> float:
        history = self._rates.touch(route, lambda: deque(maxlen=_MAX_HISTORY))
        # If fewer than _MIN_BYTES were sent, compute the rate as if that many had been. Latency dominates the time of small
        # transfers, so their true rate would make a healthy link look slow.
        rate = max(moved.nbytes, _MIN_BYTES) / moved.seconds
        # Compare the current rate with the lower quartile of this link's earlier rates. A rate far below that baseline triggers a
        # probe, so a low baseline avoids needless probes of a link whose speed fluctuates.
        ratio = rate / sorted(history)[len(history) // 4] if len(history) >= _MIN_HISTORY else 1.0
        history.append(rate)
        return ratio


def _subtract(after: Totals, before: Totals) -> Iterator[tuple[Route, int, float]]:
    for route, (nbytes, seconds) in sorted(after.traffic.items() - before.traffic.items()):
        old_bytes, old_seconds = before.traffic.get(route, (0, 0.0))
        # Skip a total that has fallen. The counters restart when the pool's memory is replaced.
        if nbytes > old_bytes and seconds > old_seconds:
            yield _to_sidecar(route), nbytes - old_bytes, seconds - old_seconds


def _to_sidecar(route: Route) -> Route:
    pool, port, peer_port = route
    return find_sidecar(pool), port, peer_port
