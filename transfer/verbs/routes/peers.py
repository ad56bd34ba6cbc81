"""What the pools of one process know about the RDMA ports of other sidecars."""

from __future__ import annotations

import math
import threading
from collections import deque
from dataclasses import dataclass, field

from kvferry.handoff import DataEndpoint
from kvferry.transfer.verbs.address import MAX_TRIALS, PortAddress
from kvferry.transfer.verbs.routes.table import RouteTable
from kvferry.types import NodeAddress

_MAX_PEERS = 2048
_MAX_POOLS = 64


@dataclass(eq=False)
class KnownPeer:
    """What is known about the RDMA addresses of one peer sidecar and the routes to it. ``lock`` guards all of it.

    Attributes:
        addresses: The ports and GIDs that any of the peer's pools has reported most recently, at the time ``listed_at``.
        num_changes: How often the reported addresses have changed. Local pools use it to notice that their copy is stale.
        without_surveys: The peer's pools that run an earlier kvferry release, which cannot test routes.
        max_trials: The most routes to test in one handshake. It shrinks while the peer is too slow to respond.
        idle_state: The state of the addresses and test results at the last check that found no route due for a test.
        idle_until: That check is skipped until this time, unless the state differs from ``idle_state``.
    """

    lock: threading.RLock = field(default_factory=threading.RLock)
    table: RouteTable = field(default_factory=RouteTable)
    addresses: tuple[PortAddress, ...] | None = None
    listed_at: float = -math.inf
    num_changes: int = 0
    max_trials: int = MAX_TRIALS
    idle_state: object = None
    idle_until: float = -math.inf
    without_surveys: deque[NodeAddress] = field(default_factory=lambda: deque(maxlen=_MAX_POOLS))


class KnownPeers:
    """The RDMA route knowledge for the most recently used peer sidecars, keyed by their host and TCP address. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._peers: dict[tuple[str, str], KnownPeer] = {}

    def get(self, endpoint: DataEndpoint) -> KnownPeer:
        key = endpoint.host, endpoint.tcp
        with self._lock:
            peer = self._peers.pop(key, None) or KnownPeer()
            self._peers[key] = peer
            if len(self._peers) > _MAX_PEERS:
                del self._peers[next(iter(self._peers))]
        return peer

    def forget_failures(self, port: str) -> None:
        """Forget the failed routes from a local port to every peer, because the port has changed."""
        with self._lock:
            peers = list(self._peers.values())
        for peer in peers:
            with peer.lock:
                peer.table.forget_failures(port)
