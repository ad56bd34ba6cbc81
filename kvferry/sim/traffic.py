"""A workload that can be replayed at any rate, for long enough to reach a steady state, and with a mix that may shift."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count, islice

from xxhash import xxh64_intdigest

from kvferry.errors import ConfigError
from kvferry.sim.config import PlanConfig
from kvferry.sim.costs import Cost, estimate_cost
from kvferry.sim.inputs import Workload, load_workload
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.model.timing import EngineSpec
from kvferry.sim.workload import Chats, measure_rate, set_rate

_NUM_SAMPLED = 2000
_MIN_REQUESTS = 2000
_MAX_REQUESTS = 100_000
# A run lasts at least this long, and this many responses in a row. Otherwise it ends before an overload has filled the queues.
_MIN_SECONDS = 60.0
_MIN_DURATIONS = 10
_NUM_PHASES = 4
_LONG_OUTPUTS = Chats(system_tokens=0, user_tokens=2048, output_tokens=3000, num_turns=1.0)


@dataclass(frozen=True, slots=True)
class Traffic:
    """One window of requests, or two that alternate every ``shift_seconds``.

    Attributes:
        costs: Of each window's mean request. Their rates are in inverse proportion, so that each loads the instances equally.
    """

    workload: Workload
    costs: Sequence[Cost]
    shift_seconds: float = 0.0

    @property
    def cost(self) -> Cost:
        """The cost of the mean request of a whole run."""
        weights = [1 / each.total for each in self.costs]
        means = (sum(map(math.prod, zip(weights, each, strict=True))) / sum(weights) for each in zip(*self.costs, strict=True))
        return Cost(*means)

    def describe(self) -> str:
        if not self.shift_seconds:
            return f"Each run has {len(self.workload.windows[0]):,} requests."
        return (
            f"Each run has {_NUM_PHASES} phases of {self.shift_seconds:g} s. Every second one has generated prompts of "
            f"{_LONG_OUTPUTS.user_tokens:,} tokens with outputs of {_LONG_OUTPUTS.output_tokens:,}, "
            f"at {self.costs[0].total / self.costs[1].total:.2g} times the rate."
        )

    def pace(self, rate: float) -> list[Request]:
        """Return the requests of a run with this mean rate."""
        if not self.shift_seconds:
            return set_rate(self.workload.windows[0], rate)
        streams = [_repeat(each) for each in self.workload.windows]
        requests: list[Request] = []
        for phase in range(_NUM_PHASES):
            phase_rate = rate * self.cost.total / self.costs[phase % 2].total
            taken = list(islice(streams[phase % 2], max(2, round(phase_rate * self.shift_seconds))))
            is_timed = taken[-1].seconds > taken[0].seconds
            for each in set_rate(taken, len(taken) / self.shift_seconds) if is_timed else taken:
                seconds = phase * self.shift_seconds + (each.seconds if is_timed else 0.0)
                requests.append(replace(each, number=len(requests), seconds=seconds))
        return requests

    def find_warnings(self, engine: EngineSpec, prefill_engine: EngineSpec | None, rate: float) -> Iterator[str]:
        requests = self.workload.windows[0]
        yield from describe_oversized(requests, engine, prefill_engine)
        if rate and not self.shift_seconds and (seconds := len(requests) / rate) < _count_steady_seconds(self.cost) / 2:
            yield f"A run lasts only {seconds:.3g} s, so a sustained rate may be lower. Raise --requests."


def describe_oversized(requests: Sequence[Request], engine: EngineSpec, prefill_engine: EngineSpec | None) -> Iterator[str]:
    """Warn of the requests that exceed an instance's KV cache, and again if more exceed that of a prefill instance."""
    num_oversized = _count_oversized(requests, engine)
    if num_oversized:
        yield f"{num_oversized:,} requests do not fit into an instance's {_describe_cache(engine)}, and count as unserved."
    if prefill_engine is None:
        return
    num_prefill_oversized = _count_oversized(requests, prefill_engine)
    if num_prefill_oversized > num_oversized:
        yield (
            f"{num_prefill_oversized:,} requests do not fit into a prefill instance's {_describe_cache(prefill_engine)}, "
            "and count as unserved in a cluster that has one. Raise --prefill-gpus."
        )


def _count_oversized(requests: Sequence[Request], engine: EngineSpec) -> int:
    return sum(each.num_kv_tokens > engine.max_request_tokens for each in requests)


def _describe_cache(engine: EngineSpec) -> str:
    unit = "tokens per data-parallel rank" if engine.num_ranks > 1 else "tokens"
    return f"KV cache of {engine.max_request_tokens:,} {unit}"


def load_traffic(config: PlanConfig, spec: ClusterSpec, num_instances: int) -> Traffic:
    """Load as many requests as the instances need for a steady state. A trace that has too few is repeated.

    Raises:
        ConfigError: The trace is unreadable, or a run would be too large.
        InvalidRequestError: The trace is malformed.
    """

    def estimate(requests: Sequence[Request]) -> Cost:
        return estimate_cost(requests, spec, num_instances, config.tpot_objective)

    sampled = estimate(load_workload(config, 1, _NUM_SAMPLED).windows[0])
    seconds = _NUM_PHASES / 2 * config.shift if config.shift else _count_steady_seconds(sampled)
    num_needed = round(seconds * num_instances / sampled.total)
    num_requests = config.requests or max(_MIN_REQUESTS, min(num_needed, _MAX_REQUESTS))
    workload = load_workload(config, 1, num_requests)
    windows = [list(islice(_repeat(workload.windows[0]), num_requests))]
    if config.shift:
        num_long = round(seconds * num_instances / estimate(_LONG_OUTPUTS.generate(_NUM_SAMPLED, config.block_tokens, 0)).total)
        if max(num_needed, num_long) > _MAX_REQUESTS:
            raise ConfigError(f"a run would have over {_MAX_REQUESTS:,} requests of one kind", hint="Lower --shift or --gpus.")
        generated = _LONG_OUTPUTS.generate(max(_MIN_REQUESTS, num_long), config.block_tokens, config.seed)
        windows.append([replace(each, keys=()) for each in generated])
    return Traffic(replace(workload, windows=windows), list(map(estimate, windows)), config.shift or 0.0)


def _count_steady_seconds(cost: Cost) -> float:
    return max(_MIN_SECONDS, _MIN_DURATIONS * cost.duration)


def _repeat(requests: Sequence[Request]) -> Iterator[Request]:
    """Yield the requests for ever. Each repetition has other block keys, so it finds nothing of the earlier ones cached."""
    period = len(requests) / measure_rate(requests)
    yield from requests
    for round_number in count(1):
        for each in requests:
            keys = tuple(xxh64_intdigest(b"%d" % key, round_number) for key in each.keys)
            number = each.number + round_number * len(requests)
            yield replace(each, number=number, seconds=each.seconds + round_number * period, keys=keys)
