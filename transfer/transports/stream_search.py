"""Chooses how many TCP streams a link uses, from its measured rate. Pure (no I/O).

A cloud's limit on each flow, a window on a long path, a NIC or a core can each hold one stream below the network's rate. The
link's rate divided by the best rate per stream that it has seen is the number of streams that it needs. If the streams
share their limit, that number does not rise as more are added, and it falls when other senders arrive.

A sender cannot tell a lower limit from a smaller share of a receiver's NIC. If each forgot its best rate in its own time, they
would outbid each other up to the maximum. Busy links therefore all start again at each full minute of the wall clock.

Periodic probes with more and with fewer streams keep both rates current. In doubt the link keeps too many streams, which costs
sockets, because too few cost a multiple of the transfer time. Other times count only while the link is busy.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import NamedTuple

# A measurement lasts for at least this time, these round trips and these bytes, since TCP sends in bursts of up to 64 KiB.
MIN_SAMPLE_SECONDS = 0.04
_SAMPLE_ROUND_TRIPS = 16
_SAMPLE_BYTES_PER_STREAM = 384 << 10

_GROWTH = 4
# Spare streams cover errors of measurement, and show when the network has become faster.
_HEADROOM = 1.5
# A rate counts as unchanged down to this fraction.
_UNCHANGED = 0.9
# Growth continues while each stream keeps this fraction of its rate.
_SCALES = 0.65
_MIN_PROBE_INTERVAL_SECONDS = 0.5
_MAX_PROBE_INTERVAL_SECONDS = 4.0
_RESTART_PERIOD_SECONDS = 60
_MIN_SECONDS_BEFORE_RESTART = 5.0
_WEIGHT_OF_SAMPLE = 0.1


class Sample(NamedTuple):
    """A link's rate in bytes per second with ``num_streams``, measured until the time ``at``."""

    num_streams: int
    rate: float
    at: float

    @property
    def stream_rate(self) -> float:
        return self.rate / self.num_streams


class RateSampler:
    """Turns a link's running totals into samples. It skips the slow start that follows a change in the number of streams."""

    def __init__(self) -> None:
        self.started_at = 0.0
        self._start_bytes = 0
        self._last_bytes = 0
        self._last_at = 0.0
        self._num_streams = 0
        self._is_warm = False

    def skip(self, acked_bytes: int, now: float) -> None:
        """Leave out what has happened since the last call."""
        self._start_bytes += acked_bytes - self._last_bytes
        self.started_at += now - self._last_at
        self._last_bytes = acked_bytes
        self._last_at = now

    def update(self, num_streams: int, acked_bytes: int, now: float, round_trip: float) -> Sample | None:
        """Return a sample if one is complete."""
        self._last_bytes = acked_bytes
        self._last_at = now
        sample = None
        if num_streams != self._num_streams or not num_streams:
            self._num_streams = num_streams
            self._is_warm = False
        else:
            nbytes = acked_bytes - self._start_bytes
            seconds = now - self.started_at
            min_bytes = num_streams * _SAMPLE_BYTES_PER_STREAM
            min_seconds = max(MIN_SAMPLE_SECONDS, _SAMPLE_ROUND_TRIPS * round_trip)
            progress = min(nbytes / min_bytes, seconds / min_seconds)
            if progress < (1 if self._is_warm else 0.5):
                return None
            if self._is_warm:
                sample = Sample(num_streams, nbytes / seconds, now)
            self._is_warm = True
        self._start_bytes = acked_bytes
        self.started_at = now
        return sample


class _Phase(Enum):
    STEADY = auto()
    GROWING = auto()
    SHRINKING = auto()


class StreamSearch:
    """The search of one link, which starts with ``min_streams``."""

    def __init__(self, min_streams: int) -> None:
        self._min_streams = min_streams
        self._phase = _Phase.STEADY
        self._previous = Sample(min_streams, 0.0, 0.0)
        self.best_stream_rate = 0.0
        self._link_rate = 0.0
        self._probe_at = 0.0
        self._probe_interval = _MIN_PROBE_INTERVAL_SECONDS
        self._last_probe = _Phase.SHRINKING
        self._started_at = math.inf
        self._period = 0.0

    def check_expiry(self, wall_time: float) -> bool:
        """Return whether a new search should replace this one. Call it at each measurement."""
        previous_period = self._period
        self._period = wall_time // _RESTART_PERIOD_SECONDS
        return self._period != previous_period and self._can_expire()

    def choose(self, sample: Sample, max_streams: int) -> int:
        """Return the number of streams with which to take the next sample."""
        self._update_best_stream_rate(sample)
        self._started_at = min(self._started_at, sample.at)
        self._update_link_rate(sample)
        self._phase = self._choose_phase(sample)
        self._previous = sample

        if self._phase is _Phase.GROWING:
            num_streams = sample.num_streams * _GROWTH
        elif self._phase is _Phase.SHRINKING:
            num_streams = sample.num_streams // 2
        else:
            num_streams = self._add_headroom(self._link_rate / self.best_stream_rate, sample.num_streams)
        return max(self._min_streams, min(num_streams, max_streams))

    def _can_expire(self) -> bool:
        return self._previous.at - self._started_at >= _MIN_SECONDS_BEFORE_RESTART

    def _has_grown(self, sample: Sample) -> bool:
        return self._phase is _Phase.GROWING and sample.num_streams > 2 * self._previous.num_streams

    def _update_best_stream_rate(self, sample: Sample) -> None:
        slower, faster = sorted((sample.stream_rate, self._previous.stream_rate))
        is_proportional = self._has_grown(sample) and slower >= _UNCHANGED * faster
        if not slower or (is_proportional and not self._can_expire()):
            self.best_stream_rate = faster  # This is each stream's own limit, even if they were once faster.
        else:
            confirmed_rate = min(sample.rate, self._previous.rate)  # One sample can be a burst after a pause.
            num_sufficient = min(sample.num_streams, self._previous.num_streams)
            self.best_stream_rate = max(self.best_stream_rate, confirmed_rate / num_sufficient)

    def _update_link_rate(self, sample: Sample) -> None:
        """Follow a rise quickly, and a fall slowly."""
        if self._phase is _Phase.GROWING or not self._link_rate:
            self._link_rate = max(self._link_rate, sample.rate)
        elif self._phase is _Phase.STEADY:
            average = self._link_rate + _WEIGHT_OF_SAMPLE * (sample.rate - self._link_rate)
            self._link_rate = max(average, min(sample.rate, self._previous.rate))

    def _choose_phase(self, sample: Sample) -> _Phase:
        if self._has_grown(sample) and sample.stream_rate >= _SCALES * self.best_stream_rate:
            return _Phase.GROWING
        can_shrink = sample.num_streams > self._min_streams
        if self._phase is _Phase.SHRINKING and can_shrink and sample.rate >= _UNCHANGED * self._link_rate:
            return _Phase.SHRINKING
        if self._phase is not _Phase.STEADY:
            self._probe_at = sample.at + self._probe_interval
            return _Phase.STEADY
        has_sped_up = sample.rate > _HEADROOM * self._link_rate  # Another sender may have finished.
        if has_sped_up and sample.stream_rate >= _SCALES * self.best_stream_rate:
            return _Phase.GROWING
        if sample.at < self._probe_at:
            return _Phase.STEADY
        if self._probe_at:
            self._probe_interval = min(2 * self._probe_interval, _MAX_PROBE_INTERVAL_SECONDS)
        self._last_probe = _Phase.SHRINKING if can_shrink and self._last_probe is _Phase.GROWING else _Phase.GROWING
        return self._last_probe

    def _add_headroom(self, num_needed: float, num_streams: int) -> int:
        if _UNCHANGED * num_needed <= self._min_streams:
            return self._min_streams
        num_wanted = math.ceil(_HEADROOM * num_needed)
        is_close = _UNCHANGED * num_streams <= num_wanted <= num_streams
        return num_streams if is_close else num_wanted
