"""Estimates the instance time of a workload's mean request in closed form. It only tells a search where to start. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.workload import find_prefill_capacity


class Cost(NamedTuple):
    """Seconds of an instance with full batches for each phase, and the seconds for which a response then runs."""

    prefill: float
    decode: float
    duration: float

    @property
    def total(self) -> float:
        return self.prefill + self.decode


def estimate_cost(requests: Sequence[Request], spec: ClusterSpec, num_instances: int, tpot_objective: float) -> Cost:
    engine = spec.engine
    prefill = num_instances / find_prefill_capacity(requests, replace(spec, num_prefills=num_instances))
    num_outputs = fmean(each.num_output_tokens for each in requests)
    num_read = fmean(each.num_output_tokens * (each.num_prompt_tokens + each.num_output_tokens / 2) for each in requests)
    seconds = engine.token_seconds * num_outputs + engine.context_seconds * num_read
    spare_seconds = max(tpot_objective - engine.step_seconds, engine.step_seconds / 8)
    num_steps = max(num_outputs / engine.max_sequences, num_read / engine.kv_tokens, seconds / spare_seconds)
    decode = seconds + engine.step_seconds * num_steps
    return Cost(prefill, decode, num_outputs * decode / num_steps)
