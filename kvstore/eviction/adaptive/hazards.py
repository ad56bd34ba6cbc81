"""Estimates from recent releases and reuses how many hits per second a cached block is worth, by its class and age. Pure.

This is survival analysis. A release that has not been reused yet counts as censored at its current age, so a workload with long
pauses is not mistaken for one without reuse. Each release has the weight 1, of which a partial reuse takes its fraction.
"""

from __future__ import annotations

import math
from bisect import bisect

import numpy as np
from numpy.typing import NDArray

__all__ = ["ReuseModel"]

Floats = NDArray[np.float64]
Ints = NDArray[np.intp]

# Two age bins per doubling, from 1/16 s to 18 hours.
_EDGES = np.concatenate(([0.0], 2.0 ** np.arange(-4, 16.5, 0.5)))
_INNER_EDGES = _EDGES[1:-1]
_INNER_EDGE_LIST = _INNER_EDGES.tolist()
_NUM_BINS = len(_EDGES) - 1
_MIN_REFIT_INTERVAL, _MAX_REFIT_INTERVAL = 16, 1024  # in releases
# Without data, every bin has this chance of reuse. Older bins are wider, so the policy starts as LRU.
_PRIOR_HAZARD = 0.05
# A class needs about this many reuses to outweigh its parent class, overall and in a single bin.
_PRIOR_REUSES, _PRIOR_BIN_REUSES = 2.0, 4.0
# So do this many releases, if the parent class is hardly ever reused in that bin.
_MAX_PRIOR_RELEASES = 256


class ReuseModel:
    """A class is a flat index into an array of ``shape``. Its parent class has the same features, except for the last.

    The model is fitted to the latest ``window`` releases, and so follows a workload that changes.
    """

    def __init__(self, shape: tuple[int, ...], window: int = 1 << 15) -> None:
        self._window = window
        self._shape = shape
        self._num_releases = self._num_reuses = self._next_fit = 0
        # Two rings, indexed by the number of a release and of a reuse.
        self._classes = np.zeros(self._window, np.intp)
        self._times = np.zeros(self._window)
        self._unused = np.zeros(self._window)
        self._reused = np.zeros(2 * self._window, np.intp)
        self._bins = np.zeros(2 * self._window, np.intp)
        self._fractions = np.zeros(2 * self._window)
        # Most classes never occur, and are left out of the fit.
        self._seen: set[int] = set()
        self._values = np.zeros((math.prod(shape), _NUM_BINS))

    def add_release(self, class_: int, now: float) -> int:
        """Record that blocks of a class were released, and return the number of that release."""
        number, slot = self._num_releases, self._num_releases % self._window
        self._classes[slot], self._times[slot], self._unused[slot] = class_, now, 1.0
        self._num_releases += 1
        if class_ not in self._seen:
            self._seen.add(class_)
            self._next_fit = 0
        return number

    def add_reuse(self, release: int, fraction: float, age: float | None) -> None:
        """Record that a fraction of a release's blocks was used again. With ``age`` None, only stop waiting for that."""
        if release < self._num_releases - self._window:
            return
        self._unused[release % self._window] -= fraction
        if age is not None:
            slot = self._num_reuses % len(self._reused)
            self._reused[slot], self._bins[slot], self._fractions[slot] = release, bisect(_INNER_EDGE_LIST, age), fraction
            self._num_reuses += 1

    def estimate_values(self, classes: Ints, times: Floats, now: float) -> Floats:
        """Return the expected hits per second of keeping a block of each class that was released at each time."""
        if self._seen and self._num_releases >= self._next_fit:
            self._next_fit = self._num_releases + min(max(self._num_releases // 16, _MIN_REFIT_INTERVAL), _MAX_REFIT_INTERVAL)
            seen = np.array(sorted(self._seen), np.intp)
            self._values[seen] = _compute_values(self._fit_hazards(seen, now))
        return self._values[classes, _find_bins(now - times)]

    def fit_lifetimes(self, room: int, now: float) -> Floats:
        """Return the seconds for which to keep each class, so that the ``room`` most valuable releases are kept at a time.

        All are 0 if there is room for every release that has not been reused.
        """
        waiting = np.flatnonzero(self._unused > 0)
        if len(waiting) <= room:
            return np.zeros(len(self._values))
        # A block is gone once its value has been too low, even if that rises again later.
        lowest = np.minimum.accumulate(_compute_values(self._fit_hazards(np.arange(len(self._values)), now)), axis=1)
        values = lowest[self._classes[waiting], _find_bins(now - self._times[waiting])]
        lifetimes: Floats = _EDGES[np.count_nonzero(lowest >= np.partition(values, -room - 1)[-room - 1], axis=1)]
        return lifetimes

    def _fit_hazards(self, classes: Ints, now: float) -> Floats:
        """Return, by class and bin, the chance that a block that has reached the bin is reused within it.

        ``classes`` ascend, and include all that have a release.
        """
        reuses, releases = slice(self._num_reuses), slice(self._num_releases)
        row_of = np.zeros(len(self._values), np.intp)
        row_of[classes] = np.arange(len(classes))
        rows = row_of[self._classes[releases]]
        fractions = self._fractions[reuses] * (self._reused[reuses] >= self._num_releases - self._window)
        reused = _count(len(classes), rows[self._reused[reuses] % self._window], self._bins[reuses], fractions)
        waiting = _count(len(classes), rows, _find_bins(now - self._times[releases]), self._unused[releases].clip(0))
        at_risk = np.cumsum((reused + waiting)[:, ::-1], axis=1)[:, ::-1] - waiting / 2
        hazards: Floats = np.broadcast_to((reused.sum(0) + _PRIOR_HAZARD) / (at_risk.sum(0) + 1), reused.shape)
        for num_features in range(1, len(self._shape) + 1):
            is_first = np.diff(classes // math.prod(self._shape[num_features:]), prepend=-1) > 0
            firsts = np.flatnonzero(is_first)
            hazards = _refine(hazards[firsts], np.add.reduceat(reused, firsts), np.add.reduceat(at_risk, firsts))
            hazards = hazards[is_first.cumsum() - 1]
        return hazards


def _count(num_rows: int, rows: Ints, bins: Ints, weights: Floats) -> Floats:
    cells = np.bincount(rows * _NUM_BINS + bins, weights, num_rows * _NUM_BINS)
    return cells.astype(np.float64, copy=False).reshape(num_rows, _NUM_BINS)


def _find_bins(ages: Floats) -> Ints:
    return _INNER_EDGES.searchsorted(ages, "right")


def _refine(parent: Floats, reused: Floats, at_risk: Floats) -> Floats:
    """Scale the parent's hazards to the class's overall rate of reuse, and then move each bin toward the class's own data."""
    scale = (reused.sum(-1, keepdims=True) + _PRIOR_REUSES) / ((at_risk * parent).sum(-1, keepdims=True) + _PRIOR_REUSES)
    weight = np.minimum(_PRIOR_BIN_REUSES / (parent * scale), _MAX_PRIOR_RELEASES)
    hazards: Floats = (reused + weight * parent * scale) / (at_risk + weight)
    return hazards.clip(1e-9, 0.9)


def _compute_values(hazards: Floats) -> Floats:
    """Return the expected hits divided by the expected seconds in memory, from each bin up to the horizon that maximizes it."""
    survival = np.cumprod(1 - hazards, axis=1) / (1 - hazards)
    hits, seconds = survival * hazards, survival * (1 - hazards / 2) * np.diff(_EDGES)
    hits, seconds = hits.T.copy(), seconds.T.copy()
    hits_until, seconds_until, values = hits.copy(), seconds.copy(), hits / seconds
    for later in range(1, _NUM_BINS):
        hits_until[:-later] += hits[later:]
        seconds_until[:-later] += seconds[later:]
        np.maximum(values[:-later], hits_until[:-later] / seconds_until[:-later], out=values[:-later])
    by_class: Floats = values.T
    return by_class
