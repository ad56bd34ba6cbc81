"""Assembles a prefix from stripes that several peers deliver concurrently, each under its own grant."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.types import BlockId, OwnerId

__all__ = ["StripedRead"]


@dataclass(frozen=True, slots=True)
class _ReceivedStripe:
    first: int
    owner: OwnerId
    blocks: tuple[BlockId, ...]
    held: ExitStack


@dataclass(slots=True)
class StripedRead:
    """Holds the received stripes of ``keys[stored:]`` until their predecessors have arrived.

    Attributes:
        until: Deadline of the whole read.
        asked: Number of peer requests made so far.
    """

    store: Store
    keys: Sequence[BlockKey]
    stored: int
    until: float
    namespace: Namespace
    asked: int = 0
    _parts: dict[int, _ReceivedStripe] = field(default_factory=dict)  # by index of the first transferred block

    def take(self, first: int, there: int, owner: OwnerId, blocks: tuple[BlockId, ...], held: ExitStack) -> None:
        """Add a stripe that starts at key ``first`` and had ``there`` blocks cached. Closing ``held`` releases it."""
        self._parts[first + there] = _ReceivedStripe(first, owner, blocks, held)

    def seal(self, stored: int) -> int:
        """Cache the stripes that continue the first ``stored`` blocks without a gap, and return the new prefix length."""
        while (stripe := self._parts.get(stored)) is not None and self.store.blocks_of(stripe.owner) == stripe.blocks:
            first, stored = stored, stripe.first + len(stripe.blocks)
            before = self.keys[stripe.first - 1] if stripe.first else None
            self.store.seal(stripe.owner, stripe.blocks[first - stripe.first :], self.keys[first:stored], before)
        return stored

    def close(self) -> None:
        """Release the stripes from last to first, so that the pool evicts suffixes before prefixes."""
        for first in sorted(self._parts, reverse=True):
            self._parts[first].held.close()
