"""The interface of the cluster directory, and its in-process implementation.

It is soft state: a node disappears unless it renews its announcement. Nodes are identified by (name, incarnation), so a restarted
daemon is never mistaken for its predecessor.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from kvferry.clock import Clock
from kvferry.errors import OverloadedError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory.placements import NOTHING, Holder, InventoryDigest, InventoryReport, Placements, Replica
from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

_MAX_NODES = 10_000


class Directory(Protocol):
    """Node membership and block placement. Every method of a remote directory raises PeerUnavailableError if it is down."""

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        """List ``node`` for the next ``ttl_seconds``, replacing any earlier announcement of the same address."""

    async def withdraw(self, address: NodeAddress) -> None:
        """Remove a node from the directory, if it is listed."""

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return all listed nodes, ordered by name and incarnation."""

    async def is_complete(self) -> bool:
        """Return whether all running nodes have had the time to announce themselves.

        A directory that was empty, as after a restart, is complete once the TTL of its first announcement has passed.
        """

    async def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return a digest of all keys that the directory has for it.

        The node compares the digest with its own to detect lost updates. Reports of unlisted nodes are ignored.

        Reports for one node must come from one process, one at a time.
        """

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        """Return the registered nodes that store a prefix of the blocks ``keys``, longest prefix first, in one round trip.

        A node that reports sparsely may have more blocks than its :class:`Replica` says.
        """

    async def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        """Return the registered nodes that have reported any of ``keys``."""


@dataclass(frozen=True, slots=True)
class _Entry:
    node: NodeInfo
    expires: float


class EmbeddedDirectory:
    """An in-process :class:`Directory` whose announcements expire according to ``clock``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[NodeAddress, _Entry] = {}
        self._listing: tuple[NodeInfo, ...] | None = None
        self._placements = Placements()
        self._next_expiry = math.inf  # No announcement expires before this time, so most calls need not scan them.
        self._complete_at = math.inf

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        """List ``node`` for the next ``ttl_seconds``. Raises OverloadedError at the node limit."""
        self._forget_expired()
        self._placements.give_back()
        if len(self._entries) >= _MAX_NODES and node.address not in self._entries:
            hint = "Check whether sidecars are restarting in a loop."
            raise OverloadedError(f"the directory has reached its limit of {_MAX_NODES} nodes", hint=hint)
        known = self._entries.get(node.address)
        expires = self._clock.now() + ttl_seconds
        if not self._entries:
            self._complete_at = expires
        # If a node announces itself again unchanged, keep its old NodeInfo object, so that the router can detect changes with an
        # ``is`` comparison.
        if known is not None and known.node == node:
            node = known.node
        else:
            self._listing = None
        self._entries[node.address] = _Entry(node, expires)
        self._next_expiry = min(self._next_expiry, expires)

    async def withdraw(self, address: NodeAddress) -> None:
        self._forget(address)

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return the live nodes, sorted. If none has changed, the same tuple is returned again."""
        self._forget_expired()
        # Index entries of departed nodes are freed in batches, normally on each announcement. Free a batch here too, so that
        # routers' calls finish the clean-up if no node is left.
        self._placements.give_back()
        if self._listing is None:
            nodes = [entry.node for entry in self._entries.values()]
            self._listing = tuple(sorted(nodes, key=lambda node: (node.address.node, node.address.incarnation)))
        return self._listing

    async def is_complete(self) -> bool:
        self._forget_expired()
        return bool(self._entries) and self._clock.now() >= self._complete_at

    async def report(self, report: InventoryReport) -> InventoryDigest:
        """Apply the keys that a node has stored and removed, and return a digest of all keys that the directory has for it.

        Raises OverloadedError if the directory has reached its limit of (node, block) entries.
        """
        self._forget_expired()
        if report.stored:  # Stale entries are thus freed faster than new ones arrive.
            self._placements.give_back()
        return self._placements.report(report) if report.address in self._entries else NOTHING

    async def locate(self, keys: Sequence[BlockKey]) -> tuple[Replica, ...]:
        self._forget_expired()
        return self._placements.locate(keys)

    async def locate_each(self, keys: Sequence[BlockKey]) -> tuple[Holder, ...]:
        self._forget_expired()
        return self._placements.locate_each(keys)

    def may_others_have(self, keys: Sequence[BlockKey], address: NodeAddress) -> bool:
        """Return False if :meth:`locate_each` would find no node but the one at ``address``."""
        return self._placements.may_others_have(keys, address)

    def _forget(self, address: NodeAddress) -> None:
        if self._entries.pop(address, None) is not None:
            self._listing = None
        self._placements.forget(address)

    def _forget_expired(self) -> None:
        now = self._clock.now()
        if now < self._next_expiry:
            return
        for address in [address for address, entry in self._entries.items() if entry.expires <= now]:
            self._forget(address)
        self._next_expiry = min((entry.expires for entry in self._entries.values()), default=math.inf)
