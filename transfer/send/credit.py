"""Limit the total bytes in flight to all peers (invariant I9). At the limit, links wait instead of buffering.

A link with nothing in flight is always admitted. Otherwise stalled peers could hold all credit and starve healthy ones. A fast
link sends larger frames (:mod:`kvferry.transfer.send.frame_size`). Its bytes are divided by that size factor before they count
toward the limit, so a full frame takes the same credit on every link.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

__all__ = ["Credit"]


class Credit:
    """Thread-safe credit window that allows ``most`` bytes in flight, plus up to one batch per link."""

    def __init__(self, most: int) -> None:
        self._max_bytes = most
        self._lock = threading.Lock()
        self._used = 0
        self._waiting: dict[Callable[[], None], None] = {}

    @property
    def used(self) -> int:
        return self._used

    def take(self, nbytes: int, room: Callable[[], None], *, first: bool = False) -> bool:
        """Try to acquire ``nbytes`` of credit and return whether it succeeded.

        Args:
            nbytes: Size of the batch to send.
            room: After a failed attempt, called once when credit may be available again.
            first: Whether the link has nothing in flight, in which case the limit is ignored.
        """
        with self._lock:
            if self._used >= self._max_bytes and not first:
                self._waiting[room] = None
                return False
            self._used += nbytes
            return True

    def give(self, nbytes: int) -> None:
        """Release ``nbytes`` of credit, and notify waiters if usage drops below the limit."""
        with self._lock:
            self._used -= nbytes
            waiting = list(self._waiting) if self._used < self._max_bytes else []
            if waiting:
                self._waiting.clear()
        for notify in waiting:
            notify()
