"""Injectable clocks. I/O code holds a clock and passes ``now`` to pure code, which never reads the time itself."""

from __future__ import annotations

import time
from typing import Protocol

__all__ = ["Clock", "ManualClock", "SystemClock"]


class Clock(Protocol):
    """A monotonic clock in seconds. Its origin is arbitrary, so readings from different hosts cannot be compared."""

    def now(self) -> float: ...


class SystemClock:
    """The machine's monotonic clock."""

    def __init__(self) -> None:
        self.now = time.monotonic  # type: ignore[method-assign]  # A router reads it 40 times per request.

    def now(self) -> float:
        return time.monotonic()


class ManualClock:
    """A clock for tests and simulation that moves only when :meth:`advance` is called."""

    def __init__(self, start: float = 0.0) -> None:
        self._now = start

    def now(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError(f"cannot move a clock backwards: {seconds} s")
        self._now += seconds
