"""Remembers which sidecars have just copied which values, because the directory lists a new copy only later. Pure (no I/O)."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from kvferry.keys import BlockKey
from kvferry.types import Incarnation

LOAN_SECONDS = 15.0
"""A loan is remembered for at least this long. By then, the borrower has reported its copy, or is known to be behind."""

_MAX_HEADS = 1 << 17  # For each period of LOAN_SECONDS.


@dataclass(slots=True)
class _Period:
    """The loans that have ended in one period. A borrower whose loans did not fit is ``unbounded``, and may have any value."""

    ends_at: float = -math.inf
    num_heads: int = 0
    heads: dict[Incarnation, set[BlockKey]] = field(default_factory=dict)
    unbounded: set[Incarnation] = field(default_factory=set)


class Loans:
    """The values that a sidecar is sending or has recently sent to others. A *borrower* is the process that receives one.

    Attributes:
        last_ended_at: When the latest transfer ended, on the clock ``now``.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.last_ended_at = -math.inf
        self._now = now
        self._running: dict[object, tuple[Incarnation, set[BlockKey]]] = {}
        self._current = _Period()
        self._previous = _Period()

    @contextmanager
    def lend(self, borrower: Incarnation, heads: Collection[BlockKey]) -> Iterator[None]:
        """Record a transfer that runs within the context. One that fails counts too, because its bytes may have arrived."""
        transfer = object()
        self._running[transfer] = borrower, set(heads)
        try:
            yield
        finally:
            self._remember(*self._running.pop(transfer))

    def find_borrowers(self, heads: Collection[BlockKey]) -> set[Incarnation]:
        """Return the sidecars that may have recently received any of the values ``heads``."""
        loans = list(self._running.values())
        borrowers: set[Incarnation] = set()
        for period in (self._current, self._previous):
            if self._now() < period.ends_at + LOAN_SECONDS:
                loans += period.heads.items()
                borrowers |= period.unbounded
        borrowers.update(borrower for borrower, lent in loans if not lent.isdisjoint(heads))
        return borrowers

    def _remember(self, borrower: Incarnation, heads: set[BlockKey]) -> None:
        now = self._now()
        self.last_ended_at = now
        if now >= self._current.ends_at:
            self._previous = self._current
            self._current = _Period(now + LOAN_SECONDS)
        period = self._current
        if period.num_heads + len(heads) > _MAX_HEADS:
            period.unbounded.add(borrower)
            return
        lent = period.heads.setdefault(borrower, set())
        period.num_heads += len(heads - lent)
        lent |= heads
