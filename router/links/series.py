"""Detects a drop in one link's bandwidth, and its recovery, from a series of probes. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from statistics import median, median_high, median_low
from typing import NamedTuple

from kvferry.common.protocol.links import Probe
from kvferry.router.links.polish import End
from kvferry.transfer.fabric.diagnosis import Cause, Diagnosis, Signal, classify

__all__ = ["LinkSeries", "diagnose"]

_MIN_BASELINE, _MAX_BASELINE = 3, 15
# A probe is slow below half of the prediction. On a noisy link it must also be three standard deviations below it.
_MAX_SLOW_RATIO, _MIN_SLOW_RATIO, _NUM_SIGMAS = 0.5, 0.25, 3
_SIGMAS_PER_MAD = 1.4826
_HYSTERESIS = 1.2
_WINDOW, _NUM_SLOW_TO_DEGRADE, _NUM_GOOD_TO_CLEAR = 5, 3, 2
# Bursts of other traffic can mask a fault in several probes. A port that stays busy for longer is left to the routine probes.
_MAX_REPEATS = 3
# Nothing predicts a probe's share of a port once other traffic takes this much of it.
_BUSY_FRACTION = 0.5
# A probe that fails after waiting this much for a CPU says nothing about the link.
_STARVED_FRACTION = 0.3
# A flapping port runs at full speed between flaps, and TCP between timeouts, so these faults count as fixed ratios at best.
_MIN_RATIO, _FLAPPING_RATIO, _LOSSY_RATIO = 0.01, 0.1, 0.2
# Retransmissions are a fault above this fraction and this multiple of the link's usual one, unless other traffic fills queues.
_LOSS_FRACTION, _LOSS_MULTIPLE, _MIN_RETRANSMITS, _QUIET_FRACTION = 0.03, 3, 5, 0.35
# A link that has always been slower than the fleet is eventually taken to be built that way.
_ACCEPT_SECONDS = 3600.0
_SIGNALS = {signal.value: signal for signal in Signal}


def diagnose(probe: Probe) -> Diagnosis:
    """Classify a probe's counters, skipping those that only a newer sidecar knows."""
    counts = {_SIGNALS[name]: count for name, count in probe.counters.items() if name in _SIGNALS}
    if _compute_loss(probe) > _LOSS_FRACTION:  # A probe builds a queue of its own, which must not hide the loss.
        counts.pop(Signal.QUEUED_PACKETS, None)
    return classify(counts)


def _compute_loss(probe: Probe) -> float:
    """Return the retransmitted fraction of a TCP probe. RDMA's counters cover a whole port, not one link."""
    num_lost, num_sent = (probe.counters.get(each.value, 0) for each in (Signal.RETRANSMITS, Signal.SENT_PACKETS))
    return num_lost / num_sent if probe.path == "tcp" and num_sent >= num_lost >= _MIN_RETRANSMITS else 0.0


class _Verdict(NamedTuple):
    at: float
    ratio: float
    is_slow: bool


@dataclass(slots=True, eq=False)
class LinkSeries:
    """The probes of one rail from a sender to a receiver.

    Attributes:
        expected: Bytes per second on an idle link: its own baseline, or the fleet's until it has one.
        slow_since: Time of the first probe of the current slow period.
        last_slow: The latest slow probe.
        is_busy: The latest probe was inconclusive because of other traffic or a lack of CPU.
    """

    sender: End
    receiver: End
    last: Probe
    probed_at: float = -math.inf
    expected: float = 0.0
    slow_since: float = math.inf
    last_slow: Probe | None = None
    is_degraded: bool = False
    is_busy: bool = False
    _num_excused: int = 0
    _rates: list[float] = field(default_factory=list)
    _losses: list[float] = field(default_factory=list)
    _verdicts: list[_Verdict] = field(default_factory=list)

    @property
    def has_baseline(self) -> bool:
        return len(self._rates) >= _MIN_BASELINE

    @property
    def usual_rate(self) -> float:
        return median_high(self._rates) if self._rates else self.last.bytes_per_second

    @property
    def is_unsettled(self) -> bool:
        """Whether the link is degraded, or was slow too recently to call it healthy."""
        return self.slow_since < math.inf

    @property
    def needs_repeat(self) -> bool:
        """Whether to probe again soon, because other traffic or a lack of CPU has only just begun to excuse a low rate."""
        return 0 < self._num_excused <= _MAX_REPEATS

    @property
    def is_still_slow(self) -> bool:
        return self.is_degraded and self._verdicts[-1].is_slow

    @property
    def is_persistent(self) -> bool:
        """Whether its probes justify an incident without support from other links."""
        return sum(each.is_slow for each in self._verdicts) > _NUM_SLOW_TO_DEGRADE

    @property
    def ratio(self) -> float:
        """The typical fraction of the predicted bandwidth in the current slow period, or 1 outside of one."""
        return median(each.ratio for each in self._verdicts if each.is_slow) if self.is_unsettled else 1.0

    @property
    def state(self) -> str:
        if self.is_degraded:
            return "degraded"
        return "busy" if self.is_busy else "suspect" if self.is_unsettled else "healthy"

    def is_witness(self, since: float) -> bool:
        """Return whether probes have established the link's state, good or bad, for the time after ``since``."""
        if self.is_unsettled:
            return self.is_still_slow or sum(each.is_slow for each in self._verdicts[-2:]) == 2
        return sum(each.at >= since for each in self._verdicts) >= _NUM_GOOD_TO_CLEAR

    def add(self, probe: Probe, at: float, fleet_rate: float) -> None:
        """Judge a probe. ``fleet_rate`` is the median of comparable links, or 0 if there are too few."""
        self.last, self.probed_at, rate = probe, at, probe.bytes_per_second
        if rate and not self.has_baseline and at - self.slow_since > _ACCEPT_SECONDS:
            self._rates.append(rate)
        self.expected = self.usual_rate if self.has_baseline else fleet_rate or self.usual_rate
        ratio = 1.0 if probe.path == "shm" else self._compare(probe)  # Shared memory measures the CPU, not a network.
        threshold = self._compute_threshold()
        self.is_busy, is_slow = ratio is None, ratio is not None and ratio < threshold
        is_excused = not is_slow and probe.path != "shm" and rate < threshold * self.expected
        self._num_excused = self._num_excused + 1 if is_excused else 0
        if ratio is None:
            return
        self._verdicts = [*self._verdicts[1 - _WINDOW :], _Verdict(at, max(ratio, _MIN_RATIO), is_slow)]
        if is_slow:
            self.last_slow, self.slow_since = probe, min(self.slow_since, at)
            self.is_degraded |= sum(each.is_slow for each in self._verdicts) >= _NUM_SLOW_TO_DEGRADE
        elif not any(each.is_slow for each in self._verdicts[-(_WINDOW if self.is_degraded else _NUM_GOOD_TO_CLEAR) :]):
            self.is_degraded, self.slow_since, self.last_slow = False, math.inf, None
            # The baseline describes an idle link. Other traffic can explain a lower rate, but is no evidence for a higher one.
            idle_rate = max(rate, min(rate + probe.cross_bytes_per_second, self.expected))
            self._rates = [*self._rates[1 - _MAX_BASELINE :], idle_rate]
            self._losses = [*self._losses[1 - _WINDOW :], _compute_loss(probe)]

    def _compare(self, probe: Probe) -> float | None:
        """Return the probe's rate relative to the bandwidth that other traffic left, or None if that is inconclusive."""
        if probe.counters and diagnose(probe).cause is Cause.FLAPPING:
            return _FLAPPING_RATIO
        if not self.expected:
            return 0.0
        share, cross = probe.bytes_per_second / self.expected, probe.cross_bytes_per_second / self.expected
        if self._losses and _compute_loss(probe) > max(_LOSS_FRACTION, _LOSS_MULTIPLE * median_low(self._losses)):
            return min(share, _LOSSY_RATIO) if cross < _QUIET_FRACTION else None
        if cross >= _BUSY_FRACTION:
            return 1.0 if share >= _MAX_SLOW_RATIO else None
        ratio, waited = share / (1 - cross), probe.cpu_wait_fraction
        is_starved = waited > _STARVED_FRACTION if probe.error else _MAX_SLOW_RATIO * (1 - waited) <= ratio < _MAX_SLOW_RATIO
        return None if is_starved else ratio

    def _compute_threshold(self) -> float:
        logs = [math.log(rate / self.expected) for rate in self._rates if rate] if self.has_baseline and self.expected else []
        sigma = _SIGMAS_PER_MAD * median(map(abs, logs)) if logs else 0.0
        threshold = min(max(math.exp(-_NUM_SIGMAS * sigma), _MIN_SLOW_RATIO), _MAX_SLOW_RATIO)
        return threshold * _HYSTERESIS if self.is_degraded else threshold
