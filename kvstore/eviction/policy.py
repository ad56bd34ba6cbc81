"""The interface between a block pool and its eviction policy."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.native_pool import Table

__all__ = ["Policy"]


class Policy(ABC):
    """Decides the eviction order of cached blocks that are not pinned.

    A block must never be evicted before its descendants. Using a block also uses its ancestors, so the pool guarantees that
    ancestors have at least the block's ``uses`` and are added after it.

    The built-in policies hand their queues to the native core (:meth:`delegate`). For any other, including their subclasses, the
    pool keeps a Python object per block.

    Attributes:
        class_shape: For a policy that learns, the number of values of each feature by which it classifies blocks.
    """

    class_shape: tuple[int, ...] = ()
    _table: Table | None = None

    @abstractmethod
    def add(self, blocks: Iterable[Block], now: float) -> None:
        """Make released blocks evictable. ``blocks`` lists children before parents."""

    @abstractmethod
    def remove(self, blocks: Iterable[Block]) -> None:
        """Stop tracking blocks that were acquired, pinned or explicitly evicted. Call before their ``uses`` change."""

    @abstractmethod
    def evict(self, count: int) -> list[Block]:
        """Remove and return the next ``count`` blocks in eviction order, or all blocks if there are fewer."""

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of evictable blocks."""

    def pass_time(self, now: float) -> None:  # noqa: B027 - optional
        """Receive the current time, which the pool reports before it removes or evicts blocks."""

    def spare_latest(self, num_blocks: int) -> None:  # noqa: B027 - optional
        """Ask that a block stay while ``num_blocks`` others are evicted, so that a lower tier can copy it first.

        Only a policy that may evict the latest blocks first needs to act on this. The largest request counts.
        """

    def count_miss(self, keys: Sequence[BlockKey], num_found: int) -> None:  # noqa: B027 - optional
        """Record a lookup that found only the first ``num_found`` of its keys. The missed blocks may never be stored again."""

    def expect_values(self) -> None:  # noqa: B027 - optional
        """Record that the pool is storing a value: a chain of blocks that is useless unless it is whole."""

    def find_class(self, key: BlockKey) -> int:
        """Return the class of a block that is cached or was evicted recently, as a flat index into ``class_shape``."""
        return 0

    def describe(self, blocks: Sequence[Block]) -> tuple[Sequence[int], Sequence[float]]:
        """Return the class and the release time of each of these evictable blocks, for :meth:`estimate_values`."""
        return [0] * len(blocks), [block.let_go for block in blocks]

    def estimate_values(self, classes: NDArray[np.intp], times: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return positive numbers that order blocks, even evicted ones, about as the policy would now. The lowest goes first."""
        return times + 1

    def expire(self, now: float) -> list[Block]:
        """Remove and return the blocks that have expired, regardless of memory pressure."""
        return []

    def next_expiry(self) -> float | None:
        """Return the next time at which a block expires, or None."""
        return None

    # The following methods are only for the built-in policies, whose queues are in the native core.

    def delegate(self, table: Table) -> None:
        """Let the native core keep the eviction order of an empty block table. The pool then passes no blocks to this object."""
        self._table = table

    def follow_release(self, now: float) -> None:  # noqa: B027 - optional
        """Update the policy's state after the native core may have made blocks evictable."""

    def prepare_eviction(self, count: int) -> None:  # noqa: B027 - optional
        """Update the policy's state before ``count`` blocks are evicted."""
