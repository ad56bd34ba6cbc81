"""Ordinary inputs on which the pool of release 0.6 lost to a balancer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from kvferry.sim.model.spec import ClosedLoop, ClusterSpec, Request, Slowdown
from kvferry.sim.model.timing import EngineSpec
from kvferry.sim.results import Objectives
from tests.sim.placement.engines import DENSE, EXPERTS, PACED, get_engine
from tests.sim.placement.loads import spread_arrivals
from tests.sim.placement.scenario import WARM_UP, Phase, Scenario

_START = 3.0
_GPU_OBJECTIVES = Objectives(2.0, 4096, 0.05)
_PACED_OBJECTIVES = Objectives(5.0, 4096, 0.4)


def _build_pool(engine: EngineSpec, num_instances: int, **fields: Any) -> ClusterSpec:
    return ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=num_instances, nic_bandwidth=12.5e9, **fields)


def _repeat(num_requests: int, seconds: float, num_prompt: int, num_output: int, **fields: Any) -> list[Request]:
    """Return requests like those of ``vllm bench serve --ignore-eos``."""
    request = Request(0, seconds, num_prompt, num_output, max_tokens=num_output, ignores_eos=True, **fields)
    return [replace(request, number=number) for number in range(num_requests)]


def _warm_up(num_requests: int, rate: float, num_prompt: int, num_output: int) -> Phase:
    requests = [replace(each, number=-1 - each.number) for each in _repeat(num_requests, 0.0, num_prompt, num_output)]
    return Phase(WARM_UP, spread_arrivals(Random(0), requests, _START, rate))


def _build_burst() -> Scenario:
    phase = Phase("burst", _repeat(500, _START, 1024, 1024))
    return Scenario("burst", DENSE, _build_pool(get_engine(DENSE), 4), [phase], Objectives(20.0, 4096, 0.05))


def _build_small_burst() -> Scenario:
    cluster = _build_pool(replace(get_engine(PACED), max_sequences=22), 4)
    return Scenario("small-burst", PACED, cluster, [Phase("burst", _repeat(44, _START, 180, 180))], _PACED_OBJECTIVES)


def _build_waves() -> Scenario:
    """Two full batches for each instance. One request too many on any of them takes a third."""
    cluster = _build_pool(replace(get_engine(PACED), max_sequences=12, max_batched_tokens=256), 4)
    return Scenario("waves", PACED, cluster, [Phase("burst", _repeat(96, _START, 96, 64))], _PACED_OBJECTIVES)


def _build_one_token() -> Scenario:
    requests = spread_arrivals(Random(0), _repeat(600, 0.0, 2048, 1), _START, 10.0)
    return Scenario("one-token", DENSE, _build_pool(get_engine(DENSE), 2), [Phase("steady", requests)], _GPU_OBJECTIVES)


def _build_quiet_spell() -> Scenario:
    quiet = _warm_up(60, 0.5, 8192, 1024)
    requests = spread_arrivals(Random(1), _repeat(700, 0.0, 8192, 1024), quiet.requests[-1].seconds, 11.0)
    phases = [quiet, Phase("steady", requests)]
    return Scenario("quiet-spell", EXPERTS, _build_pool(get_engine(EXPERTS), 8), phases, _GPU_OBJECTIVES)


def _build_samples() -> Scenario:
    phases = [_warm_up(30, 0.5, 64, 16), Phase("burst", _repeat(16, 100.0, 64, 64, num_samples=16))]
    return Scenario("samples", PACED, _build_pool(get_engine(PACED), 4), phases, _PACED_OBJECTIVES)


def _build_adapters() -> Scenario:
    warm_up = _warm_up(100, 1.0, 1024, 16)
    requests = spread_arrivals(Random(0), _repeat(16, 0.0, 1024, 1024), warm_up.requests[-1].seconds + 1, 4.0)
    requests = [replace(each, adapter=f"adapter-{each.number % 8}") for each in requests]
    cluster = _build_pool(replace(get_engine(DENSE), max_adapters=2), 4)
    return Scenario("adapters", DENSE, cluster, [warm_up, Phase("burst", requests)], _GPU_OBJECTIVES)


def _build_slow_instance() -> Scenario:
    cluster = _build_pool(get_engine(PACED), 2, slowdowns=(Slowdown("both-0", 3.0, 95.0),))
    phases = [_warm_up(30, 0.5, 64, 16), Phase("closed-loop", _repeat(192, 100.0, 64, 64, loop=ClosedLoop(0, 24)))]
    return Scenario("slow-instance", PACED, cluster, phases, _PACED_OBJECTIVES)


def _build_cold_instance() -> Scenario:
    warm_up = _warm_up(100, 1.0, 1024, 16)
    joins_at = warm_up.requests[-1].seconds + 1
    cluster = _build_pool(get_engine(DENSE), 3, late_instances=("both-0",), grows_at=joins_at, cold_starts=(("both-0", 15.0),))
    requests = spread_arrivals(Random(0), _repeat(16, 0.0, 1024, 16), joins_at + 5, 1.5)
    return Scenario("cold-instance", DENSE, cluster, [warm_up, Phase("steady", requests)], _GPU_OBJECTIVES)


NAMED: dict[str, Callable[[], Scenario]] = {
    "burst": _build_burst,
    "small-burst": _build_small_burst,
    "waves": _build_waves,
    "one-token": _build_one_token,
    "quiet-spell": _build_quiet_spell,
    "samples": _build_samples,
    "adapters": _build_adapters,
    "slow-instance": _build_slow_instance,
    "cold-instance": _build_cold_instance,
}
