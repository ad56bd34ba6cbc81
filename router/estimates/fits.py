"""Online regression with exponential forgetting. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Sequence
from operator import mul, truediv

FADE_SECONDS = 20.0
"""The time constant with which the router forgets, so that a disturbance leaves no trace after a minute or two."""

EXPIRY_SECONDS = 3 * FADE_SECONDS
"""A timing of this age no longer counts, as of a link that is avoided or an engine that has stopped reporting its steps."""

MIN_SECONDS = 1e-4
"""No step or prefill is shorter. It keeps ratios of times finite."""

MIN_CLEAR_RATIO = 1.5
"""Two estimates differ clearly if one is this many times the other. Acting on less would follow their noise."""

NUM_SETTLING_SAMPLES = 32
"""The requests after which a model's estimates no longer depend on its first few."""

_RETENTION = 0.99  # Per sample, which gives a memory of about 100 samples.
_PRIOR_WEIGHT = 0.003  # The prior counts as this fraction of one sample.
_BATCH_SIZE = 16
_NUM_KEPT = 512


class Ratio:
    """The ratio of two sums over recent samples, which is a moving average if all denominators are 1."""

    __slots__ = ("_denominator", "_numerator", "value")

    def __init__(self, initial: float) -> None:
        self.value = initial
        self._numerator = self._denominator = 0.0

    def add(self, numerator: float, denominator: float = 1.0) -> None:
        if denominator > 0:
            self._numerator = _RETENTION * self._numerator + numerator
            self._denominator = _RETENTION * self._denominator + denominator
            self.value = self._numerator / self._denominator

    def credit(self, numerator: float) -> None:
        """Add to the numerator of an earlier sample."""
        if self._denominator > 0:
            self._numerator += numerator
            self.value = self._numerator / self._denominator

    def fade(self, retention: float) -> None:
        """Keep the value, but let the next sample weigh more."""
        self._numerator *= retention
        self._denominator *= retention

    def retract(self, numerator: float, denominator: float, num_later: int) -> None:
        """Remove a sample after which ``num_later`` others were added."""
        weight = _RETENTION**num_later
        self._numerator = max(0.0, self._numerator - weight * numerator)
        self._denominator = max(0.0, self._denominator - weight * denominator)
        if self._denominator > 0:
            self.value = self._numerator / self._denominator


class Samples:
    """The distribution of the most recent samples."""

    def __init__(self) -> None:
        self._recent: deque[float] = deque()
        self._sorted: list[float] = []

    def __len__(self) -> int:
        return len(self._sorted)

    def add(self, sample: float) -> None:
        self._recent.append(sample)
        insort(self._sorted, sample)
        if len(self._recent) > _NUM_KEPT:
            del self._sorted[bisect_left(self._sorted, self._recent.popleft())]

    def get_quantile(self, fraction: float) -> float:
        """Return the sample that this fraction of them is below. There must be one."""
        return self._sorted[int(fraction * len(self._sorted))]

    def count_above(self, value: float) -> int:
        return len(self._sorted) - bisect_right(self._sorted, value)


class LinearFit:
    """Fits a duration as a non-negative combination of features, the first of which must be positive.

    It minimizes relative errors, so one stalled request has little effect. Only the proportions of the positive ``prior``
    outlast the first sample. They settle what the samples leave open, as when all prompts have the same length.
    """

    def __init__(self, *prior: float) -> None:
        self.coefficients: Sequence[float] = prior
        self.num_samples = 0
        self._prior = prior
        self._moments = [[0.0] * (len(prior) + 1) for _ in prior]  # The normal equations, with their right side last.
        self._pending: list[tuple[float, ...]] = []

    def predict(self, *features: float) -> float:
        seconds: float = sum(map(mul, self.coefficients, features))
        return seconds

    def add(self, features: Sequence[float], seconds: float) -> None:
        self._pending.append((*features, max(seconds, MIN_SECONDS)))
        self.num_samples += 1
        if self.num_samples <= NUM_SETTLING_SAMPLES or len(self._pending) >= _BATCH_SIZE:
            self._update()

    def _update(self) -> None:
        rows = self._pending
        self._pending = []
        # The time that ends each row has no coefficient, so the prediction ignores it.
        scales = [(row[-1] + self.predict(*row)) / 2 for row in rows] if self.num_samples > 1 else [rows[0][-1]]
        columns = [list(map(truediv, column, scales)) for column in zip(*rows, strict=True)]
        kept = _RETENTION ** len(rows)
        units = (*self._prior, 1.0)
        for i, moments in enumerate(self._moments):
            for j, unit in enumerate(units):
                moments[j] = kept * moments[j] + units[i] * unit * sum(map(mul, columns[i], columns[j]))
        # Scale the prior by the factor that best fits the samples.
        scale = sum([row[-1] for row in self._moments]) / sum([sum(row[:-1]) for row in self._moments])
        equations = [[each * scale**2 for each in row[:-1]] + [row[-1] * scale + _PRIOR_WEIGHT] for row in self._moments]
        for i, row in enumerate(equations):
            row[i] += _PRIOR_WEIGHT
        while min(factors := _solve(equations)) < 0:
            worst = factors.index(min(factors))
            equations[worst] = [float(j == worst) for j in range(len(units))]
        self.coefficients = [factor * scale * unit for factor, unit in zip(factors, self._prior, strict=True)]


def _solve(equations: Sequence[Sequence[float]]) -> list[float]:
    """Solve a positive definite system, given as rows that end with the right side. At this size, NumPy's overhead is larger."""
    rows = [list(row) for row in equations]
    for i, pivot in enumerate(rows):
        for row in rows:
            if row is not pivot:
                factor = row[i] / pivot[i]
                for j in range(i + 1, len(row)):
                    row[j] -= factor * pivot[j]
    return [row[-1] / row[i] for i, row in enumerate(rows)]
