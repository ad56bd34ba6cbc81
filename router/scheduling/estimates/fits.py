"""Online regression with exponential forgetting. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Sequence
from operator import mul

import numpy as np

__all__ = ["LinearFit", "Ratio", "Samples"]

_RETENTION = 0.995  # Per sample, which gives a memory of about 200 samples.
_PRIOR_WEIGHT = 0.003  # In samples.
_NUM_EAGER_SAMPLES, _BATCH_SIZE = 32, 16
_MIN_SECONDS = 1e-4
_NUM_KEPT = 512


class Ratio:
    """The ratio of two sums over recent samples, which is a moving average if all denominators are 1."""

    __slots__ = ("_denominator", "_numerator", "value")

    def __init__(self, initial: float) -> None:
        self.value = initial
        self._numerator = self._denominator = 0.0

    def add(self, numerator: float, denominator: float = 1.0) -> None:
        if denominator > 0:
            self._numerator = 0.98 * self._numerator + numerator
            self._denominator = 0.98 * self._denominator + denominator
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
        self._prior = np.array(prior)
        self._moments = np.zeros((len(prior) + 1, len(prior) + 1))
        self._pending: list[list[float]] = []

    def predict(self, *features: float) -> float:
        seconds: float = sum(map(mul, self.coefficients, features))
        return seconds

    def add(self, features: Sequence[float], seconds: float) -> None:
        seconds = max(seconds, _MIN_SECONDS)
        scale = (seconds + self.predict(*features)) / 2 if self.num_samples else seconds
        self._pending.append([each / scale for each in (*features, seconds)])
        self.num_samples += 1
        if self.num_samples <= _NUM_EAGER_SAMPLES or len(self._pending) >= _BATCH_SIZE:
            self._solve()

    def _solve(self) -> None:
        rows, self._pending = np.array(self._pending), []
        rows[:, :-1] *= self._prior
        self._moments = _RETENTION ** len(rows) * self._moments + rows.T @ rows
        gram, target = self._moments[:-1, :-1], self._moments[:-1, -1]
        scale = target.sum() / gram.sum()  # The best multiple of the prior.
        gram, target = gram * scale**2 + _PRIOR_WEIGHT * np.eye(len(gram)), target * scale + _PRIOR_WEIGHT
        while (factors := np.linalg.solve(gram, target)).min() < 0:
            worst = factors.argmin()
            gram[worst] = gram[:, worst] = target[worst] = 0
            gram[worst, worst] = 1
        self.coefficients = (factors * scale * self._prior).tolist()
