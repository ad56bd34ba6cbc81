"""Estimates how many hits per second a cached block is worth, from its age and its class (blocks with similar past use).

This is survival analysis. Each observation is a *release*: a request has finished with some blocks, which stay cached. A release
that has not been reused yet counts as censored at its current age, so a workload with long pauses is not mistaken for one without
reuse. If only some of its blocks are reused, that fraction of the observation counts as reused. Pure (no I/O).
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Ints = NDArray[np.intp]

# The edges, in seconds, of the bins for the time since a block's last use: two bins per doubling, from 1/16 s to 18 hours.
_EDGES = np.concatenate(([0.0], 2.0 ** np.arange(-4, 16.5, 0.5)))
_INNER_EDGES = _EDGES[1:-1]
_INNER_EDGE_LIST = _INNER_EDGES.tolist()
BIN_AGES: list[float] = _EDGES[:-1].tolist()
_NUM_BINS = len(_EDGES) - 1
# The model that predicts block reuse is refitted every N observations, where N grows over time between these bounds. An
# observation is one request finishing with a range of blocks.
_MIN_REFIT_INTERVAL = 16
_MAX_REFIT_INTERVAL = 1024
# Fitting the reuse model for more classes of blocks than this takes over 5 ms, so such a fit is spread over several calls.
_CLASSES_PER_STEP = 512
# Stepping by the golden ratio modulo 1 picks an even sample of the observations, even if the traffic is periodic.
_GOLDEN_RATIO = 0.6180339887498949
# Without data, a block has this chance of reuse in every age bin. Bins for older blocks span more time, so those blocks promise
# fewer hits per second, and the policy starts out as LRU.
_PRIOR_HAZARD = 0.05
# The chance that a block is reused at a given age is estimated from coarse to fine, so that sparse data still gives a usable
# result. The first pass averages over all ages, the second over ages within a factor of four, and the third uses one age bin.
# Each entry of _STEPS is a pass: (weights of the age bins, strength of the prior). The prior is the previous estimate, and counts
# as that many observed reuses.
_BINS = np.arange(_NUM_BINS)
_STEPS = ((np.ones((_NUM_BINS, 1)), 2.0), ((1 - abs(_BINS[:, None] - _BINS) / 4).clip(0), 4.0), (np.eye(_NUM_BINS), 16.0))


class ReuseModel:
    """Learns how likely a cached block is to be reused, given its age and its *class* (blocks with similar past use).

    A class is one combination of feature values, numbered as a flat index into ``shape``, which has one axis per feature. The
    first feature is called the *kind*. Within a kind, each other feature multiplies the reuse rate by a learned factor, so
    classes with a feature in common share training data.

    One training sample is a request that finishes and leaves blocks cached. Only the latest ``window`` samples are used, so the
    model follows a changing workload.

    Attributes:
        values: The expected hits per second of a cached block, by class and age bin. :meth:`refit` updates it in place.
        is_gradual: Whether each fit is spread over several calls of :meth:`refit`.
    """

    def __init__(self, shape: tuple[int, ...], window: int = 1 << 15) -> None:
        self.is_gradual = False
        self._window = window
        self._shape = shape
        self._num_releases = 0
        self._num_reuses = 0
        self._next_fit = 0
        self._phase = 0.0
        # Refitting the model can be spread over several calls of refit(). This iterator runs the remaining steps.
        self._steps: Iterator[bool] = iter(())
        # The model learns from two ring buffers. The first logs each time that a request releases blocks: their usage category
        # (_classes), the time (_times), and the fraction not reused since (_unused). The second logs each later cache hit on such
        # blocks: the ID of their release (_reused), the histogram bin of their age (_bins), and the fraction that was hit
        # (_fractions).
        self._classes = np.zeros(self._window, np.intp)
        self._times = np.zeros(self._window)
        self._unused = np.zeros(self._window)
        self._reused = np.zeros(2 * self._window, np.intp)
        self._bins = np.zeros(2 * self._window, np.intp)
        self._fractions = np.zeros(2 * self._window)
        # The block classes that have occurred. Most never do, and are left out when the model is fitted.
        self._seen: set[int] = set()
        self.values = np.zeros((math.prod(shape), _NUM_BINS))

    def add_release(self, class_: int, now: float) -> int:
        """Record that a request has finished with some cached blocks, and return the ID to pass to :meth:`add_reuse` later.

        ``class_`` identifies the group of blocks with a similar history of use, for which the model makes one prediction.
        """
        number = self._num_releases
        slot = self._num_releases % self._window
        self._classes[slot] = class_
        self._times[slot] = now
        self._unused[slot] = 1.0
        self._num_releases += 1
        if class_ not in self._seen:
            neighbor = min(self._seen, key=lambda other: abs(other - class_), default=class_)
            # Reuse is predicted per class of blocks with similar past use, and this class is new. Until the model is refitted,
            # borrow the predicted hit rates of the known class with the nearest class number.
            self.values[int(class_)] = self.values[int(neighbor)]
            self._seen.add(class_)
            self._next_fit = 0
        return number

    def sample_release(self, class_: int, now: float, num_cached: int) -> int:
        """Record a sample of the *releases*, in which a request finishes and leaves blocks cached, to learn their reuse.

        Return this release's ID, or -1 if it is not sampled.

        Args:
            class_: The group of blocks with similar past use to which the released blocks belong.
            num_cached: About how many releases still have blocks in the cache. The sampling rate is set so that the fixed-size
                training buffer reaches back twice that many releases.
        """
        self._phase = (self._phase + _GOLDEN_RATIO) % 1
        if 2 * num_cached * self._phase > self._window and class_ in self._seen:
            return -1
        return self.add_release(class_, now)

    def add_reuse(self, release: int, fraction: float, age: float | None) -> None:
        """Record that ``fraction`` of the blocks that one request left in the cache were used again after ``age`` seconds.

        ``release`` is the ID that :meth:`add_release` returned for those blocks. If ``age`` is None, the fraction is dropped from
        the training data instead of counting as reused.
        """
        if release < self._num_releases - self._window:
            return
        self._unused[release % self._window] -= fraction
        if age is not None:
            slot = self._num_reuses % len(self._reused)
            self._reused[slot] = release
            self._bins[slot] = bisect(_INNER_EDGE_LIST, age)
            self._fractions[slot] = fraction
            self._num_reuses += 1

    def refit(self, now: float) -> None:
        """Refit the model that predicts block reuse, if enough new observations have accumulated.

        This updates ``values``, the expected hits per second of cached blocks. A large fit is spread over several calls.
        """
        if next(self._steps, False):
            return
        if self._seen and self._num_releases >= self._next_fit:
            self._next_fit = self._num_releases + min(max(self._num_releases // 16, _MIN_REFIT_INTERVAL), _MAX_REFIT_INTERVAL)
            seen = np.array(sorted(self._seen), np.intp)
            if len(seen) <= _CLASSES_PER_STEP and not self.is_gradual:
                self.values[seen] = _compute_values(self._fit_hazards(seen, now))
            else:
                self._steps = self._fit_in_steps(seen, now)
                next(self._steps)

    def estimate_values(self, classes: Ints, times: Floats, now: float) -> Floats:
        """Return the expected hits per second of cached blocks, given each one's reuse class and the time of its last use."""
        self.refit(now)
        fractions, whole = np.modf(np.interp(now - times, _EDGES[:-1], _BINS))
        cells = classes * _NUM_BINS + whole.astype(np.intp)
        flat = self.values.ravel()
        values: Floats = flat[cells] * (1 - fractions) + flat[cells + (fractions > 0)] * fractions
        return values

    def fit_lifetimes(self, room: int, now: float) -> Floats:
        """Return a time to live, in seconds since the last use, for each class of blocks (those with similar past use).

        The times are chosen so that the blocks with the highest expected hit rates roughly fill the cache. If everything fits,
        all times are zero, which favors no class. A class that was never observed gets the time of a neighboring class.

        This model observes only a sample of the blocks, and ``room`` is how many of those fit in the cache.
        """
        waiting = np.flatnonzero(self._unused > 0)
        if len(waiting) <= room:
            return np.zeros(len(self.values))
        seen = np.array(sorted(self._seen), np.intp)
        rows = seen[:-1].searchsorted(np.arange(len(self.values)))
        # Take the running minimum of the expected hit rate over a block's age. The block is evicted as soon as that rate is too
        # low, so a higher rate at a later age cannot save it.
        lowest = np.minimum.accumulate(_compute_values(self._fit_hazards(seen, now)), axis=1)
        values = lowest[rows[self._classes[waiting]], _find_bins(now - self._times[waiting])]
        lifetimes: Floats = _EDGES[np.count_nonzero(lowest >= np.partition(values, -room - 1)[-room - 1], axis=1)]
        return lifetimes[rows]

    def _fit_in_steps(self, classes: Ints, now: float) -> Iterator[bool]:
        estimates = []
        for hazards in self._refine_hazards(classes, now):
            estimates.append(hazards)
            yield True
        for first in range(0, len(classes), _CLASSES_PER_STEP):
            rows = slice(first, first + _CLASSES_PER_STEP)
            self.values[classes[rows]] = _compute_values(estimates[-1][rows])
            yield True

    def _fit_hazards(self, classes: Ints, now: float) -> Floats:
        return list(self._refine_hazards(classes, now))[-1]

    def _refine_hazards(self, classes: Ints, now: float) -> Iterator[Floats]:
        """Yield successively refined estimates of the hazard: the chance that a block which reaches an age bin is reused in it.

        Each estimate has a row per class of blocks and a column per age bin. ``classes`` must be sorted, and include every class
        that has been observed.
        """
        reuses = slice(self._num_reuses)
        releases = slice(self._num_releases)
        row_of = np.zeros(len(self.values), np.intp)
        row_of[classes] = np.arange(len(classes))
        rows = row_of[self._classes[releases]]
        fractions = self._fractions[reuses] * (self._reused[reuses] >= self._num_releases - self._window)
        reused = _count(len(classes), rows[self._reused[reuses] % self._window], self._bins[reuses], fractions)
        waiting = _count(len(classes), rows, _find_bins(now - self._times[releases]), self._unused[releases].clip(0))
        at_risk = np.cumsum((reused + waiting)[:, ::-1], axis=1)[:, ::-1] - waiting / 2
        hazards: Floats = np.full(reused.shape, _PRIOR_HAZARD)
        yield hazards
        kinds, *features = np.unravel_index(classes, self._shape)
        for groups in (np.zeros_like(kinds), kinds, *(each * self._shape[0] + kinds for each in features)):
            hazards = (hazards * _fit_factors(groups, reused, at_risk * hazards)).clip(1e-9, 0.9)
            yield hazards


def _count(num_rows: int, rows: Ints, bins: Ints, weights: Floats) -> Floats:
    cells = np.bincount((rows * _NUM_BINS + bins).ravel(), weights.ravel(), num_rows * _NUM_BINS)
    return cells.astype(np.float64, copy=False).reshape(num_rows, _NUM_BINS)


def _find_bins(ages: Floats) -> Ints:
    return _INNER_EDGES.searchsorted(ages, "right")


def _fit_factors(groups: Ints, reused: Floats, expected: Floats) -> Floats:
    """Return the factors by which to correct the estimated chance of reuse, for each class of blocks and age bin.

    Classes with the same entry in ``groups`` share a factor: their actual reuses divided by their expected ones. A prior keeps
    the factor near 1 where there is little data.
    """
    present, rows = np.unique(groups, return_inverse=True)
    reused, expected = (_count(len(present), rows[:, None], _BINS, each) for each in (reused, expected))
    factors = np.ones_like(reused)
    for weights, prior in _STEPS:
        factors *= (np.einsum("ij,jk", reused, weights) + prior) / (np.einsum("ij,jk", expected * factors, weights) + prior)
    return factors[rows]


def _compute_values(hazards: Floats) -> Floats:
    """Convert chances of reuse (``hazards``), by class of blocks and age bin, into expected hits per second of caching.

    Each result assumes that the block is kept until whichever later age maximizes that rate.
    """
    survival = np.cumprod(1 - hazards, axis=1) / (1 - hazards)
    hits = survival * hazards
    seconds = survival * (1 - hazards / 2) * np.diff(_EDGES)
    hits = hits.T.copy()
    seconds = seconds.T.copy()
    hits_until = hits.copy()
    seconds_until = seconds.copy()
    values = hits / seconds
    for later in range(1, _NUM_BINS):
        hits_until[:-later] += hits[later:]
        seconds_until[:-later] += seconds[later:]
        np.maximum(values[:-later], hits_until[:-later] / seconds_until[:-later], out=values[:-later])
    by_class: Floats = values.T
    return by_class
