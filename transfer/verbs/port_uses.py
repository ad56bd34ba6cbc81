"""Per-port statistics of outgoing RDMA rails."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from kvferry.node import RailUse
from kvferry.transfer.verbs.device import Port

__all__ = ["PortUses", "Route"]

Route = tuple[str, str, str]
"""The peer's node name, the local port, and the peer's port or "" if it is unknown."""

_MAX_ROUTES = 16384


class PortUses:
    """Counts active rails, failed rails and bytes sent on each port, across all links. Thread-safe."""

    def __init__(self, ports: Iterable[Port]) -> None:
        self._lock = threading.Lock()
        self._uses = {port: RailUse(str(port), 0, 0, 0) for port in ports}
        self._traffic: dict[Route, tuple[int, float]] = {}  # Least recently used first.

    def made(self, port: Port) -> None:
        """Record that a rail connected on ``port``."""
        self._add(port, rails=1)

    def ended(self, port: Port, *, broke: bool) -> None:
        """Record that a rail ended. ``broke`` distinguishes a failure from the shutdown of its link."""
        self._add(port, rails=-1, broken=int(broke))

    def sent(self, port: Port, nbytes: int) -> None:
        self._add(port, sent_bytes=nbytes)

    def record_traffic(self, route: Route, nbytes: int, seconds: float) -> None:
        with self._lock:
            total_bytes, total_seconds = self._traffic.pop(route, (0, 0.0))
            self._traffic[route] = total_bytes + nbytes, total_seconds + seconds
            if len(self._traffic) > _MAX_ROUTES:
                del self._traffic[next(iter(self._traffic))]

    def traffic(self) -> dict[Route, tuple[int, float]]:
        """Return each route's total bytes, and the seconds for which requests were in flight, summed over its rails."""
        with self._lock:
            return dict(self._traffic)

    def counts(self) -> tuple[RailUse, ...]:
        with self._lock:
            return tuple(self._uses.values())

    def _add(self, port: Port, rails: int = 0, broken: int = 0, sent_bytes: int = 0) -> None:
        with self._lock:
            use = self._uses[port]
            self._uses[port] = RailUse(use.port, use.rails + rails, use.broken + broken, use.sent_bytes + sent_bytes)
