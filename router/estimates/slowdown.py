"""Separates how much slower one instance is from the curve that all instances of its model share. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from kvferry.common.protocol.steps import StepTotals
from kvferry.router.estimates.fits import EXPIRY_SECONDS, FADE_SECONDS, MIN_SECONDS, LinearFit

Timing = tuple[Sequence[float], float, float]
"""The features of some similar steps, the seconds that each took, and their number."""

RESPONSE_WEIGHT = 0.25
"""The steps that a timing of whole responses counts as. It includes the network and the engine's queues."""

# The earlier estimate weighs as much as this many steps, so that a single slow one does not condemn an instance.
_NUM_PRIOR_STEPS = 2
# A smaller difference is noise, and must not decide between equal instances.
_MIN_ERROR = 0.05
_MAX_ERROR = math.log(8)


class Slowdown:
    """The ratio of one instance's times to the shared curve.

    It follows later changes of the curve. At a new batch size, the first instance to report would otherwise keep an error that
    the curve has since learnt from its peers.
    """

    __slots__ = ("_coefficients", "_features", "_fit", "_learnt_at", "_log_ratio", "_predicted")

    def __init__(self) -> None:
        self._log_ratio = 0.0
        self._learnt_at = -math.inf
        self._fit: LinearFit | None = None
        self._coefficients: Sequence[float] = ()
        self._features: Sequence[float] = ()  # Those of its most frequent steps, for which the curve gave ``_predicted``.
        self._predicted = 0.0

    def get(self, now: float) -> float:
        """Return the factor. It fades, because an instance that is avoided for being slow yields no timings."""
        fit = self._fit
        if fit and fit.coefficients is not self._coefficients:
            earlier = self._predicted
            self._follow(fit)
            self._log_ratio += math.log(earlier / self._predicted)
        if abs(self._log_ratio) <= _MIN_ERROR:
            return 1.0
        return math.exp(self._log_ratio * math.exp((self._learnt_at - now) / (2 * FADE_SECONDS)))

    def learn(self, fit: LinearFit, timings: Sequence[Timing], now: float) -> None:
        """Train the shared ``fit`` and this factor with the instance's timings."""
        slowdown = self.get(now)
        for features, seconds, _ in timings:
            fit.add(features, seconds / slowdown)
        total = _NUM_PRIOR_STEPS * math.log(slowdown)
        num_steps = float(_NUM_PRIOR_STEPS)
        for features, seconds, count in timings:
            error = math.log(max(seconds, MIN_SECONDS) / max(fit.predict(*features), MIN_SECONDS))
            total += count * max(-_MAX_ERROR, min(error, _MAX_ERROR))
            num_steps += count
        self._log_ratio = total / num_steps
        self._learnt_at = now
        self._features, _, _ = max(timings, key=itemgetter(2))
        self._follow(fit)

    def _follow(self, fit: LinearFit) -> None:
        self._fit = fit
        self._coefficients = fit.coefficients
        self._predicted = max(fit.predict(*self._features), MIN_SECONDS)


@dataclass(slots=True)
class Speed:
    """How fast one instance is, relative to the curves of its model.

    Attributes:
        reported_steps: Its last report of its steps.
        steps_timed_at: When a report last had new decode steps. ``prefills_timed_at`` is the same for steps with prompts.
    """

    reported_steps: Mapping[int, StepTotals] = field(default_factory=dict)
    steps_timed_at: float = -math.inf
    prefills_timed_at: float = -math.inf
    prefill_slowdown: Slowdown = field(default_factory=Slowdown)
    _step_slowdown: Slowdown = field(default_factory=Slowdown)

    def times_steps(self, now: float) -> bool:
        """Return whether the engine times its own decode steps. Otherwise the router times its responses."""
        return now < self.steps_timed_at + EXPIRY_SECONDS

    def times_prefills(self, now: float) -> bool:
        return now < self.prefills_timed_at + EXPIRY_SECONDS

    def get_slowdown(self, now: float) -> float:
        """Return its prefill time relative to the other instances of the model."""
        return self.prefill_slowdown.get(now)

    def get_step_slowdown(self, now: float) -> float:
        """Return the same for its decode steps."""
        return self._step_slowdown.get(now)

    def learn_steps(self, fit: LinearFit, timings: Sequence[Timing], now: float) -> None:
        self._step_slowdown.learn(fit, timings, now)
