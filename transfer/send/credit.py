"""Limit the total bytes in flight to all peers with a shared budget (credit). At the limit, links wait instead of buffering.

A link with nothing in flight may always send. Otherwise stalled peers could hold all credit and starve healthy ones. A fast link
sends writes of N times the base size (:mod:`kvferry.transfer.send.frame_size`). Its bytes are divided by N before they count
toward the limit, so a full-size write takes the same credit on every link.

The limit is part of invariant I9 in ``docs/design/architecture.md``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable


class Credit:
    """A thread-safe budget of ``most`` bytes in flight that all outgoing links share. Each may exceed it by one write."""

    def __init__(self, most: int) -> None:
        self._max_bytes = most
        self._lock = threading.Lock()
        self._used = 0
        self._waiting: dict[Callable[[], None], None] = {}

    @property
    def used(self) -> int:
        return self._used

    def take(self, nbytes: int, room: Callable[[], None], *, first: bool = False) -> bool:
        """Try to reserve ``nbytes`` of the budget for bytes in flight that all links share. Return whether it succeeded.

        Args:
            nbytes: Size of the batch to send.
            room: After a failed attempt, called once when the budget may have room again.
            first: Whether the calling link has nothing in flight. It may then exceed the budget, so that stalled peers cannot
                starve it.
        """
        with self._lock:
            if self._used >= self._max_bytes and not first:
                self._waiting[room] = None
                return False
            self._used += nbytes
            return True

    def give(self, nbytes: int) -> None:
        """Return ``nbytes`` to the budget of bytes in flight, and notify the waiting links if usage is now below the limit."""
        with self._lock:
            self._used -= nbytes
            waiting = list(self._waiting) if self._used < self._max_bytes else []
            if waiting:
                self._waiting.clear()
        for notify in waiting:
            notify()
