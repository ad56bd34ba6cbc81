"""Separates how much slower one instance is from the curve that all instances of its model share. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence

from kvferry.router.estimates.fits import FADE_SECONDS, LinearFit

Timing = tuple[Sequence[float], float, float]
"""The features of some similar steps, the seconds that each took, and their number."""

RESPONSE_WEIGHT = 0.25
"""The steps that a timing of whole responses counts as. It includes the network and the engine's queues."""

# The earlier estimate weighs as much as this many steps, so that a single slow one does not condemn an instance.
_NUM_PRIOR_STEPS = 2
# A smaller difference is noise, and must not decide between equal instances.
_MIN_ERROR = 0.05
_MAX_ERROR = math.log(8)
# The curve learns the rest of each slowdown. An error of its own, as at a new batch size, would otherwise stay the instance's.
_EXPLAINED = 0.75


def fade_slowdown(log_slowdown: float, age_seconds: float) -> float:
    """Return a slowdown as a factor. It fades, because an instance that is avoided for being slow yields no timings."""
    return math.exp(log_slowdown * math.exp(-age_seconds / (2 * FADE_SECONDS))) if log_slowdown else 1.0


def learn_slowdown(fit: LinearFit, timings: Sequence[Timing], slowdown: float) -> float:
    """Train the shared ``fit`` with one instance's timings, and return the logarithm of that instance's new slowdown."""
    for features, seconds, _ in timings:
        fit.add(features, seconds / slowdown**_EXPLAINED)
    total = _NUM_PRIOR_STEPS * math.log(slowdown)
    num_steps = float(_NUM_PRIOR_STEPS)
    for features, seconds, count in timings:
        error = math.log(max(seconds, 1e-6) / max(fit.predict(*features), 1e-6))
        total += count * max(-_MAX_ERROR, min(error, _MAX_ERROR))
        num_steps += count
    mean = total / num_steps
    return mean if abs(mean) > _MIN_ERROR else 0.0
