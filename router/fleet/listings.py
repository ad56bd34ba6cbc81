"""Keeps nodes listed while a directory that has lost their entries fills up again. Pure.

A directory is empty after a restart, and its entries expire while it is unreachable. Neither means that a node has left.
"""

from __future__ import annotations

import math

from kvferry.node import NodeInfo
from kvferry.types import NodeAddress

# Sidecars announce themselves every 2 s, but may first have to notice a dead connection. Health checks go on meanwhile.
_REFILL_SECONDS = 10.0


class Listings:
    """Follows the successive listings of one directory."""

    def __init__(self) -> None:
        self._latest: tuple[NodeInfo, ...] = ()
        self._epoch = b""
        self._was_unreachable = False
        self._awaited: dict[NodeAddress, NodeInfo] = {}
        self._awaited_until = -math.inf
        self._partial_until = math.inf

    def is_partial(self, now: float) -> bool:
        """Return whether nodes may be missing because the directory has not been seen whole yet."""
        return now < self._partial_until

    def note_outage(self) -> None:
        self._was_unreachable = True

    def complete(self, listing: tuple[NodeInfo, ...], epoch: bytes, now: float) -> tuple[NodeInfo, ...]:
        """Return ``listing`` with the nodes that have had no time to announce themselves again.

        ``epoch`` changes when the directory loses its data, even if no call to it has failed.
        """
        if self._partial_until == math.inf:
            self._partial_until = now + _REFILL_SECONDS if self._was_unreachable else -math.inf
        if self._was_unreachable or epoch != self._epoch:
            self._awaited = {node.address: node for node in self._latest}
            self._awaited_until = now + _REFILL_SECONDS
        self._was_unreachable = False
        self._epoch = epoch
        if now >= self._awaited_until:
            self._awaited.clear()
        if self._awaited:
            for node in listing:
                self._awaited.pop(node.address, None)
            nodes = (*listing, *self._awaited.values())
            listing = tuple(sorted(nodes, key=lambda node: (node.address.node, node.address.incarnation)))
        self._latest = listing
        return listing
