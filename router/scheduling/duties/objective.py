"""Estimates the step time of an idle instance, and derives a TPOT objective for a router without ``--tpot-objective``. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from kvferry.router.scheduling.estimates.engines import Profile

# A response may be this many times slower than on an idle instance. That is 50 ms for a step of 15 ms.
_MAX_SLOWDOWN = 3.5
_FAST_QUANTILE = 0.05
_MIN_STREAMS = 20
_MIN_FAST_FRACTION = 0.8
# While the fit says that the engines have become slower, what the fastest streams have shown is forgotten at this pace.
_FORGETTING_SECONDS = 3600.0


class StepTimes(NamedTuple):
    """The seconds of a step on an idle instance, and the most that a response's mean step should take."""

    idle: float
    objective: float


@dataclass(slots=True)
class StepEstimate:
    """If all batches are large, the fit cannot tell a step's fixed time from the rest.

    The estimate is therefore taken when the streams are at their fastest, and is kept through any load that follows.
    """

    _fast_tpot: float = math.inf
    _idle_seconds: float = 0.0

    def update(self, profile: Profile, objective: float, seconds: float) -> StepTimes:
        """Return the times, ``seconds`` after the previous call. ``objective`` is the operator's, or 0."""
        fitted = max(profile.fixed_step_seconds, profile.step.predict(1.0, 1.0, 0.0))
        fast_tpot = profile.tpots.get_quantile(_FAST_QUANTILE) if len(profile.tpots) >= _MIN_STREAMS else 0.0
        if not fast_tpot:
            self._idle_seconds = fitted
        elif fast_tpot <= self._fast_tpot:
            self._fast_tpot = fast_tpot
            self._idle_seconds = max(_MIN_FAST_FRACTION * fast_tpot, min(fitted, fast_tpot))
        elif fitted > max(self._fast_tpot, _MIN_FAST_FRACTION * fast_tpot):
            growth = min(1 + seconds / _FORGETTING_SECONDS, fast_tpot / self._fast_tpot)
            self._fast_tpot *= growth
            self._idle_seconds *= growth
        return StepTimes(self._idle_seconds, objective or _MAX_SLOWDOWN * self._idle_seconds)
