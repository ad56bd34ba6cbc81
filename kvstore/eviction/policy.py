"""The interface between a block pool and its eviction policy."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from kvferry.keys import BlockKey
from kvferry.kvstore.native_pool import Table


class Policy(ABC):
    """Decides the eviction order of cached blocks that are not pinned.

    A block must never be evicted before its descendants. Using a block also uses its ancestors, so the pool guarantees that
    ancestors have at least the block's hit count (``uses``) and become evictable after it.

    The queues are in the native core (:meth:`delegate`), so a pool accepts only the policies of :func:`policy_of`.

    Attributes:
        class_shape: For a policy that learns, the number of values of each feature by which it classifies blocks.
    """

    class_shape: tuple[int, ...] = ()
    _table: Table | None = None

    def __len__(self) -> int:
        """Return the number of evictable blocks."""
        return self._table.num_evictable if self._table else 0

    def resize(self, num_blocks: int) -> None:  # noqa: B027 - optional
        """Receive the number of usable blocks, at the pool's start and whenever more of its blocks have got memory."""

    def pass_time(self, now: float) -> None:  # noqa: B027 - optional
        """Receive the current time, which the pool reports before it removes or evicts blocks."""

    def spare_latest(self, num_blocks: int) -> None:  # noqa: B027 - optional
        """Ask the policy to keep each new block until ``num_blocks`` others have been evicted, so that a lower tier can copy it.

        Only a policy that may evict the newest blocks first needs to act on this. After several calls, the largest ``num_blocks``
        applies.
        """

    def count_miss(self, keys: Sequence[BlockKey], num_found: int) -> None:  # noqa: B027 - optional
        """Record a lookup that found only the first ``num_found`` of its keys.

        A policy that learns needs this call, because it would otherwise never see the demand for missed blocks that are not
        stored again.
        """

    def count_value_misses(self, heads: Sequence[BlockKey]) -> None:
        """Do :meth:`count_miss` for the first key of each of several values."""
        for head in heads:
            self.count_miss((head,), 0)

    def expect_values(self) -> None:  # noqa: B027 - optional
        """Tell the policy that a client is storing a value, a byte string that spans several blocks.

        A value is useless once any block is missing, so the policy may then evict such blocks together.
        """

    def find_class(self, key: BlockKey) -> int:
        """Return the reuse class (a group with a similar history of use) of a block that is cached or was evicted recently.

        The class is a flat index into an array of shape ``class_shape``.
        """
        return 0

    def estimate_values(self, classes: NDArray[np.intp], times: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return a positive eviction score for each block, given its reuse class and time of last use.

        The policy would now evict roughly in ascending order of score. The blocks need not be cached, so this can simulate pools
        of other sizes.
        """
        return times + 1

    @abstractmethod
    def delegate(self, table: Table) -> None:
        """Select this policy's eviction order in ``table``, the native core's table of blocks, which must be empty."""
        self._table = table

    def follow_release(self, now: float) -> None:  # noqa: B027 - optional
        """Notify the policy that blocks may have become evictable in the C++ extension's block table.

        The adaptive policy then fetches those blocks from the table and predicts their reuse.
        """

    def prepare_eviction(self, count: int) -> None:  # noqa: B027 - optional
        """An optional hook that lets a policy bring its eviction order up to date before ``count`` blocks are evicted."""
