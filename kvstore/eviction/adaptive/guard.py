"""Compares the adaptive policy's cache hits with those that LRU would have had, and says when to fall back to LRU.

The learned reuse model can be wrong for a long time, if traffic changes or depends on something that the model does not observe.
LRU would hit a block if fewer distinct blocks have been used since than the pool can cache. To estimate that number cheaply,
blocks are counted per *epoch*, a group of consecutive *visits* (uses of a prefix). Pure (no I/O).
"""

from __future__ import annotations

from bisect import bisect

_EPOCHS_PER_POOL = 64
# The *debt* is how many more block hits LRU would have had than the adaptive policy, divided by the pool size. Eviction falls
# back to LRU while it exceeds _MAX_DEBT. It never drops below -_MAX_CREDIT, so past gains cannot delay that for long.
_MAX_DEBT = 0.5
_MAX_CREDIT = 1.0
# Eviction falls back to LRU while the adaptive policy is far behind a simulated LRU cache in hits. During the fallback both get
# the same hits, so the adaptive policy would never catch up and be retried. Its deficit is therefore reduced by _FORGIVEN_PER_HIT
# for each LRU hit, and by _FORGIVEN_PER_BLOCK for each block that a request releases.
_FORGIVEN_PER_HIT = 0.02
_FORGIVEN_PER_BLOCK = 0.005
# Evicting by predicted reuse is safe only if clients store a block again after missing it. Otherwise one wrong eviction loses all
# later hits on that block. So the pool starts in LRU order, until it sees an evicted block stored again. It falls back to LRU if
# clients store clearly fewer than half of the missed blocks again: that is, while (missed - 2 * stored again) exceeds this
# fraction of the pool's size.
_MAX_UNREPLACED = 0.25


class LruGuard:
    """Decides when the adaptive eviction policy should fall back to LRU, by estimating the hits that LRU would get.

    ``num_blocks`` is the size of the pool. Each access by a request to a range of blocks has a sequence number, which the methods
    take as ``visit``.

    Attributes:
        num_cached: The current number of evictable blocks in the pool, which is the capacity of the simulated LRU cache.
    """

    def __init__(self, num_blocks: int) -> None:
        self.num_cached = num_blocks
        self.resize(num_blocks)
        # To approximate the LRU order cheaply, accesses are grouped into consecutive periods (epochs). This list has the sequence
        # number of the first access in each.
        self._starts = [0]
        # The simulated LRU order is divided into periods (epochs). This counts the blocks that were last used in each.
        self._counts = [0]
        self._end = 1
        self._debt = 0.0
        self._num_unreplaced = 0
        self._has_replaced = False

    @property
    def is_behind(self) -> bool:
        return self._debt > _MAX_DEBT * self._size

    @property
    def are_evictions_final(self) -> bool:
        return not self._has_replaced or self._num_unreplaced > _MAX_UNREPLACED * self._size

    def resize(self, num_blocks: int) -> None:
        self._size = num_blocks
        self._epoch_blocks = max(1, num_blocks // _EPOCHS_PER_POOL)

    def count_missed(self, num_blocks: int) -> None:
        """Record that a lookup has missed ``num_blocks`` blocks because they had been evicted.

        If clients seldom store such blocks again, a wrong eviction loses all later hits on a block instead of just one. Evicting
        by predicted reuse is then too risky, so the pool falls back to LRU.
        """
        self._num_unreplaced = min(self._num_unreplaced + num_blocks, self._size)

    def count_replaced(self, num_blocks: int) -> None:
        """Record that clients have stored ``num_blocks`` evicted blocks again.

        If clients store missed blocks again, a wrong eviction costs only one miss. If they do not, it loses all later hits on the
        block, so the pool falls back from adaptive eviction to LRU.
        """
        self._has_replaced = True
        self._num_unreplaced = max(self._num_unreplaced - 2 * num_blocks, -self._size)

    def count_visits(self) -> int:
        """Return the age of the simulated LRU cache's oldest block, as the number of prefix accesses since its last use."""
        return self._end - self._starts[0]

    def add_visit(self, visit: int, num_blocks: int) -> None:
        if self._counts[-1] >= self._epoch_blocks:
            self._begin_epoch(visit)
        self._counts[-1] += num_blocks
        self._end = visit + 1
        self._debt -= _FORGIVEN_PER_BLOCK * num_blocks

    def supersede(self, visit: int, num_blocks: int) -> None:
        """Remove reused blocks from their old position in the simulated LRU cache, the eviction policy's baseline.

        Cache accesses are numbered in order, and ``visit`` is the number of the blocks' previous access.
        """
        if (epoch := bisect(self._starts, visit) - 1) >= 0:
            self._counts[epoch] = max(0, self._counts[epoch] - num_blocks)

    def count_reuse(self, visit: int, num_blocks: int, *, is_hit: bool) -> None:
        """Update how far the policy's hits lag behind LRU's, when a request wants ``num_blocks`` blocks again.

        ``visit`` is the sequence number of their previous use, and ``is_hit`` says whether the real pool still had them.
        """
        num_lru_hits = min(num_blocks, max(0, self.num_cached - self._count_later(visit)))
        self._debt = max(self._debt, -_MAX_CREDIT * self._size)
        self._debt += (1 - _FORGIVEN_PER_HIT) * num_lru_hits - is_hit * num_blocks

    def _count_later(self, visit: int) -> float:
        """Estimate the LRU stack distance of cache access number ``visit``: how many distinct blocks were used since."""
        later = bisect(self._starts, visit)
        if not later:
            return self._size
        end = self._starts[later] if later < len(self._starts) else self._end
        fraction = (end - visit - 1) / (end - self._starts[later - 1])
        return sum(self._counts[later:]) + fraction * self._counts[later - 1]

    def _begin_epoch(self, visit: int) -> None:
        starts = self._starts
        counts = self._counts
        while len(counts) > 1 and (not counts[0] or sum(counts) - counts[0] >= self._size):
            del starts[0]
            del counts[0]
        # Blocks are counted by the period (epoch) of their last use. Reuse moves them to the newest epoch and leaves many old
        # ones nearly empty, so merge small neighbors to keep the list short.
        if len(counts) > 4 * _EPOCHS_PER_POOL:
            for epoch in reversed(range(1, len(counts))):
                if counts[epoch - 1] + counts[epoch] <= self._epoch_blocks:
                    num_merged = counts.pop(epoch)
                    counts[epoch - 1] += num_merged
                    del starts[epoch]
        starts.append(visit)
        counts.append(0)
