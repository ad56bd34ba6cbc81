"""Remembers the blocks that the mirror of a cache may not have yet. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence

# This covers the delay of a report, and a prefill that started a little after its request was routed.
_RECENT_SECONDS = 5.0
# Only prefixes with these numbers of blocks are remembered. That underestimates a long one by up to 3%.
_LENGTHS = sorted({round(1.03**exponent) for exponent in range(500)})


class RecentBlocks:
    """The blocks of the prompts that were looked up in the last ``_RECENT_SECONDS``, and some that are up to twice as old."""

    def __init__(self) -> None:
        self._new = set[int]()
        self._old = set[int]()
        self._period = -math.inf

    def add(self, blocks: Sequence[int], now: float) -> None:
        self._expire(now)
        self._new.update([blocks[length - 1] for length in _list_lengths(blocks)])

    def count_leading(self, blocks: Sequence[int], now: float) -> int:
        self._expire(now)
        lengths = _list_lengths(blocks)
        num_known = bisect_left(lengths, True, key=lambda length: not self._has(blocks[length - 1]))
        return lengths[num_known - 1] if num_known else 0

    def _has(self, block: int) -> bool:
        return block in self._new or block in self._old

    def _expire(self, now: float) -> None:
        if (period := now // _RECENT_SECONDS) != self._period:
            self._old = self._new if period == self._period + 1 else set()
            self._new = set()
            self._period = period


def _list_lengths(blocks: Sequence[int]) -> list[int]:
    return _LENGTHS[: bisect_right(_LENGTHS, len(blocks))]
