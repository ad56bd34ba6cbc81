"""Detects a drop in one link's bandwidth, and its recovery, from a series of probes. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import takewhile
from operator import attrgetter
from statistics import median, median_high
from typing import NamedTuple

from kvferry.common.protocol.links import Probe
from kvferry.router.links.busy_ports import Transfers
from kvferry.router.links.comparison import MAX_SLOW_RATIO, Comparison, Conditions
from kvferry.router.links.polish import End

_MIN_BASELINE = 3
_MAX_BASELINE = 15
# A probe is slow below half of the prediction. On a noisy link it must also be three standard deviations below it.
_MIN_SLOW_RATIO = 0.25
_NUM_SIGMAS = 3
_SIGMAS_PER_MAD = 1.4826
_HYSTERESIS = 1.2
_WINDOW = 5
_NUM_SLOW_TO_DEGRADE = 3
_NUM_GOOD_TO_CLEAR = 2
# Bursts of other traffic can mask a fault in several probes. A port that stays busy for longer is left to the routine probes.
_MAX_REPEATS = 3
_MIN_RATIO = 0.01
# A link that has always been slower than the fleet is eventually taken to be built that way.
_ACCEPT_SECONDS = 3600.0


class _Verdict(NamedTuple):
    at: float
    ratio: float
    is_slow: bool
    is_severe: bool
    is_doubtful: bool
    has_moved_data: bool


@dataclass(slots=True, eq=False)
class LinkSeries:
    """The probes of one rail from a sender to a receiver.

    Attributes:
        expected: Bytes per second on an idle link: its own baseline, or the fleet's until it has one.
        slow_since: Time of the first probe of the current slow period.
        last_slow: The latest slow probe.
        is_busy: The latest probe was inconclusive because of other traffic or a lack of CPU.
        shared_rate: What the link got from a busy port, if its latest verdict rests on that port's transfers.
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
    shared_rate: float | None = None
    _num_excused: int = 0
    _usual: list[Conditions] = field(default_factory=list)
    _rates: list[float] = field(default_factory=list)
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
    def is_dead(self) -> bool:
        """Whether the bad probes of the current slow period have all failed, and no slow transfer has got through."""
        return not any(each.is_slow and each.has_moved_data for each in self._verdicts if each.at >= self.slow_since)

    @property
    def is_persistent(self) -> bool:
        """Whether its probes justify an incident without support from other links."""
        return self._num_slow > _NUM_SLOW_TO_DEGRADE

    @property
    def num_severe(self) -> int:
        """The number of probes in a row, up to the latest, that failed or were far too slow."""
        return len(list(takewhile(attrgetter("is_severe"), reversed(self._verdicts))))

    @property
    def is_doubtful(self) -> bool:
        """Whether its hosts were overloaded during the latest conclusive probe."""
        return bool(self._verdicts) and self._verdicts[-1].is_doubtful

    @property
    def _num_slow(self) -> int:
        return sum(each.is_slow and not each.is_doubtful for each in self._verdicts)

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

    def add(self, probe: Probe, at: float, fleet_rate: float, transfers: Transfers | None = None) -> None:
        """Judge a probe. ``fleet_rate`` is the median of comparable links, or 0 if there are too few."""
        self.last = probe
        self.probed_at = at
        rate = probe.bytes_per_second
        if rate and not self.has_baseline and at - self.slow_since > _ACCEPT_SECONDS:
            self._rates.append(rate)
        self.expected = self.usual_rate if self.has_baseline else fleet_rate or self.usual_rate
        threshold = self._compute_threshold()
        transfers = transfers or Transfers()
        outcome = Comparison(probe, transfers, self.expected, self._usual).judge(threshold)
        ratio = outcome.ratio
        self.is_busy = ratio is None
        is_slow = ratio is not None and ratio < threshold
        is_excused = not is_slow and probe.path != "shm" and rate < threshold * self.expected
        # Repeats would only add to the load of an overloaded host.
        self._num_excused = self._num_excused + 1 if is_excused and not outcome.is_doubtful else 0
        if outcome.is_starved and not self.is_degraded:
            self._retract_slow_verdict()
        if ratio is None:
            return
        self.shared_rate = outcome.shared_rate
        # The transfers beside the first failed probe, and any at full speed, may be from before the fault.
        has_slow_transfer = self.is_unsettled and 0 < transfers.own_rate < threshold * self.expected
        has_moved_data = not probe.error or has_slow_transfer
        verdict = _Verdict(at, max(ratio, _MIN_RATIO), is_slow, outcome.is_severe, outcome.is_doubtful, has_moved_data)
        self._verdicts = [*self._verdicts[1 - _WINDOW :], verdict]
        if is_slow:
            self.last_slow = probe
            self.slow_since = min(self.slow_since, at)
            self.is_degraded |= self._num_slow >= _NUM_SLOW_TO_DEGRADE
        elif not any(each.is_slow for each in self._verdicts[-(_WINDOW if self.is_degraded else _NUM_GOOD_TO_CLEAR) :]):
            self.is_degraded = False
            self.slow_since = math.inf
            self.last_slow = None
            # The baseline describes an idle link. Other traffic can explain a lower rate, but is no evidence for a higher one.
            idle_rate = max(rate, min(rate + probe.cross_bytes_per_second, self.expected))
            self._rates = [*self._rates[1 - _MAX_BASELINE :], idle_rate]
            self._usual = [*self._usual[1 - _WINDOW :], Conditions.of(probe)]

    def _retract_slow_verdict(self) -> None:
        """Cancel one slow probe for a starved one. Otherwise the few whose starvation was underestimated would add up."""
        slow = [each for each in self._verdicts if each.is_slow]
        if slow:
            self._verdicts.remove(slow[0])
        if len(slow) <= 1:
            self.slow_since = math.inf
            self.last_slow = None

    def _compute_threshold(self) -> float:
        logs = [math.log(rate / self.expected) for rate in self._rates if rate] if self.has_baseline and self.expected else []
        sigma = _SIGMAS_PER_MAD * median(map(abs, logs)) if logs else 0.0
        threshold = min(max(math.exp(-_NUM_SIGMAS * sigma), _MIN_SLOW_RATIO), MAX_SLOW_RATIO)
        return threshold * _HYSTERESIS if self.is_degraded else threshold
