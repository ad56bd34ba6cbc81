"""Decides for how long to skip an object-store operation that fails. Pure (no I/O)."""

from __future__ import annotations

from random import Random

from kvferry.common.backoff import double_delay

_MIN_SECONDS = 0.5
_MAX_SECONDS = 30.0


class Cooldown:
    """An exponential backoff. Each pause is a random 50 to 100% of its limit, so that a fleet does not retry in step."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._limit_seconds = 0.0
        self._failed_at = self.ends_at = float("-inf")

    @property
    def is_failing(self) -> bool:
        """Whether the last request to the object store failed, even if the backoff after it has ended."""
        return self._limit_seconds > 0

    def record_failure(self, started_at: float, now: float) -> None:
        """Pause requests to the object store after a failed one, for up to twice as long as the previous pause could last.

        The failure of a request that started before the previous failure is ignored, so that one outage does not double the pause
        once per concurrent request.
        """
        if self.is_failing and started_at <= self._failed_at:
            return
        self._limit_seconds = double_delay(self._limit_seconds, _MIN_SECONDS, _MAX_SECONDS)
        self._failed_at = now
        self.ends_at = now + self._limit_seconds * self._random.uniform(0.5, 1.0)

    def record_success(self) -> None:
        self._limit_seconds = 0.0
        self.ends_at = float("-inf")
