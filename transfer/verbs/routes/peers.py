"""What the pools of one process know about the RDMA ports of other sidecars."""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass, field

from kvferry.handoff import DataEndpoint
from kvferry.transfer.verbs.address import MAX_TRIALS, PortAddress
from kvferry.transfer.verbs.routes.table import RouteTable

_MAX_PEERS = 2048


@dataclass(eq=False)
class KnownPeer:
    """A peer sidecar's RDMA addresses, and the test results of the routes (pairs of local and remote addresses) to it.

    ``lock`` guards all fields.

    Attributes:
        addresses: The ports and GIDs that the peer last reported, at the time ``listed_at``.
        num_changes: How often ``addresses`` has changed, so that a caller can tell that its own copy is stale.
        max_trials: The most routes to test in one handshake. It shrinks while the peer is too slow to respond.
        idle_state: A snapshot of the addresses and test results from the last time that no route needed a test.
        idle_until: No route needs a test before this time, as long as ``idle_state`` is still accurate.
    """

    lock: threading.RLock = field(default_factory=threading.RLock)
    table: RouteTable = field(default_factory=RouteTable)
    addresses: tuple[PortAddress, ...] | None = None
    listed_at: float = -math.inf
    num_changes: int = 0
    max_trials: int = MAX_TRIALS
    idle_state: object = None
    idle_until: float = -math.inf


class KnownPeers:
    """A thread-safe LRU cache of each peer sidecar's RDMA addresses, and of which local ports can reach them."""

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
        """Forget which RDMA connections from the local ``port`` have failed, for all peers. Call this when its state changes."""
        with self._lock:
            peers = list(self._peers.values())
        for peer in peers:
            with peer.lock:
                peer.table.forget_failures(port)
