"""A priority queue of deadlines, optimized for deadlines that are extended far more often than they expire.

Extending a deadline is one dictionary write. Its heap entry keeps the old time and is reinserted when it reaches the top. No
entry is later than its real deadline, so an extended key never hides an expired one, and extensions do not grow the heap.
"""

from __future__ import annotations

import heapq
from typing import Generic, TypeVar

K = TypeVar("K")

_SPARE_ITEMS = 64


class Deadlines(Generic[K]):
    """Tracks at most one deadline per key, in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._deadlines: dict[K, float] = {}
        self._items: list[tuple[float, int, K]] = []
        # Maps each key to the sequence number of its current heap entry. Heap entries with any other number are stale.
        self._numbers: dict[K, int] = {}
        self._last_number = 0

    def __len__(self) -> int:
        return len(self._deadlines)

    def get(self, key: K) -> float | None:
        """Return the key's deadline, or None."""
        return self._deadlines.get(key)

    def set(self, key: K, deadline: float) -> None:
        """Set or change the key's deadline."""
        before = self._deadlines.get(key)
        self._deadlines[key] = deadline
        if before is None or deadline < before:
            self._last_number += 1
            self._numbers[key] = self._last_number
            heapq.heappush(self._items, (deadline, self._last_number, key))
            self._drop_old_items()

    def drop(self, key: K) -> None:
        """Remove the key's deadline, if it has one."""
        if self._deadlines.pop(key, None) is not None:
            del self._numbers[key]
            self._drop_old_items()

    def first(self) -> tuple[K, float] | None:
        """Return (key, deadline) for the earliest deadline, or None if the queue is empty."""
        while self._items:
            time, number, key = self._items[0]
            if self._numbers.get(key) != number:
                heapq.heappop(self._items)
            elif self._deadlines[key] != time:
                heapq.heapreplace(self._items, (self._deadlines[key], number, key))
            else:
                return key, time
        return None

    def check_invariants(self) -> None:
        """Raise AssertionError if a deadline could be missed or stale heap entries accumulate."""
        watched = {key: time for time, number, key in self._items if self._numbers.get(key) == number}
        if watched.keys() != self._deadlines.keys() or any(time > self._deadlines[key] for key, time in watched.items()):
            raise AssertionError("each deadline must have a heap entry that is not later than it")
        if len(self._items) > 2 * len(self._deadlines) + _SPARE_ITEMS:
            raise AssertionError("the heap has too many stale entries")

    def _drop_old_items(self) -> None:
        if len(self._items) > 2 * len(self._deadlines) + _SPARE_ITEMS:
            self._items = [item for item in self._items if self._numbers.get(item[2]) == item[1]]
            heapq.heapify(self._items)
