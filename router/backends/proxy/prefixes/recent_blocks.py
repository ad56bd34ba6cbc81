"""Remembers the blocks that a polled mirror of a cache may not have yet. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

# This covers a poll, and a prefill that started a little after its request was routed.
_RECENT_SECONDS = 5.0


class RecentBlocks:
    """The blocks of the prompts that were looked up in the last ``_RECENT_SECONDS``, and some that are up to twice as old."""

    def __init__(self) -> None:
        self._new, self._old = set[int](), set[int]()
        self._period = -math.inf

    def add(self, blocks: Sequence[int], now: float) -> None:
        self._expire(now)
        num_known = bisect_left(blocks, True, key=lambda each: each not in self._new)
        self._new.update(blocks[num_known:])

    def count_leading(self, blocks: Sequence[int], now: float) -> int:
        self._expire(now)
        return bisect_left(blocks, True, key=lambda each: each not in self._new and each not in self._old)

    def _expire(self, now: float) -> None:
        if (period := now // _RECENT_SECONDS) != self._period:
            self._new, self._old, self._period = set(), self._new if period == self._period + 1 else set(), period
