"""The interface through which a block pool reads and changes the state of its blocks.

``native`` implements it with arrays in kvferry's C++ extension. ``object_table`` has a Python object per block, and serves custom
eviction policies and installations without the extension.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Sequence
from typing import Any, Literal

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.holds import Block, Hold
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.prediction import HitPredictor
from kvferry.kvstore.pool.quotas import Quotas
from kvferry.kvstore.pool.tree import Tree
from kvferry.kvstore.pool.values import CommitDelete, FoundValues, LookupAnswer, LookupQuery, ValueQuery, find_values
from kvferry.node import BlockRange
from kvferry.types import BlockId, OwnerId, Pin, PoolCounts


class BlockTable(ABC):
    """The state of every block in a pool.

    Its caller, ``BlockPool``, validates all arguments. A method without a docstring here behaves like its counterpart in
    ``BlockPool``.
    """

    slots: Sequence[Block]
    tree: Tree
    quotas: Quotas
    predictor: HitPredictor
    pinned: set[BlockKey]

    @abstractmethod
    def grow(self, num_usable: int) -> None: ...

    # The following methods count blocks by state.

    @abstractmethod
    def counts(self) -> PoolCounts: ...

    @abstractmethod
    def count_available(self) -> int:
        """Return how many blocks can be allocated now: the empty ones, and the unused cached ones that have no hard pin."""

    @abstractmethod
    def count_kept(self) -> int:
        """Return the number of cached blocks that are pinned so that they are never evicted (``Pin.HARD``)."""

    @abstractmethod
    def count_protected(self) -> int:
        """Return how many cached blocks are protected from eviction, by a pin or because a request asked to keep them."""

    @abstractmethod
    def count_touched(self) -> int: ...

    @abstractmethod
    def count_retained(self) -> int: ...

    @abstractmethod
    def count_idle(self, step: int, now: float, seconds: float) -> int: ...

    # The following methods look up block keys in the prefix cache. Passing the same tuple of keys again takes O(1), until a block
    # is stored or removed.

    @abstractmethod
    def count_prefix(self, keys: tuple[BlockKey, ...]) -> int: ...

    @abstractmethod
    def find_prefix(self, keys: tuple[BlockKey, ...]) -> Sequence[BlockId] | None:
        """Return the blocks of the longest stored prefix, or None if ``keys`` has duplicates."""

    def join_keys(self, keys: tuple[BlockKey, ...]) -> bytes:
        return b"".join(keys)

    @abstractmethod
    def select_sampled(self, keys: tuple[BlockKey, ...]) -> list[BlockKey]:
        """Return those of ``keys`` that are in the sample from which hit ratios at other pool sizes are predicted."""

    @abstractmethod
    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]: ...

    def find_values(self, query: ValueQuery) -> FoundValues:
        return find_values(query, self.find, len(self.slots))

    @abstractmethod
    def list_keys(
        self, start: int, count: int, tenant: Namespace | None = None, after: float = -math.inf, until: float = math.inf
    ) -> list[BlockKey]: ...

    def read_field(self, blocks: Sequence[BlockId], field: Literal["stored_at", "namespace"]) -> list[Any]:
        return [getattr(self.slots[block], field) for block in blocks]

    @abstractmethod
    def list_roots(self, start: int, count: int) -> list[BlockKey]:
        """Return the keys of the stored blocks without a parent among ``count`` blocks from ``start`` on."""

    @abstractmethod
    def list_deepest(self, keys: Collection[BlockKey], max_cached: int) -> list[BlockKey]: ...

    @abstractmethod
    def list_tenants(self, after: Namespace | None, max_tenants: int) -> list[Namespace]: ...

    @abstractmethod
    def list_unzeroed(self, start: int, max_blocks: int) -> list[BlockId]: ...

    @abstractmethod
    def mark_zeroed(self, blocks: Sequence[BlockId]) -> None: ...

    @abstractmethod
    def list_ranges(self, blocks: Sequence[BlockId]) -> tuple[BlockRange, ...]:
        """Merge the sorted block IDs ``blocks`` into ranges of consecutive blocks that have the same state."""

    @abstractmethod
    def list_prompts(self, known: Container[BlockKey]) -> tuple[tuple[BlockKey, ...], ...]: ...

    # The following methods acquire and release blocks for their users, such as requests.

    @abstractmethod
    def share(self, blocks: Sequence[BlockId], num_held: int, namespace: Namespace, *, counts: bool) -> None:
        """Add one reader's reference to each of the stored ``blocks``, except the first ``num_held``, which it already holds.

        If ``namespace`` is not empty, the blocks count toward its quota from now on.
        """

    def answer_lookup(self, query: LookupQuery, now: float) -> LookupAnswer | None:
        """Do :meth:`BlockPool.answer_lookup`, which only the native core can."""
        return None

    def evict_values(self, message: bytes, commit: CommitDelete) -> bool:
        """Do :meth:`BlockPool.evict_values`, which only the native core can."""
        return False

    @abstractmethod
    def allocate(self, owner: OwnerId, hold: Hold, count: int, num_spare: int) -> list[BlockId]:
        """Allocate ``count`` more blocks to ``owner``, if possible directly after its last block in memory.

        If cached blocks must be evicted, up to ``num_spare`` extra ones are evicted too, which reduces fragmentation.

        Contiguous blocks are preferred, because they transfer as one copy. The eviction policy alone chooses the victims, though,
        because choosing them for contiguity would lower the hit rate.
        """

    @abstractmethod
    def are_empty(self, blocks: Sequence[BlockId]) -> bool:
        """Return whether all of ``blocks`` are empty, which means neither in use nor in the prefix cache."""

    @abstractmethod
    def claim(self, owner: OwnerId, blocks: Sequence[BlockId]) -> None:
        """Allocate exactly these ``blocks`` to ``owner``, for an engine that chooses block IDs itself. They must be empty."""

    @abstractmethod
    def store(
        self,
        blocks: Sequence[BlockId],
        keys: Sequence[BlockKey],
        parents: list[BlockKey | None],
        places: Sequence[int],
        now: float,
    ) -> None:
        """Add allocated blocks to the prefix tree under ``keys``, skipping any key that is already cached.

        For each block, ``parents`` has the key of the preceding block, and ``places`` has the block's index in the allocation
        that it belongs to.
        """

    @abstractmethod
    def add_quarantined(self, blocks: Sequence[BlockId], change: int) -> None:
        """Add ``change`` to each block's quarantine count.

        That is the number of requests that have ended, but keep the block from being reused because a peer may still access it.
        """

    @abstractmethod
    def release(self, hold: Hold, now: float) -> None:
        """Drop ``hold``, the references that one request or transfer has on its blocks.

        The hold must not be quarantined, that is, kept because a peer may still access the blocks. A block that loses its last
        reference stays cached if it has a key, and otherwise becomes empty.
        """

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
        """Remove blocks that are still in use from the prefix cache, so that lookups no longer find them.

        They are freed when their owners release them. ``blocks`` must list children before parents.
        """

    @abstractmethod
    def evict_matching(self, count: int, may_go: Callable[[Block], bool]) -> bool: ...

    @abstractmethod
    def check_invariants(self, holds: dict[OwnerId, Hold]) -> None: ...
