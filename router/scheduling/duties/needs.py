"""Measures how many instances the prefill and the decode of a pool's load each take. Pure.

Every step costs a fixed time, mostly for reading the weights. Decoding therefore takes the fewest instances when their batches
are as large as the KV cache, the batch slots and an operator's TPOT objective allow.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from kvferry.router.estimates.engines import Profile
from kvferry.router.estimates.fits import NUM_SETTLING_SAMPLES
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.occupancy import measure_occupancy

DEFAULT_SLOTS = 256
"""The lowest batch size that vLLM chooses by default, for instances that announce none."""

RECENT_SECONDS = 30.0
"""The time constant of ``Needs.recent``. It is about a scrape interval, so that a scrape neither misses nor inflates a burst."""

# The part of each limit that decoding may plan to use. The rest absorbs differences between instances, and bursts.
_MAX_FILL = 0.85
_LOAD_SECONDS = 8.0
_TYPICAL_SECONDS = 300.0
_LASTING_SECONDS = 900.0
# A response should have the slack for this many prefills in a row.
_NUM_TOLERATED_STALLS = 3


@dataclass(slots=True)
class Split:
    """Fading means of the instances that a load takes.

    Attributes:
        streams: For decoding.
        nics: For receiving KV.
        prefill: For prefills, on instances that are never idle.
        seconds: The time of the samples, which fades too.
        requests: The requests per second that its model's instances have received.
    """

    streams: float = 0.0
    nics: float = 0.0
    prefill: float = 0.0
    seconds: float = 0.0
    requests: float = 0.0

    @property
    def decode(self) -> float:
        return max(self.streams, self.nics)

    def add(self, sample: Split, fade_seconds: float) -> None:
        self.seconds = self.seconds * math.exp(-sample.seconds / fade_seconds) + sample.seconds
        gain = sample.seconds / self.seconds
        # A sample is negative if it retracts the work of a refused request.
        self.streams = max(0.0, self.streams + gain * (sample.streams - self.streams))
        self.nics = max(0.0, self.nics + gain * (sample.nics - self.nics))
        self.prefill = max(0.0, self.prefill + gain * (sample.prefill - self.prefill))
        self.requests += gain * (sample.requests - self.requests)


@dataclass(slots=True)
class Needs:
    """What a pool's load takes, in instances. Each is proportional to the request rate.

    Attributes:
        lasting: Over the last quarter of an hour of load.
        load: Over the last few seconds, including idle time.
        is_known: Enough responses have ended for ``lasting`` to be meaningful.
        stall_tolerance: The part of a decoding instance's spare time that prefills can use within the TPOT objective.
        recent: Over the last half minute, including idle time.
        typical: Over the last minutes, which span many responses and so show what a request costs.
        idle_seconds: For how long the pool has had no request.
    """

    lasting: Split = field(default_factory=Split)
    load: Split = field(default_factory=Split)
    is_known: bool = False
    stall_tolerance: float = 0.0
    recent: Split = field(default_factory=Split)
    typical: Split = field(default_factory=Split)
    idle_seconds: float = math.inf
    _num_requests: int | None = None
    _totals: dict[Record, tuple[float, float]] = field(default_factory=dict)  # The seconds of prefill and of receiving.

    def update(self, records: Sequence[Record], profile: Profile, tpot_objective: float, seconds: float, now: float) -> None:
        """Take a sample, ``seconds`` after the previous one. ``tpot_objective`` is the operator's, or 0."""
        sample = Split(seconds=seconds)
        if self._num_requests is not None:
            sample.requests = max(0, profile.num_requests - self._num_requests) / seconds
        # Requests can end before a new pool's first sample. They give no rate, but show that it is in use.
        has_new_requests = profile.num_requests > (self._num_requests or 0)
        self._num_requests = profile.num_requests
        running_streams = 0.0  # Without the requests that queue inside an engine, whose number has no bound.
        earlier = self._totals
        self._totals = {
            each: (each.backlog.prefills.total_prefill_seconds, each.backlog.handoffs.total_received_seconds) for each in records
        }
        for record, totals in self._totals.items():
            before = earlier.get(record, totals)
            sample.prefill += (totals[0] - before[0]) / seconds
            sample.nics += (totals[1] - before[1]) / seconds / _MAX_FILL
            if record.instance.role.decodes and (record.backlog.decodes.num_decodes or record.backlog.decodes.num_foreign):
                streams = _measure_streams(record, profile, tpot_objective, now)
                sample.streams += streams
                running_streams += min(streams, 1 / _MAX_FILL)
        self.load.add(sample, _LOAD_SECONDS)
        served = replace(sample, streams=running_streams)
        self.recent.add(served, RECENT_SECONDS)
        self.typical.add(served, _TYPICAL_SECONDS)
        is_used = has_new_requests or sample.streams or any(each.load for each in records)
        self.idle_seconds = 0.0 if is_used else self.idle_seconds + seconds
        # Short responses end first, so at first decode seems to need too little.
        self.is_known = len(profile.output_steps) >= NUM_SETTLING_SAMPLES
        if self.is_known and (sample.streams or sample.prefill):
            self.lasting.add(sample, _LASTING_SECONDS)
            self.stall_tolerance = _estimate_stall_tolerance(profile, tpot_objective)


def _measure_streams(record: Record, profile: Profile, tpot_objective: float, now: float) -> float:
    """Return the tokens per second that an instance generates, as a part of what it would with a full batch and no prefills."""
    decodes = record.backlog.decodes
    occupancy = measure_occupancy(record, profile)
    num_running = occupancy.num_sequences - (decodes.num_awaiting_prefill - decodes.num_distant)
    if num_running <= 0:  # A queue for prefill is no reason for more instances to decode.
        return 0.0
    running_share = num_running / occupancy.num_sequences
    num_sequences = num_running / record.num_ranks
    num_tokens = running_share * occupancy.context_tokens / record.num_ranks
    step = profile.predict_step(num_sequences, num_tokens)
    fill = running_share * occupancy.measure_fill()
    if occupancy.max_sequences == math.inf:
        fill = max(fill, num_sequences / DEFAULT_SLOTS)
    if tpot_objective:
        idle = profile.fixed_step_seconds
        fill = max(fill, (step - idle) / max(tpot_objective * profile.tokens_per_step.value - idle, idle / 8))
    fill /= _MAX_FILL
    full_step = profile.predict_step(num_sequences / fill, num_tokens / fill)
    return (1 - record.backlog.prefills.get_utilization(now)) * fill * max(1.0, full_step / step)


def _estimate_stall_tolerance(profile: Profile, tpot_objective: float) -> float:
    """Return nearly 1 if the median response has slack for many prefills, and nearly 0 if a single one would use it up."""
    if not tpot_objective:
        return 1.0
    slack_seconds = (1 + profile.output_steps.get_quantile(0.5)) * max(0.0, tpot_objective - profile.fixed_step_seconds)
    return slack_seconds and slack_seconds / (slack_seconds + _NUM_TOLERATED_STALLS * profile.stall_seconds.value)
