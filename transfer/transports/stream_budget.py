"""Bounds the extra TCP streams of a process, which are those that its links open beyond their initial ones."""

from __future__ import annotations

import threading
from collections.abc import Hashable

from kvferry.common import open_files

_MAX_OPEN = 1024
_SHARE_OF_FILES = 1 / 8
# Busy links divide this many streams, which fill the NICs of an eight-GPU host. Many links need no extra streams for that.
_MAX_BUSY = 256


class StreamBudget:
    """Thread-safe. Each link must end with :meth:`release`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[Hashable, int] = {}
        self._num_held = 0
        self._busy: set[Hashable] = set()

    @property
    def fair_share(self) -> int:
        """The number of streams that one busy link may use."""
        return _MAX_BUSY // max(1, len(self._busy))

    def mark(self, link: Hashable, *, is_busy: bool) -> None:
        if is_busy:
            self._busy.add(link)
        else:
            self._busy.discard(link)

    def hold(self, link: Hashable, num_wanted: int) -> int:
        """Change the number of extra streams that ``link`` may have open, and return how many of ``num_wanted`` it gets."""
        max_open = min(_MAX_OPEN, int(open_files.count_usable() * _SHARE_OF_FILES))
        with self._lock:
            self._num_held -= self._held.pop(link, 0)
            num_granted = max(0, min(num_wanted, max_open - self._num_held))
            if num_granted:
                self._held[link] = num_granted
            self._num_held += num_granted
        return num_granted

    def release(self, link: Hashable) -> None:
        self.hold(link, 0)
        self.mark(link, is_busy=False)


BUDGET = StreamBudget()
