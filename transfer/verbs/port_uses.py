"""Per-port statistics of outgoing RDMA rails."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable

from msgspec import Struct

from kvferry.node import RailUse
from kvferry.transfer.verbs.device import Port

Route = tuple[str, str, str]
"""The RDMA path for which statistics are kept: (peer's node name, local NIC port, peer's NIC port or "" if unknown)."""

_MAX_ROUTES = 16384


class _Use(Struct):
    num_rails: int = 0
    num_broken: int = 0
    sent_bytes: int = 0


class PortUses:
    """Counts the active queue pairs, failed queue pairs and bytes sent on each local RDMA port. Thread-safe.

    Attributes:
        uncounted: Callbacks that each add one connection's recent traffic. They run when the counts are read, so that transfers
            need not update them.
    """

    def __init__(self, ports: Iterable[Port]) -> None:
        self.uncounted: set[Callable[[], None]] = set()
        self._lock = threading.Lock()
        self._uses = defaultdict(_Use, {str(port): _Use() for port in ports})
        self._failures: dict[Route, int] = {}
        # The traffic counters of each route, ordered from the least to the most recently used.
        self._traffic: dict[Route, tuple[int, float]] = {}

    def add(self, port: Port) -> None:
        """Start keeping statistics for a port that has appeared."""
        with self._lock:
            self._uses.setdefault(str(port), _Use())

    def made(self, port: Port) -> None:
        """Count one more active outgoing queue pair on ``port``."""
        with self._lock:
            self._uses[str(port)].num_rails += 1

    def ended(self, port: Port, *, broke: bool) -> None:
        """Count one less active queue pair on ``port``. If ``broke`` is set, also count it as a failure of that port."""
        with self._lock:
            self._uses[str(port)].num_rails -= 1
            self._uses[str(port)].num_broken += broke

    def sent(self, port: Port, nbytes: int) -> None:
        with self._lock:
            self._uses[str(port)].sent_bytes += nbytes

    def record_traffic(self, route: Route, nbytes: int, seconds: float) -> None:
        with self._lock:
            total_bytes, total_seconds = self._traffic.pop(route, (0, 0.0))
            self._traffic[route] = total_bytes + nbytes, total_seconds + seconds
            if len(self._traffic) > _MAX_ROUTES:
                del self._traffic[next(iter(self._traffic))]

    def record_failure(self, route: Route) -> None:
        with self._lock:
            self._failures[route] = self._failures.pop(route, 0) + 1
            if len(self._failures) > _MAX_ROUTES:
                del self._failures[next(iter(self._failures))]

    def failures(self) -> dict[Route, int]:
        """Return how many queue pairs have failed with a transport error, for each peer, local port and remote port."""
        with self._lock:
            return dict(self._failures)

    def traffic(self) -> dict[Route, tuple[int, float]]:
        """Return the bytes sent and the seconds with requests in flight, for each peer, local port and remote port.

        Both are summed over the queue pairs that connect those two ports.
        """
        self._collect()
        with self._lock:
            return dict(self._traffic)

    def counts(self) -> tuple[RailUse, ...]:
        self._collect()
        with self._lock:
            return tuple(RailUse(port, use.num_rails, use.num_broken, use.sent_bytes) for port, use in self._uses.items())

    def _collect(self) -> None:
        for count in list(self.uncounted):
            self.uncounted.discard(count)
            count()
