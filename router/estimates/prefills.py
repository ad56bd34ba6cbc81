"""Predicts when an instance's prefill queue will be empty, and times the prefills of engines that report no steps. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvferry.router.estimates.activity import Activity
from kvferry.router.estimates.fits import LinearFit
from kvferry.router.estimates.slowdown import RESPONSE_WEIGHT, Speed, Timing

# Engines batch prefills, so only the total time of consecutive ones is meaningful. A sample has this many, or all that were
# queued when it began: dozens of short prompts end together, and part of such a batch would seem to have taken no time.
_PREFILLS_PER_SAMPLE = 6

_Features = tuple[float, float, float]


@dataclass(slots=True)
class _Sample:
    """Consecutive prefills that are timed together. ``features`` is their sum, or None if their time would mislead."""

    since: float = 0.0
    num_queued: int = 0  # When it began.
    size: int = 0
    features: _Features | None = (0.0, 0.0, 0.0)

    def add(self, features: _Features | None) -> None:
        total = self.features
        self.features = total and features and (total[0] + features[0], total[1] + features[1], total[2] + features[2])
        self.size += 1


@dataclass(slots=True)
class _Arrivals:
    """The prefill time that an instance has received until ``last_at``. It fades with the time constant ``window``."""

    seconds: float = 0.0
    last_at: float = -math.inf
    window: float = 1.0


@dataclass(slots=True)
class PrefillQueue:
    """The prompts that one instance has yet to compute.

    Attributes:
        busy_until: When the queue is expected to be empty.
        num_prefills: The flights in it, of this router and mirrored.
        total_prefill_seconds: The predicted time of all prefills that were ever sent there.
        mirrored_prefill_seconds: The predicted time of the other routers' flights in it.
        activity: Its recent history.
    """

    _speed: Speed
    busy_until: float = -math.inf
    num_prefills: int = 0
    total_prefill_seconds: float = 0.0
    mirrored_prefill_seconds: float = 0.0
    activity: Activity = field(default_factory=Activity)
    _queued_seconds: float = 0.0
    _typical_seconds: float = 0.0  # What ``_queued_seconds`` would be without the queue scale of each prefill's prediction.
    _correction: float = 1.0  # By how much the shared curve has grown while it had a queue.
    _foreign_until: float = -math.inf
    _detached: list[tuple[float, float]] = field(default_factory=list)  # The predicted end and the time of each such prefill.
    _arrivals: _Arrivals = field(default_factory=_Arrivals)
    _sample: _Sample = field(default_factory=_Sample)

    def learn_prefills(self, fit: LinearFit, timings: Sequence[Timing], now: float) -> None:
        """Train the estimates, and correct the predictions of the prefills that are queued."""
        earlier = self.get_queue_scale(now)
        before = sum(count * fit.predict(*features) for features, _, count in timings)
        self._speed.prefill_slowdown.learn(fit, timings, now)
        after = sum(count * fit.predict(*features) for features, _, count in timings)
        if self.busy_until <= now and not self.num_prefills:
            return
        if before > 0 and after > 0:
            self._correction *= after / before
        growth = self.get_queue_scale(now) / earlier - 1
        self.busy_until += growth * max(0.0, self.busy_until - now)
        self._foreign_until += growth * self.get_foreign_seconds(now)
        if not self.num_prefills:
            self._correction = 1.0

    def get_queue_scale(self, now: float) -> float:
        """Return a factor that grows as much as the predictions of queued prefills do."""
        return self._correction * self._speed.get_slowdown(now)

    def get_recent_prefill_seconds(self, window: float, now: float) -> float:
        """Return the prefill time that it received within about the last ``window`` seconds."""
        return self._arrivals.seconds * math.exp((self._arrivals.last_at - now) / window)

    def get_utilization(self, now: float) -> float:
        """Return the fraction of the recent time for which it has received prefills, at most 1."""
        window = self._arrivals.window
        return min(self.get_recent_prefill_seconds(window, now) / window, 1.0)

    def add_prefill(self, seconds: float, window: float, now: float) -> None:
        if not self.num_prefills:
            self._sample.since = now
            self._queued_seconds = 0.0
            self._typical_seconds = 0.0
        self.num_prefills += 1
        self._queued_seconds += seconds
        self._typical_seconds += seconds / self.get_queue_scale(now)
        self.total_prefill_seconds += seconds
        self.activity.add_prefill(max(0.0, self.busy_until - now), now)
        self.busy_until = max(self.busy_until, now) + seconds
        self._arrivals = _Arrivals(self.get_recent_prefill_seconds(window, now) + seconds, now, window)

    def remove_prefill(self, seconds: float, now: float, *, is_complete: bool, slowdown: float = 1.0) -> None:
        """Remove a prefill that was predicted at the queue scale ``slowdown``. If it completed, the next starts now."""
        self.num_prefills -= 1
        self._queued_seconds -= seconds
        self._typical_seconds -= seconds / slowdown
        if not is_complete:
            self._arrivals.seconds = max(0.0, self._arrivals.seconds - seconds)
        # Detached prefills that were queued behind this one have made no progress meanwhile.
        detached_seconds = sum(min(length, end - now) for end, length in self._detached if end > now)
        self._foreign_until = max(self._foreign_until, now + detached_seconds)
        restarted = self._foreign_until + self._typical_seconds * self.get_queue_scale(now)
        if not self.num_prefills:
            self._correction = 1.0
        self.busy_until = restarted if is_complete else min(self.busy_until, restarted)
        self._update_activity(now)

    def lengthen_prefill(self, seconds: float, slowdown: float, now: float, *, is_detached: bool) -> None:
        """Add to the predicted time of a prefill that has not started."""
        self.total_prefill_seconds += seconds
        self.busy_until = max(self.busy_until, now) + seconds
        if is_detached:
            self._foreign_until = max(self._foreign_until, now) + seconds
        else:
            self._queued_seconds += seconds
            self._typical_seconds += seconds / slowdown

    def detach_prefill(self, seconds: float, now: float) -> None:
        """Let a prefill whose end will not be reported leave the queue at its predicted time."""
        self.num_prefills -= 1
        self._queued_seconds -= seconds
        self._typical_seconds -= seconds / self.get_queue_scale(now)
        self._foreign_until = max(now, self._foreign_until) + seconds
        self._detached = [(end, length) for end, length in self._detached if end > now]
        self._detached.append((self.busy_until, seconds))
        self._update_activity(now)

    def cancel_detached(self, seconds: float, now: float) -> None:
        """Remove what is left of a detached prefill whose request has ended."""
        seconds_left = seconds
        while seconds_left > 0 and self._detached:  # The last ones end that much sooner, whichever request it was.
            end, length = self._detached.pop()
            if length > seconds_left:
                self._detached.append((end - seconds_left, length - seconds_left))
            seconds_left -= length
        seconds = min(seconds, self.get_foreign_seconds(now))
        self._foreign_until -= seconds
        self.busy_until -= seconds
        self._update_activity(now)

    def get_foreign_seconds(self, now: float) -> float:
        """Return what is left of the prefills whose end this router will not see."""
        return max(0.0, self._foreign_until - now)

    def get_mirrored_seconds(self, now: float) -> float:
        """Return what is left of the prefills that other routers have reported."""
        if not self.num_prefills or self._queued_seconds <= 0:
            return 0.0
        seconds = max(0.0, self.busy_until - now - self.get_foreign_seconds(now))
        return seconds * self.mirrored_prefill_seconds / self._queued_seconds

    def set_foreign_prefills(self, seconds: float, now: float) -> None:
        """Replace the prefill time that requests from elsewhere add to the queue."""
        self.busy_until = max(now, self.busy_until - max(0.0, self._foreign_until - now)) + seconds
        self._foreign_until = now + seconds
        self._update_activity(now)

    def _update_activity(self, now: float) -> None:
        if not self.num_prefills:  # Otherwise it is busy until the last one ends, whatever was predicted.
            self.activity.update(self.busy_until, now)

    def spoil_sample(self) -> None:
        """Report that one of several prefills was aborted. Another may be half done, so no sample can start until one ends."""
        self._sample.add(None)

    def learn(self, fit: LinearFit, features: _Features | None, now: float) -> None:
        """Train ``fit`` with the prefill that was just removed. Pass None if its time does not reflect the engine's speed."""
        sample = self._sample
        sample.add(features)
        num_needed = max(min(_PREFILLS_PER_SAMPLE, fit.num_samples), sample.num_queued)
        if self.num_prefills and sample.size < num_needed:
            return
        if sample.features and now > sample.since and not self._speed.times_prefills(now):
            self.learn_prefills(fit, [(sample.features, now - sample.since, RESPONSE_WEIGHT)], now)
        self._sample = _Sample(now, self.num_prefills)
