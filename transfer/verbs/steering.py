"""A pool's preferences among its RDMA ports, which can change while links are up."""

from __future__ import annotations

import math
import re
import threading
import weakref
from collections.abc import Collection
from typing import Protocol

from kvferry.transfer.verbs.device import PciLocation

_ISOLATION_SECONDS = 600.0


class _Listener(Protocol):
    def wake(self) -> None: ...


class Steering:
    """The preferences by which a pool's links choose their RDMA ports. Thread-safe.

    They cover the GPU to stay close to, the ports to avoid, and whether the fabric's rails can reach each other.

    Attributes:
        gpu: The PCI location of the engine rank's GPU, if known. Set it before links connect.
        version: Increases whenever the avoided ports or the host's ports change.
    """

    def __init__(self) -> None:
        self.gpu: PciLocation | None = None
        self.version = 0
        self._lock = threading.RLock()
        self._avoided: dict[str, frozenset[str]] = {}
        self._listeners: weakref.WeakSet[_Listener] = weakref.WeakSet()
        self._has_crossed = False
        self._isolated_until = -math.inf

    def may_cross_rails(self, now: float) -> bool:
        """Return whether a peer may choose a port on another rail of the fabric than the local port's.

        This is False while the rails seem to be isolated from each other, because such a connection would time out.
        """
        return self._has_crossed or now >= self._isolated_until

    def record_connection(self, now: float, *, crossed: bool, was_retry: bool) -> None:
        """Learn from a new RDMA connection whether the fabric carries traffic between rails.

        A rail consists of the ports that have the same name on each host. A connection between two rails (``crossed``) proves
        that the fabric does. A connection within one rail that follows a failed attempt (``was_retry``) suggests that it does
        not.
        """
        if crossed:
            self._has_crossed = True
        elif was_retry:
            self._isolated_until = now + _ISOLATION_SECONDS

    def subscribe(self, listener: _Listener) -> None:
        """Call ``listener.wake()`` whenever the avoided ports or the host's ports change. Only a weak reference is kept."""
        with self._lock:
            self._listeners.add(listener)

    def avoid(self, ports: Collection[str], peer: str = "") -> None:
        """Make RDMA traffic to ``peer`` use the local ``ports`` only as a last resort.

        ``peer`` is the name of a remote sidecar or of one of its pools, or "" for all peers. The call replaces the ports that
        were set for it earlier.
        """
        with self._lock:
            previous = self._avoided.pop(peer, frozenset())
            if ports:
                self._avoided[peer] = frozenset(ports)
            if previous != frozenset(ports):
                self.notify()

    def notify(self) -> None:
        """Wake all outgoing RDMA links, so that they reconsider which ports to use."""
        with self._lock:
            self.version += 1
            for listener in self._listeners:
                listener.wake()

    def get_avoided(self, peer: str) -> frozenset[str]:
        sidecar = re.sub(r"\.(rank|store|weights)\d+$", "", peer)
        with self._lock:
            return frozenset().union(*(self._avoided.get(name, ()) for name in ("", sidecar, peer)))
