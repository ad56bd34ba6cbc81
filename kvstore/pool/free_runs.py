"""A free list that allocates blocks in contiguous runs, because each run transfers as one copy."""

from __future__ import annotations

import re
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Collection, Iterator
from itertools import compress
from typing import cast

from kvferry.kvstore.holds import check_invariant
from kvferry.types import BlockId

__all__ = ["FreeRuns"]

_FREE = b"\1"
_USED = b"\0"


class FreeRuns:
    """A best-fit allocator over the block IDs ``range(size)``, all of which start free.

    Run boundaries are found by scanning a byte map (3 µs per 100,000 blocks), and the best fit by bisecting the distinct run
    lengths. There are at most sqrt(2 * size) of those, or 447 for 100,000 blocks.

    The index of runs (ranges of consecutive free blocks) is built by the first :meth:`take`, so a pool whose engine chooses the
    blocks never pays for it.
    """

    def __init__(self, size: int) -> None:
        self._is_free = bytearray(_FREE * size + _USED)  # One byte per block, plus a sentinel that is never free.
        # For each length, the first block of every free run of that length. They are in an OrderedDict, because a plain dict
        # would scan deleted entries to find its first item.
        self._run_starts: dict[int, OrderedDict[int, None]] = {}
        self._lengths: list[int] = []  # The distinct lengths of the free runs, in ascending order.
        self._num_free = size
        self._is_indexed = False

    def __len__(self) -> int:
        """Return the number of free blocks."""
        return self._num_free

    def __iter__(self) -> Iterator[BlockId]:
        """Iterate over the free blocks. O(size)."""
        return map(BlockId, compress(range(len(self._is_free)), self._is_free))

    def has(self, blocks: Collection[BlockId]) -> bool:
        """Return whether all of ``blocks`` are free."""
        try:
            return all(map(self._is_free.__getitem__, blocks)) and min(blocks, default=0) >= 0
        except IndexError:
            return False

    def grow(self, size: int) -> None:
        """Extend the block IDs to ``range(size)``. The new blocks are free."""
        added = range(len(self._is_free) - 1, size)
        self._is_free += _USED * len(added)
        self.add(cast("Collection[BlockId]", added))

    def add(self, blocks: Collection[BlockId]) -> None:
        """Free allocated blocks and merge them with adjacent runs."""
        if not self._is_indexed:
            self._mark(blocks, is_free=True)
            return
        for first, end in _find_runs(blocks):
            before = self._find_run_start(first)
            after = self._is_free.find(_USED, end)
            self._drop(before, first)
            self._drop(end, after)
            self._put(before, after)

    def remove(self, blocks: Collection[BlockId]) -> None:
        """Allocate specific blocks, which must be free."""
        if not self._is_indexed:
            self._mark(blocks, is_free=False)
            return
        for first, end in _find_runs(blocks):
            before = self._find_run_start(first)
            after = self._is_free.find(_USED, end)
            self._drop(before, after)
            self._put(before, first)
            self._put(end, after)

    def take(self, count: int, after: BlockId | None = None) -> list[BlockId]:
        """Allocate ``count`` blocks and return their IDs. The caller must ensure that enough are free.

        Free blocks that directly follow the block ``after`` come first, to keep a request's blocks contiguous. The rest are
        chosen by best fit, and are returned in ascending order.
        """
        if not self._is_indexed:
            self._is_indexed = True
            self._num_free = 0
            for run_match in re.finditer(_FREE + b"+", bytes(self._is_free)):
                self._put(*run_match.span())
        taken: list[BlockId] = []
        if after is not None and self._is_free[after + 1]:
            end = self._is_free.find(_USED, after + 1, after + 1 + count)
            taken += map(BlockId, range(after + 1, end if end > 0 else after + 1 + count))
            self.remove(taken)
        rest: list[BlockId] = []
        while missing := count - len(taken) - len(rest):
            run = cast("list[BlockId]", list(self._find(missing)))
            self.remove(run)
            rest += run
        return taken + sorted(rest)

    def check_invariants(self) -> None:
        """Raise AssertionError if the index of contiguous free ranges disagrees with the per-block free flags. O(pool size)."""
        runs = {(end - first, first) for first, end in _find_runs(list(self))}
        indexed = {(length, first) for length, starts in self._run_starts.items() for first in starts}
        check_invariant(indexed == (runs if self._is_indexed else set()), "the run index must match the byte map")
        check_invariant(self._lengths == sorted(self._run_starts), "the list of lengths must match the run index")
        check_invariant(self._num_free == sum(length for length, _ in runs), "the free block count must match the runs")

    def _mark(self, blocks: Collection[BlockId], *, is_free: bool) -> None:
        flags = self._is_free
        flag = int(is_free)
        for block in blocks:
            flags[block] = flag
        self._num_free += len(blocks) if is_free else -len(blocks)

    def _find(self, count: int) -> range:
        """Return the first ``count`` blocks of the shortest free run that has that many, or else the whole longest run.

        Raises IndexError if no block is free.
        """
        length = self._lengths[min(bisect_left(self._lengths, count), len(self._lengths) - 1)]
        first = next(iter(self._run_starts[length]))
        return range(first, first + min(count, length))

    def _find_run_start(self, block: int) -> int:
        """Return the first block of the free run that ends just before ``block``."""
        return self._is_free.rfind(_USED, 0, block) + 1

    def _put(self, first: int, end: int) -> None:
        length = end - first
        if not length:
            return
        self._num_free += length
        self._is_free[first:end] = _FREE * length
        starts = self._run_starts.get(length)
        if starts is None:
            starts = self._run_starts[length] = OrderedDict()
            insort(self._lengths, length)
        starts[first] = None

    def _drop(self, first: int, end: int) -> None:
        length = end - first
        if not length:
            return
        self._num_free -= length
        self._is_free[first:end] = _USED * length
        starts = self._run_starts[length]
        del starts[first]
        if not starts:
            del self._run_starts[length]
            del self._lengths[bisect_left(self._lengths, length)]


def _find_runs(blocks: Collection[BlockId]) -> Iterator[tuple[int, int]]:
    """Group blocks into contiguous runs and yield each as a half-open range (first, end)."""
    first = end = -1
    for block in sorted(blocks):
        if block != end:
            if first != end:
                yield first, end
            first = block
        end = block + 1
    if first != end:
        yield first, end
