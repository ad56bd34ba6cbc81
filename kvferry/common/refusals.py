"""Counts rejected peer messages by port and reason. The keys are enums, so a peer cannot grow the table."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable

from kvferry.errors import Reason
from kvferry.node import Port, Refusal, RefusalCount

Refused = Callable[[Reason | Refusal], None]
"""A callback that records why a message was rejected. It may be called from any thread."""


class Refusals:
    """Thread-safe rejection counters, keyed by port and by an error's :class:`Reason` or a :class:`Refusal`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[tuple[Port, str]] = Counter()

    def add(self, port: Port, reason: Reason | Refusal, count: int = 1) -> None:
        with self._lock:
            self._counts[port, reason.value] += count

    def at(self, port: Port) -> Refused:
        """Return a callback that counts rejections on ``port``."""
        return lambda reason: self.add(port, reason)

    def counts(self) -> tuple[RefusalCount, ...]:
        """Return the non-zero counters in a stable order."""
        with self._lock:
            counts = dict(self._counts)
        return tuple(RefusalCount(port, reason, counts[port, reason]) for port, reason in sorted(counts, key=str))
