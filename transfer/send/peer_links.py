"""Connection state and backoff for outgoing links. Pure module: ``now`` and the random generator are arguments.

A peer, which is one incarnation of a sidecar, is connected on first use. An unreachable peer enters exponential backoff, during
which requests fail immediately instead of each waiting for a connect timeout. There is no draining state, because only idle links
are closed voluntarily. :data:`TRANSITIONS` lists all transitions.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from kvferry.common.backoff import compute_delay
from kvferry.errors import InternalError, KvferryError, PeerUnavailableError, Stage, Where
from kvferry.transfer.invariants import hold_true
from kvferry.types import NodeAddress

_INITIAL_BACKOFF_SECONDS = 0.1
_MAX_BACKOFF_SECONDS = 2.0
# An unreachable peer is forgotten this long after its backoff ends, because most such peer processes never return.
_RETENTION_SECONDS = 60.0


class Chance(Protocol):
    """Source of backoff jitter, such as ``random.Random``."""

    def random(self) -> float: ...


class LinkState(Enum):
    ABSENT = auto()
    CONNECTING = auto()
    """The connection and the handshake, which compares layouts and fingerprints, are in progress."""
    ESTABLISHED = auto()
    BACKOFF = auto()
    """The peer was unreachable and is not retried until the backoff expires."""


class LinkEvent(Enum):
    REQUESTED = auto()
    CONNECTED = auto()
    REFUSED = auto()
    """The peer responded, but no link was established."""
    UNREACHABLE = auto()
    ENDED = auto()


_L = LinkState
TRANSITIONS: dict[tuple[LinkState, LinkEvent], LinkState] = {
    (_L.ABSENT, LinkEvent.REQUESTED): _L.CONNECTING,
    (_L.CONNECTING, LinkEvent.CONNECTED): _L.ESTABLISHED,
    (_L.CONNECTING, LinkEvent.REFUSED): _L.ABSENT,
    (_L.CONNECTING, LinkEvent.UNREACHABLE): _L.BACKOFF,
    (_L.BACKOFF, LinkEvent.REQUESTED): _L.CONNECTING,
    (_L.ESTABLISHED, LinkEvent.ENDED): _L.ABSENT,
}


@dataclass(slots=True)
class _Peer:
    state: LinkState = LinkState.ABSENT
    num_failures: int = 0
    retry_at: float = 0.0
    error: KvferryError | None = None


class PeerLinks:
    """Tracks each peer that is connecting, connected or in backoff."""

    def __init__(self) -> None:
        self._peers: dict[NodeAddress, _Peer] = {}

    def want(self, peer: NodeAddress, now: float) -> LinkState:
        """Request a link to ``peer``.

        Returns:
            ESTABLISHED if a link exists, or CONNECTING if another caller is connecting. ABSENT means that this caller must
            connect and then call :meth:`reached`, :meth:`refused` or :meth:`unreached`.

        Raises:
            PeerUnavailableError: The peer is in backoff.
        """
        known = self._peers.get(peer)
        if known is not None and known.state is LinkState.ESTABLISHED:
            return known.state
        # Forget the peers whose backoff ended long ago. That takes 0.15 ms for 1,000 peers, so the common case above, in which
        # the peer is already connected, skips it.
        self._prune_expired(now)
        entry = self._peers.setdefault(peer, _Peer())
        before = entry.state
        if before is LinkState.BACKOFF and now < entry.retry_at:
            raise PeerUnavailableError(
                "the peer is in backoff after a failed connection attempt",
                where=Where(Stage.CONNECT, str(peer), entry.error.where.path if entry.error else None),
                why=f"{entry.error}",
                hint=f"Retry in {entry.retry_at - now:.1f} s.",
            )
        if before in (LinkState.ABSENT, LinkState.BACKOFF):
            self._transition(peer, LinkEvent.REQUESTED)
            return LinkState.ABSENT
        return before

    def reached(self, peer: NodeAddress) -> None:
        """Record a successful connection and reset the backoff."""
        self._transition(peer, LinkEvent.CONNECTED)
        self._peers[peer].num_failures = 0

    def refused(self, peer: NodeAddress) -> None:
        """Record that connecting to ``peer`` failed in a way that allows an immediate retry, such as a rejected handshake."""
        self._transition(peer, LinkEvent.REFUSED)

    def unreached(self, peer: NodeAddress, error: KvferryError, now: float, chance: Chance) -> None:
        """Record a failure to reach ``peer``, and delay the next connection attempt with exponential backoff.

        Jitter keeps the peer's many senders from retrying together.
        """
        self._transition(peer, LinkEvent.UNREACHABLE)
        entry = self._peers[peer]
        backoff = compute_delay(entry.num_failures + 1, _INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        entry.num_failures = min(entry.num_failures + 1, 10)
        entry.retry_at = now + backoff * (0.5 + chance.random() / 2)
        entry.error = error

    def ended(self, peer: NodeAddress) -> None:
        """Record that the link to ``peer`` has closed."""
        self._transition(peer, LinkEvent.ENDED)

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        for entry in self._peers.values():
            hold_true(entry.state is not LinkState.ABSENT, "absent peers have no entry")
            hold_true(entry.state is not LinkState.BACKOFF or entry.num_failures > 0, "backoff follows a failure")

    def _transition(self, peer: NodeAddress, event: LinkEvent) -> None:
        entry = self._peers.get(peer, _Peer())
        target = TRANSITIONS.get((entry.state, event))
        if target is None:
            raise InternalError(f"the link to {peer} cannot handle event {event.name} in state {entry.state.name}")
        entry.state = target
        if target is LinkState.ABSENT:
            del self._peers[peer]

    def _prune_expired(self, now: float) -> None:
        expired = [
            peer
            for peer, entry in self._peers.items()
            if entry.state is LinkState.BACKOFF and now >= entry.retry_at + _RETENTION_SECONDS
        ]
        for peer in expired:
            del self._peers[peer]
