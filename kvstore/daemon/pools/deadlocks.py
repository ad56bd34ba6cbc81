"""Breaks allocation deadlocks between nodes that both prefill and decode.

A node can hold a grant for a prefill that waits for blocks on another node, which in turn holds a grant for a prefill waiting
here. One grant is then revoked and its request retried. All nodes preempt the request with the greater ID, so every cycle loses a
member but never all of them (wound-wait; Rosenkrantz, Stearns and Lewis, 1978). IDs do not reflect the order of an engine's own
queue, so after a longer wait any grant may be revoked.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.handoff import Grant
from kvferry.types import OwnerId, request_of

__all__ = ["DEADLOCK_SECONDS", "DeadlockDetector"]

DEADLOCK_SECONDS = 2.0
"""Minimum wait before a deadlock is assumed. Shorter waits are usually ordinary queueing."""
_LONG_SECONDS = 3 * DEADLOCK_SECONDS
_ABANDONED_SECONDS = 1.0


class DeadlockDetector:
    """Tracks how long each owner's allocations have been failing."""

    def __init__(self) -> None:
        self._failures: dict[OwnerId, tuple[float, float]] = {}
        """The times of each owner's first and latest failure."""

    def refused(self, owner: OwnerId, blocks: int, waiting: Sequence[Grant], usable: int, now: float) -> Grant | None:
        """Record a failed allocation of ``blocks`` blocks, and return the grant to revoke, if any.

        ``waiting`` are the grants that have received no write, and ``usable`` is the pool's usable capacity.
        """
        self._failures = {other: times for other, times in self._failures.items() if now - times[1] <= _ABANDONED_SECONDS}
        since, _ = self._failures.get(owner, (now, now))
        self._failures[owner] = since, now
        if now - since < DEADLOCK_SECONDS or blocks + sum(len(grant.blocks) for grant in waiting) <= usable:
            return None
        if now - since < _LONG_SECONDS:
            waiting = [grant for grant in waiting if grant.request >= request_of(owner)]
        return max(waiting, key=lambda grant: len(grant.blocks), default=None)

    def served(self, owner: OwnerId) -> None:
        """Record a successful allocation."""
        self._failures.pop(owner, None)
