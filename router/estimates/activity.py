"""How busy an instance's prefill queue has recently been. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvferry.router.estimates.fits import FADE_SECONDS


@dataclass(slots=True)
class Activity:
    """Fading sums of the time for which the queue had work, and of the time that requests waited in it."""

    _busy_seconds: float = 0.0
    _waited_seconds: float = 0.0
    _updated_at: float = -math.inf
    _busy_until: float = -math.inf

    def get_busy_seconds(self, now: float) -> float:
        seconds = self._busy_seconds * _fade(self._updated_at, now)
        if self._busy_until > self._updated_at:
            seconds += FADE_SECONDS * (_fade(self._busy_until, now) - _fade(self._updated_at, now))
        return seconds

    def get_busy_fraction(self, now: float) -> float:
        return self.get_busy_seconds(now) / FADE_SECONDS

    def get_waited_seconds(self, now: float) -> float:
        return self._waited_seconds * _fade(self._updated_at, now)

    def add_prefill(self, queue_seconds: float, now: float) -> None:
        """Record a prefill that is predicted to wait for ``queue_seconds``."""
        self.update(math.inf, now)
        self._waited_seconds += queue_seconds

    def update(self, busy_until: float, now: float) -> None:
        """Record that the queue has work until ``busy_until`` or the next update."""
        self._busy_seconds = self.get_busy_seconds(now)
        self._waited_seconds = self.get_waited_seconds(now)
        self._updated_at = now
        self._busy_until = busy_until


def _fade(moment: float, now: float) -> float:
    return math.exp((moment - now) / FADE_SECONDS) if moment < now else 1.0
