"""Derives a TPOT objective from a model's measured step time, for a router without ``--tpot-objective``. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvferry.router.scheduling.estimates.engines import Profile

# A response may be this many times slower than on an idle instance. That is 50 ms for a step of 15 ms.
_MAX_SLOWDOWN = 3.3
_FAST_QUANTILE = 0.05
_MIN_STREAMS = 20
_MIN_FAST_FRACTION = 0.8
# What the fastest streams have shown is forgotten this slowly, in case the engines have become slower.
_FORGETTING_SECONDS = 3600.0


@dataclass(slots=True)
class DerivedObjective:
    """If all batches are large, the fit cannot tell a step's fixed time from the rest. The fastest streams bound it."""

    _fast_tpot: float = math.inf

    def update(self, profile: Profile, seconds: float) -> float:
        """Return the objective in seconds, ``seconds`` after the previous call."""
        if len(profile.tpots) >= _MIN_STREAMS:
            relaxed = self._fast_tpot * (1 + seconds / _FORGETTING_SECONDS)
            self._fast_tpot = min(relaxed, profile.tpots.get_quantile(_FAST_QUANTILE) or math.inf)
        step_seconds = max(profile.fixed_step_seconds, profile.step.predict(1.0, 1.0, 0.0))
        if self._fast_tpot < math.inf:
            step_seconds = max(_MIN_FAST_FRACTION * self._fast_tpot, min(step_seconds, self._fast_tpot))
        return _MAX_SLOWDOWN * step_seconds
