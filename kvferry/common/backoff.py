"""Exponential backoff. Pure."""

from __future__ import annotations

# Caps the exponent, which would overflow a float after about a thousand failures. Every delay reaches its limit before this.
_MAX_DOUBLINGS = 64


def double_delay(previous: float, first: float, limit: float) -> float:
    """Return the delay that follows ``previous``, which is 0 before the first failure."""
    return min(max(2 * previous, first), limit)


def compute_delay(num_failures: int, first: float, limit: float) -> float:
    """Return the delay after ``num_failures`` failures in a row, counting from 1."""
    return min(first * 2.0 ** min(num_failures - 1, _MAX_DOUBLINGS), limit)


class Backoff:
    """The pauses before the retries of something that may fail again soon after it has recovered."""

    def __init__(self) -> None:
        self._pause = 0.0
        self._retried_at = 0.0

    def choose_pause(self, now: float, first: float, limit: float) -> float:
        """Return the seconds to wait after a failure at the time ``now``. They start over after ``limit`` without a failure."""
        has_recurred = now - self._retried_at < limit
        self._pause = double_delay(self._pause if has_recurred else 0.0, first, limit)
        self._retried_at = now + self._pause
        return self._pause
