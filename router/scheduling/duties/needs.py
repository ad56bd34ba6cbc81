"""Measures how many instances the prefill and the decode of a pool's load each take. Pure.

Every step costs a fixed time, mostly for reading the weights. Decoding therefore takes the fewest instances when their batches
are as large as the KV cache, the batch slots and the TPOT objective allow.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import NamedTuple

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.objective import StepTimes
from kvferry.router.scheduling.estimates.engines import Profile

# The part of each limit that decoding may plan to use. The rest absorbs differences between instances, and bursts.
_MAX_FILL = 0.85
_MAX_OBJECTIVE_FILL = 0.8
# The lowest batch size that vLLM chooses by default, for instances that announce none.
_DEFAULT_SLOTS = 256
# Until this many responses have ended, a stream is expected to grow by at least this many tokens. Short ones end first.
_MIN_RESPONSES = 32
_UNKNOWN_GROWTH_TOKENS = 1024
_MIN_WARMUP_SECONDS = 4.0
_WARMUP_LIFETIMES = 5
# The mean needs fade slowly, to be steady. They restart from the recent ones if the mix of the load has shifted: if decode's
# fraction differs by this part of the smaller phase's, and by at least an instance.
_MEAN_SECONDS = 90.0
_RECENT_SECONDS = 12.0
# If prefills are few and long, both fade more slowly, so that the recent needs rest on the time of this many.
_MIN_RECENT_PREFILLS = 20
_MAX_RECENT_SECONDS = 240.0
_MAX_MEAN_SECONDS = 600.0
_MIN_SHIFT = 0.3
_SETTLING_FADES = 2
_LOAD_SECONDS = 8.0
_LASTING_SECONDS = 900.0
_STALL_FADE_SECONDS = 3.0
_MAX_STALLED_FRACTION = 0.7
# A response should have the slack for this many prefills in a row.
_NUM_TOLERATED_STALLS = 3


class Limit(StrEnum):
    """What bounds a decode batch."""

    KV = "KV cache"
    SLOTS = "batch size"
    TPOT = "TPOT objective"


class Occupancy(NamedTuple):
    """The streams of an instance. ``num_tokens`` allows for their growth."""

    num_streams: float
    num_prompt_tokens: float
    num_tokens: float


class DecodeNeed(NamedTuple):
    num_instances: float
    limit: Limit


def measure_occupancy(record: Record, profile: Profile) -> Occupancy:
    """Return the streams that an instance must have room for, including those that are about to start."""
    backlog = record.backlog
    return _add_unseen(record, profile, backlog.num_decodes - backlog.num_distant, backlog.decode_tokens - backlog.distant_tokens)


def _measure_running(record: Record, profile: Profile) -> Occupancy:
    """Return the streams whose prefill has ended. A queue for prefill is no reason for more instances to decode."""
    backlog = record.backlog
    num_streams = backlog.num_decodes - backlog.num_awaiting_prefill
    return _add_unseen(record, profile, num_streams, backlog.decode_tokens - backlog.awaiting_tokens)


def _add_unseen(record: Record, profile: Profile, num_streams: float, num_prompt_tokens: float) -> Occupancy:
    """Add the streams' growth, and the requests that only the engine has reported."""
    backlog = record.backlog
    num_unseen = 0.0
    if record.is_decoding:
        num_streams += backlog.num_foreign
        num_unseen = backlog.unseen_tokens
    growth = profile.grown_tokens.value
    if len(profile.output_steps) < _MIN_RESPONSES:
        growth = max(growth, _UNKNOWN_GROWTH_TOKENS)
    num_expected = min(num_unseen, 0.0) + num_streams * growth
    num_tokens = max(0.0, num_prompt_tokens + max(num_unseen, num_expected)) if num_streams else 0.0
    if record.is_decoding:
        num_prompt_tokens += backlog.num_foreign * profile.prompt_tokens.value
    return Occupancy(num_streams, num_prompt_tokens, num_tokens)


def count_slots(record: Record) -> float:
    num_slots = record.batch.max_size
    return num_slots if num_slots < math.inf else min(record.batch.num_slots, _DEFAULT_SLOTS * record.num_ranks)


@dataclass(slots=True)
class _Flow:
    """Decoding work per second: the tokens generated, the tokens of KV read, and the time beyond the fixed cost of steps."""

    num_tokens: float = 0.0
    num_read_tokens: float = 0.0
    seconds: float = 0.0

    def add(self, occupancy: Occupancy, step_seconds: float, fixed_seconds: float, running_fraction: float) -> None:
        steps_per_second = running_fraction / step_seconds
        self.num_tokens += occupancy.num_streams * steps_per_second
        self.num_read_tokens += occupancy.num_tokens * steps_per_second
        self.seconds += (step_seconds - fixed_seconds) * steps_per_second


@dataclass(slots=True)
class Split:
    """Fading means of the instances that a load takes.

    Attributes:
        streams: For decoding, and for the prefills that gain nothing from a hand-off.
        nics: For receiving KV.
        prefill: For the other prefills, on instances that are never idle.
        seconds: The time of the samples, which fades too.
    """

    streams: float = 0.0
    nics: float = 0.0
    prefill: float = 0.0
    seconds: float = 0.0

    @property
    def decode(self) -> float:
        return max(self.streams, self.nics)

    @property
    def decode_fraction(self) -> float:
        return self.decode / (self.decode + self.prefill) if self.decode else 0.0

    def add(self, sample: Split, fade_seconds: float) -> None:
        self.seconds = self.seconds * math.exp(-sample.seconds / fade_seconds) + sample.seconds
        gain = sample.seconds / self.seconds
        # A sample is negative if it retracts the work of a refused request.
        self.streams = max(0.0, self.streams + gain * (sample.streams - self.streams))
        self.nics = max(0.0, self.nics + gain * (sample.nics - self.nics))
        self.prefill = max(0.0, self.prefill + gain * (sample.prefill - self.prefill))


@dataclass(slots=True)
class _Counters:
    prefill_seconds: float
    separable_seconds: float
    received_seconds: float
    queued_seconds: float
    stalled_fraction: float = 0.0


@dataclass(slots=True)
class Needs:
    """What a pool's load takes, in instances of its mean size. Each is proportional to the request rate.

    Attributes:
        current: For the streams that run now.
        mean: Since the mix of the load last shifted. Idle time does not count.
        recent: The same, over the shortest time that single requests do not dominate.
        lasting: Over the last quarter of an hour of load, whatever shifts it had.
        load: Over the last few seconds, including idle time.
        is_known: Enough responses have ended for ``mean`` to be meaningful.
        stall_tolerance: The part of a decoding instance's spare time that prefills can use within the TPOT objective.
        num_backlogged: The instances that the queued prefills will keep busy for the next few seconds.
        sizes: Each instance's capacity for streams, relative to the mean.
    """

    current: DecodeNeed = field(default=DecodeNeed(0.0, Limit.KV))
    mean: Split = field(default_factory=Split)
    lasting: Split = field(default_factory=Split)
    recent: Split = field(default_factory=Split)
    load: Split = field(default_factory=Split)
    is_known: bool = False
    stall_tolerance: float = 0.0
    num_backlogged: float = 0.0
    sizes: dict[Record, float] = field(default_factory=dict)
    _counters: dict[Record, _Counters] = field(default_factory=dict)
    _settling_seconds: float = 0.0

    def update(self, records: Sequence[Record], profile: Profile, steps: StepTimes, seconds: float, now: float) -> None:
        """Take a sample, ``seconds`` after the previous one."""
        fixed_seconds = steps.idle
        flow = _Flow()
        prefill_seconds = 0.0
        separable_seconds = 0.0
        received_seconds = 0.0
        previous = self._counters
        self._counters = {}
        for record in records:
            backlog = record.backlog
            counters = _Counters(
                backlog.total_prefill_seconds,
                backlog.total_separable_seconds,
                backlog.total_received_seconds,
                max(0.0, backlog.busy_until - now),
            )
            before = previous.get(record, counters)
            self._counters[record] = counters
            own_seconds = counters.prefill_seconds - before.prefill_seconds
            prefill_seconds += own_seconds
            separable_seconds += counters.separable_seconds - before.separable_seconds
            received_seconds += counters.received_seconds - before.received_seconds
            stalled_seconds = own_seconds + before.queued_seconds - counters.queued_seconds
            stalled_fraction = max(0.0, min(stalled_seconds / seconds, 1.0))
            counters.stalled_fraction = _smooth(before.stalled_fraction, stalled_fraction, seconds, _STALL_FADE_SECONDS)
            occupancy = _measure_running(record, profile)
            if occupancy.num_streams > 0:
                step_seconds = max(fixed_seconds, profile.step.predict(1.0, occupancy.num_streams, occupancy.num_prompt_tokens))
                flow.add(occupancy, step_seconds, fixed_seconds, 1 - min(counters.stalled_fraction, _MAX_STALLED_FRACTION))
        self.num_backlogged = sum(min(1.0, each.queued_seconds / _LOAD_SECONDS) for each in self._counters.values())
        capacity = self._measure_sizes([each for each in records if each.instance.role.decodes])
        self.current = _count_decoders(flow, capacity, fixed_seconds, steps.objective)
        self.stall_tolerance = _estimate_stall_tolerance(profile, steps)
        decode = self.current.num_instances + (prefill_seconds - separable_seconds) / seconds
        sample = Split(decode, received_seconds / seconds / _MAX_FILL, separable_seconds / seconds, seconds)
        self.load.add(sample, _LOAD_SECONDS)
        if flow.num_tokens or prefill_seconds:
            self._add_sample(sample, profile.stall_seconds.value, len(records))
        if not self.is_known and self._has_warmed_up(profile):
            self.is_known = True
            self.mean = replace(self.load)
            self.recent = replace(self.load)
            self.lasting = replace(self.load)

    def _has_warmed_up(self, profile: Profile) -> bool:
        """Return whether streams have had time to accumulate. Until then, decode seems to need too little."""
        lifetime = profile.fixed_step_seconds * 2 * profile.grown_tokens.value  # That of a typical running stream.
        min_seconds = max(_MIN_WARMUP_SECONDS, min(_WARMUP_LIFETIMES * lifetime, _MEAN_SECONDS / 2))
        return len(profile.output_steps) >= _MIN_RESPONSES and self.mean.seconds >= min_seconds

    def _add_sample(self, sample: Split, stall_seconds: float, num_instances: int) -> None:
        num_busy = max(self.recent.prefill, self.recent.decode, 1e-9)
        recent_seconds = max(_RECENT_SECONDS, min(_MIN_RECENT_PREFILLS * stall_seconds / num_busy, _MAX_RECENT_SECONDS))
        self.mean.add(sample, min(recent_seconds * _MEAN_SECONDS / _RECENT_SECONDS, _MAX_MEAN_SECONDS))
        self.recent.add(sample, recent_seconds)
        self.lasting.add(sample, _LASTING_SECONDS)
        fraction = self.mean.decode_fraction
        min_shift = max(_MIN_SHIFT * min(fraction, 1 - fraction), 1 / num_instances)
        if abs(self.recent.decode_fraction - fraction) > min_shift:
            self._settling_seconds = _SETTLING_FADES * recent_seconds
        if self._settling_seconds > 0:  # The recent needs still have some of the earlier mix.
            self._settling_seconds -= sample.seconds
            self.mean = replace(self.recent)

    def _measure_sizes(self, decodes: Sequence[Record]) -> tuple[float, float]:
        """Update ``sizes``, and return the mean batch slots and KV tokens of the instances."""
        slots = [count_slots(each) for each in decodes]
        known = [each.backlog.capacity_tokens for each in decodes if each.backlog.capacity_tokens < math.inf]
        mean_slots = sum(slots) / len(slots) if slots else _DEFAULT_SLOTS
        mean_tokens = sum(known) / len(known) if known else math.inf
        self.sizes = {}
        for record, num_slots in zip(decodes, slots, strict=True):
            num_tokens = record.backlog.capacity_tokens
            self.sizes[record] = min(num_slots / mean_slots, num_tokens / mean_tokens if num_tokens < math.inf else math.inf)
        return mean_slots, mean_tokens


def _count_decoders(flow: _Flow, capacity: tuple[float, float], fixed_seconds: float, objective: float) -> DecodeNeed:
    """Return the instances for a flow, which is its own time plus the fixed time of the fewest steps that each limit allows."""
    num_slots, num_tokens = capacity
    variable_seconds = max(_MAX_OBJECTIVE_FILL * objective - fixed_seconds, fixed_seconds / 8)
    steps = {
        Limit.KV: flow.num_read_tokens / (_MAX_FILL * num_tokens),
        Limit.SLOTS: flow.num_tokens / (_MAX_FILL * num_slots),
        Limit.TPOT: flow.seconds / variable_seconds,
    }
    limit = max(steps, key=steps.__getitem__)
    return DecodeNeed(flow.seconds + fixed_seconds * steps[limit], limit)


def _estimate_stall_tolerance(profile: Profile, steps: StepTimes) -> float:
    """Return nearly 1 if the median response has slack for many prefills, and nearly 0 if a single one would use it up."""
    if not profile.output_steps or steps.objective <= steps.idle:
        return 0.0
    slack_seconds = (1 + profile.output_steps.get_quantile(0.5)) * (steps.objective - steps.idle)
    return slack_seconds / (slack_seconds + _NUM_TOLERATED_STALLS * profile.stall_seconds.value)


def _smooth(mean: float, sample: float, seconds: float, fade_seconds: float) -> float:
    return sample + (mean - sample) * math.exp(-seconds / fade_seconds)
