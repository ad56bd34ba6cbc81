"""The other sidecars with which a sidecar exchanges puts, deletes and erases, and which of them are its neighbors."""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass, field

from kvferry.errors import KvferryError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.order.updates import Sent, Share
from kvferry.kvstore.order.holders import may_share_values
from kvferry.kvstore.order.neighbors import Health, Rings
from kvferry.node import NodeInfo
from kvferry.types import Incarnation, NodeAddress

HEARTBEAT_SECONDS = 2.0
"""How often a sidecar calls the neighbors that it has chosen, even without news, to notice when it is cut off from them."""

# Departed peers are forgotten when the directory no longer lists them. This limit applies while it cannot be asked.
_MAX_PEERS = 4096
_RETRY_SECONDS = 1.0
_MAX_RETRY_SECONDS = 60.0
_ANNOUNCING_SECONDS = 1.0  # A new pool is in the directory by then.


@dataclass(eq=False, slots=True)
class Peer:
    """Another sidecar that must learn of this sidecar's puts, deletes and erases. Times are on the event loop's clock.

    Attributes:
        seen_at: When it last called, responded or appeared in the cluster directory.
        pools: Its KV pools, as the cluster directory last listed them.
        known_pools: Also those that its process has had in an earlier listing, because a directory can lose entries.
        listed_at: When the directory last listed it.
        asked_at: When it last asked for changes, as it does when its first client attaches.
        has_departed: Whether a delete has found it neither responding nor in the directory.
        error: Why the last RPC to it failed, if it did.
        is_met: Whether its current process has responded.
        is_chosen: Whether this sidecar has chosen it as a neighbor.
        has_chosen: Whether it has chosen this sidecar as a neighbor.
        cannot_call: Whether it has said that its calls to this sidecar fail.
        current_at: When it last said that it is up to date with the fleet, and has sent this sidecar all that it knows.
        num_senders: The number of tasks that are sending it changes.
        followed: The stamps up to which it has this sidecar's own puts and deletes, or knows that it has missed them.
        gaps: The stamps up to which it may have left out puts and deletes since it last sent its watermarks.
    """

    control: str
    name: str
    seen_at: float
    incarnation: str = ""
    pools: list[NodeInfo] = field(default_factory=list)
    known_pools: dict[NodeAddress, NodeInfo] = field(default_factory=dict)
    listed_at: float = -math.inf
    asked_at: float = -math.inf
    has_departed: bool = False
    error: KvferryError | None = None
    responded_at: float = -math.inf
    failing_since: float = 0.0
    retry_at: float = 0.0
    is_met: bool = False
    is_chosen: bool = False
    has_chosen: bool = False
    cannot_call: bool = False
    current_at: float = -math.inf
    num_senders: int = 0
    sent: Sent = field(default_factory=Sent)
    followed: tuple[int, ...] = (0, 0)
    gaps: list[int] = field(default_factory=lambda: [0, 0])

    @property
    def share(self) -> Share:
        """The records that the peer expects from this sidecar."""
        return Share.ALL if self.is_chosen or self.has_chosen else Share.FLOORS

    @property
    def is_gone(self) -> bool:
        """Whether it has departed, and has shown no sign of life since."""
        return self.has_departed and self.error is not None and not self.pools

    def note_listing(self, pools: list[NodeInfo], now: float) -> None:
        self.pools = pools
        if pools:
            running = {info.address.incarnation for info in pools}
            known = {address: info for address, info in self.known_pools.items() if address.incarnation in running}
            self.known_pools = known | {info.address: info for info in pools}
            self.listed_at = now
            self.has_departed = False

    def list_incarnations(self) -> set[Incarnation]:
        """Return the IDs of the processes that have lately run at its address."""
        return {Incarnation(self.incarnation), *(address.incarnation for address in self.known_pools)}

    def may_have_unlisted(self, fingerprint: Fingerprint, listed: Container[NodeAddress]) -> bool:
        """Return whether it may have values of ``fingerprint`` outside the pools that the directory has fully ``listed``."""
        stores = [address for address, info in self.known_pools.items() if may_share_values(info, fingerprint)]
        if stores:
            return any(address not in listed for address in stores)
        return self.listed_at <= self.asked_at + _ANNOUNCING_SECONDS

    def judge_health(self, now: float) -> Health:
        if self.error or self.cannot_call:
            return Health.FAILING
        return Health.WORKING if now - self.responded_at < 2 * HEARTBEAT_SECONDS else Health.UNKNOWN

    def note_failure(self, error: KvferryError, now: float) -> None:
        if self.error is None:
            self.failing_since = now
            self.has_departed = False
        self.error = error
        pause = (now - self.seen_at) / 30
        if self.share is Share.FLOORS:  # Its neighbors will bring it up to date.
            pause = max(pause, now - self.failing_since)
        self.retry_at = now + min(max(_RETRY_SECONDS, pause), _MAX_RETRY_SECONDS)


class Peers(dict[str, Peer]):
    """A sidecar's peers by control address. It keeps their names in the dictionary ``saved``, which outlives a restart.

    Change it only with :meth:`ensure` and :meth:`forget`.
    """

    def __init__(self, saved: dict[str, str]) -> None:
        super().__init__()
        self._saved = saved
        self._rings = Rings()
        self._chosen: list[Peer] = []

    def ensure(self, control: str, name: str, now: float) -> Peer:
        """Return the peer at an address, which has just been seen under this name. Add it if it is new."""
        if control not in self:
            if len(self) >= _MAX_PEERS:
                self.forget(min(self.values(), key=lambda peer: peer.seen_at))
            self[control] = Peer(control, name, now)
            self._rings.add(control)
        peer = self[control]
        peer.name = name
        peer.seen_at = now
        self._saved[control] = name
        return peer

    def forget(self, peer: Peer) -> None:
        del self[peer.control]
        self._rings.remove(peer.control)
        self._saved.pop(peer.control, None)

    def list_nearest(self, own: str, num_each_way: int) -> list[Peer]:
        """Return the peers that are next to the sidecar at ``own`` in the rings, and so are or may become its neighbors."""
        return [self[control] for control in self._rings.list_nearest(own, num_each_way)]

    def choose_neighbors(self, own: str, now: float) -> None:
        chosen = self._rings.choose(own, lambda control: self[control].judge_health(now))
        for peer in self._chosen:
            peer.is_chosen = False
        self._chosen = [self[control] for control in chosen]
        for peer in self._chosen:
            peer.is_chosen = True
