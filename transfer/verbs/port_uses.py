"""Per-port statistics of outgoing RDMA rails."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import replace

from kvferry.node import RailUse
from kvferry.transfer.verbs.device import Port

__all__ = ["PortUses"]


class PortUses:
    """Counts active rails, failed rails and bytes sent on each port, across all links. Thread-safe."""

    def __init__(self, ports: Iterable[Port]) -> None:
        self._lock = threading.Lock()
        self._uses = {port: RailUse(str(port), 0, 0, 0) for port in ports}

    def made(self, port: Port) -> None:
        """Record that a rail connected on ``port``."""
        self._add(port, rails=1)

    def ended(self, port: Port, *, broke: bool) -> None:
        """Record that a rail ended. ``broke`` distinguishes a failure from the shutdown of its link."""
        self._add(port, rails=-1, broken=int(broke))

    def sent(self, port: Port, nbytes: int) -> None:
        self._add(port, sent_bytes=nbytes)

    def counts(self) -> tuple[RailUse, ...]:
        with self._lock:
            return tuple(self._uses.values())

    def _add(self, port: Port, rails: int = 0, broken: int = 0, sent_bytes: int = 0) -> None:
        with self._lock:
            use = self._uses[port]
            self._uses[port] = replace(
                use, rails=use.rails + rails, broken=use.broken + broken, sent_bytes=use.sent_bytes + sent_bytes
            )
