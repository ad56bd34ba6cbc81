"""Pairs the work of each of vLLM's steps with its time, so that routers can fit the engine's step curve. Pure (no I/O).

It reads only what the scheduler has on the CPU. A step that only decodes takes no Python loop over its requests.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from kvferry.common.protocol.steps import StepMeter, StepTotals
from kvferry.types import RequestId
from kvferry.workers.vllm.compat.types import Request, Step
from kvferry.workers.vllm.hooks.events import SchedulerHooks
from kvferry.workers.vllm.prompt_meter import StepTime

_MAX_STEPS_IN_FLIGHT = 64
# vLLM tells a connector nothing about accepted draft tokens, so each step follows the output of this many requests.
_NUM_SAMPLED_REQUESTS = 4


class _Work(NamedTuple):
    step: Step
    num_sequences: int
    num_context_tokens: int
    num_prompt_tokens: int = 0
    num_pairs: int = 0


class StepRecorder(SchedulerHooks):
    """The hooks that fill ``meter``. ``requests`` has the scheduler's unfinished requests."""

    def __init__(self, requests: Mapping[RequestId, Request], *, is_pipelined: bool) -> None:
        self.meter = StepMeter()
        self._requests = requests
        self._is_pipelined = is_pipelined
        self._in_flight: deque[_Work] = deque(maxlen=_MAX_STEPS_IN_FLIGHT)
        self._rng = random.Random(0)
        self._sampled: list[tuple[Request, int]] = []  # Requests of the oldest step, and their output tokens before it.
        self._decode_seconds = math.inf  # The time of the latest step that only decoded.
        self._overlaps_previous = False  # Whether the oldest step was launched before the previous one had ended.
        self._launch_seconds = 0.0  # What the oldest step has spent before the end of the previous one.

    def plan_step(self, step: Step, _metadata: object) -> None:
        self._in_flight.append(_measure_work(step))
        if len(self._in_flight) == 1:
            self._sample_requests(step)

    def end_step(self, time: StepTime | None) -> None:
        if not self._in_flight:
            return
        work = self._in_flight.popleft()
        has_successor = any(each.step.total_num_scheduled_tokens for each in self._in_flight)
        # The last of some overlapping steps seems short if it has run during its launch, as in an eager engine.
        is_tail = self._overlaps_previous and not (has_successor or work.num_prompt_tokens)
        self._overlaps_previous = has_successor and time is not None
        if time is not None and not is_tail:
            self._record(work, time)
        self._sampled.clear()
        if self._in_flight:
            self._sample_requests(self._in_flight[0].step)

    def _record(self, work: _Work, time: StepTime) -> None:
        seconds = time.seconds + self._launch_seconds
        self._launch_seconds = 0.0
        # Running requests also wait while the scheduler works between two steps. A longer gap is a pause.
        if work.step.scheduled_cached_reqs.req_ids and time.gap_seconds < seconds:
            seconds += time.gap_seconds
        num_steps = 1.0
        if not work.num_prompt_tokens:
            if self._is_pipelined:
                num_steps = self._compute_batch_share(work)
            else:
                seconds = self._deduct_launch(seconds)
        num_generated = work.num_sequences * self._measure_gain()
        totals = StepTotals(
            num_steps, seconds, work.num_sequences, work.num_context_tokens, num_generated, work.num_prompt_tokens, work.num_pairs
        )
        self.meter.add(totals)

    def _compute_batch_share(self, work: _Work) -> float:
        """Return the fraction of a step that a microbatch is. A whole step gives each sequence in the pipeline one turn."""
        req_ids = set(work.step.num_scheduled_tokens)
        num_sequences = work.num_sequences
        for other in self._in_flight:
            req_ids.update(other.step.num_scheduled_tokens)
            num_sequences += other.num_sequences
        return work.num_sequences / min(len(req_ids), num_sequences)

    def _deduct_launch(self, seconds: float) -> float:
        """Return a decode step's own time. With async scheduling, its output waits until the next step has been launched.

        That takes long for a prefill, which therefore gets the time by which this step exceeds the previous one.
        """
        if self._in_flight and self._in_flight[0].num_prompt_tokens:
            self._launch_seconds = max(0.0, seconds - self._decode_seconds)
        else:
            self._decode_seconds = seconds
        return seconds - self._launch_seconds

    def _sample_requests(self, step: Step) -> None:
        req_ids = step.scheduled_cached_reqs.req_ids
        if not (step.scheduled_spec_decode_tokens and req_ids):
            return
        for req_id in self._rng.choices(req_ids, k=_NUM_SAMPLED_REQUESTS):
            request = self._requests.get(req_id)
            if request is not None and (num_outputs := request.num_output_tokens):
                self._sampled.append((request, num_outputs))

    def _measure_gain(self) -> float:
        """Return the mean number of tokens that a sequence has gained in the step that has just ended."""
        if not self._sampled:
            return 1.0
        gains = [max(1, request.num_output_tokens - num_before) for request, num_before in self._sampled]
        return float(sum(gains) / len(gains))


def _measure_work(step: Step) -> _Work:
    """Describe a step. A request that computes one token besides its drafts decodes, as it does right after a hand-off."""
    scheduled = step.num_scheduled_tokens
    drafts = step.scheduled_spec_decode_tokens
    running = step.scheduled_cached_reqs
    num_sequences = len(scheduled)
    num_context_tokens = sum(running.num_computed_tokens)
    for request in step.scheduled_new_reqs:
        num_context_tokens += request.num_computed_tokens
    if step.total_num_scheduled_tokens == num_sequences + sum(map(len, drafts.values())):
        return _Work(step, num_sequences, num_context_tokens)
    computed = dict(zip(running.req_ids, running.num_computed_tokens, strict=True))
    computed.update((each.req_id, each.num_computed_tokens) for each in step.scheduled_new_reqs)
    num_prompt_tokens = 0
    num_pairs = 0
    for req_id, num_tokens in scheduled.items():
        if num_tokens > 1 and num_tokens > 1 + len(drafts.get(req_id, ())):
            num_earlier = computed.get(req_id, 0)
            num_sequences -= 1
            num_context_tokens -= num_earlier
            num_prompt_tokens += num_tokens
            num_pairs += num_tokens * num_earlier + num_tokens * (num_tokens - 1) // 2
    return _Work(step, num_sequences, num_context_tokens, num_prompt_tokens, num_pairs)
