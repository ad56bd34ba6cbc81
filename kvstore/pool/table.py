"""The interface between a pool's holds and the state of its blocks.

``native`` implements it in the core's arrays. ``object_table`` has an object per block, and serves custom eviction policies and
installations without the core.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Sequence

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.holds import Block, Hold
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.prediction import HitPredictor
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.tree import Tree
from kvferry.node import BlockRange
from kvferry.types import BlockId, OwnerId, Pin, PoolCounts


class BlockTable(ABC):
    """The state of every block in a pool. ``BlockPool`` validates the arguments, and documents the methods that it shares."""

    slots: Sequence[Block]
    tree: Tree
    quotas: Quotas
    predictor: HitPredictor
    pinned: set[BlockKey]

    # The following methods count blocks by state.

    @abstractmethod
    def counts(self) -> PoolCounts: ...

    @abstractmethod
    def count_available(self) -> int:
        """Return the number of free blocks without a hard pin."""

    @abstractmethod
    def count_kept(self) -> int:
        """Return the number of cached blocks with a hard pin."""

    @abstractmethod
    def count_protected(self) -> int:
        """Return the number of cached blocks that are pinned or retained."""

    @abstractmethod
    def count_retained(self) -> int: ...

    @abstractmethod
    def count_idle(self, step: int, now: float, seconds: float) -> int: ...

    # The following methods look up keys. Repeating a lookup with the same tuple is O(1) until the tree changes.

    @abstractmethod
    def count_prefix(self, keys: tuple[BlockKey, ...]) -> int: ...

    @abstractmethod
    def find_prefix(self, keys: tuple[BlockKey, ...]) -> Sequence[BlockId] | None:
        """Return the blocks of the longest stored prefix, or None if ``keys`` has duplicates."""

    def join_keys(self, keys: tuple[BlockKey, ...]) -> bytes:
        return b"".join(keys)

    @abstractmethod
    def select_sampled(self, keys: tuple[BlockKey, ...]) -> list[BlockKey]:
        """Return the keys that the hit predictor follows."""

    @abstractmethod
    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]: ...

    @abstractmethod
    def list_keys(self, start: int, count: int, tenant: Namespace | None = None) -> list[BlockKey]: ...

    @abstractmethod
    def list_ranges(self, blocks: Sequence[BlockId]) -> tuple[BlockRange, ...]:
        """Merge ascending blocks into ranges with one state."""

    @abstractmethod
    def list_prompts(self, known: Container[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]: ...

    # The following methods change which owners hold blocks.

    @abstractmethod
    def share(self, blocks: Sequence[BlockId], num_held: int, namespace: Namespace, *, counts: bool) -> None:
        """Add a reader to stored blocks, of which it already holds ``num_held``.

        A non-empty ``namespace`` is charged for them.
        """

    @abstractmethod
    def allocate(self, owner: OwnerId, hold: Hold, count: int, num_spare: int) -> list[BlockId]:
        """Return ``count`` new blocks for the end of a hold. If that takes an eviction, it frees ``num_spare`` more.

        They form few contiguous runs, because each run transfers as one copy. Contiguity does not influence eviction: overriding
        the policy would lower the hit rate.
        """

    @abstractmethod
    def are_empty(self, blocks: Sequence[BlockId]) -> bool:
        """Return whether these blocks of the pool have neither a holder nor a key."""

    @abstractmethod
    def claim(self, owner: OwnerId, blocks: Sequence[BlockId]) -> None:
        """Allocate specific empty blocks."""

    @abstractmethod
    def store(
        self,
        blocks: Sequence[BlockId],
        keys: Sequence[BlockKey],
        parents: list[BlockKey | None],
        places: Sequence[int],
        now: float,
    ) -> None:
        """Add held blocks to the prefix tree under their keys. :meth:`Tree.add` describes the arguments."""

    @abstractmethod
    def add_quarantined(self, blocks: Sequence[BlockId], change: int) -> None:
        """Change each block's number of quarantined holders."""

    @abstractmethod
    def release(self, hold: Hold, now: float) -> None:
        """Remove a holder that is not in quarantine. Blocks that have no other become cached or empty."""

    # The following methods manage cached blocks: expiry, quotas, pins and eviction.

    @abstractmethod
    def pass_time(self, now: float) -> None: ...

    @abstractmethod
    def next_expiry(self) -> float | None:
        """Return the next time at which a cached block expires, or None."""

    @abstractmethod
    def set_quotas(self, quotas: Quotas) -> None: ...

    @abstractmethod
    def enforce_quota(self, namespace: Namespace, more: int) -> None:
        """Evict the namespace's own cached blocks until ``more`` new ones fit within its quota."""

    @abstractmethod
    def pin(self, keys: Collection[BlockKey], pin: Pin, now: float) -> int: ...

    @abstractmethod
    def unpin(self, keys: Collection[BlockKey], now: float) -> int: ...

    @abstractmethod
    def unpin_prefix(self, last: BlockKey, now: float) -> int: ...

    @abstractmethod
    def evict(self, keys: Collection[BlockKey], why: Removal) -> int: ...

    @abstractmethod
    def unlink(self, blocks: list[Block]) -> None:
        """Remove held blocks from the tree, children before parents. They become empty when they are released."""

    @abstractmethod
    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> bool: ...

    @abstractmethod
    def check_invariants(self, holds: dict[OwnerId, Hold]) -> None: ...
