"""The instances' caches add up. The reference is one cache of their total size."""

from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.config import Dispatch
from kvferry.sim.model.spec import ClusterSpec
from tests.sim.placement.compare import build_simulation, measure
from tests.sim.placement.engines import DENSE, PACED, get_engine
from tests.sim.placement.working_sets import RANGES, Agents, build_scenario, draw_working_set, measure_single_cache


def measure_lost_hits(scenario):
    result = measure(scenario, build_simulation(scenario))
    assert not result.violations
    return measure_single_cache(scenario) - result.hit_ratio


@pytest.mark.parametrize("num_routers", [1, 3])
@pytest.mark.parametrize("shared_tokens", [0, 96, 320, 1600])
def test_agents_that_fit_into_two_caches_but_not_into_one_hit(shared_tokens, num_routers):
    engine = replace(get_engine(PACED), kv_tokens=4096 + shared_tokens, block_tokens=16)
    cluster = ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=2, nic_bandwidth=12.5e9)
    agents = Agents(10, shared_tokens, own_tokens=500, new_tokens=8, output_tokens=1)
    rounds = agents.draw_rounds(Random(0), 4, engine.block_tokens)
    scenario = build_scenario("ten agents", PACED, cluster, agents, rounds, num_warm_up_rounds=3)
    assert measure_lost_hits(replace(scenario, num_routers=num_routers)) < 0.05


@pytest.mark.parametrize(("dispatch", "num_routers"), [(Dispatch.VLLM, 1), (Dispatch.SGLANG, 2)])
def test_agents_that_outgrow_all_caches_finish_sooner_than_behind_a_balancer(dispatch, num_routers):
    engine = replace(get_engine(DENSE), kv_tokens=128 * 1024, block_tokens=256)
    cluster = ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=2, nic_bandwidth=12.5e9)
    agents = Agents(32, 0, own_tokens=20_000, new_tokens=400, output_tokens=50, max_open=32, think_seconds=0.5, spread=0.5)
    rounds = agents.draw_rounds(Random(0), 8, engine.block_tokens)
    scenario = build_scenario("too many agents", DENSE, cluster, agents, rounds, num_warm_up_rounds=1)
    scenario = replace(scenario, dispatch=dispatch, num_routers=num_routers)
    pool = measure(scenario, build_simulation(scenario))
    balancer = measure(scenario, build_simulation(scenario, LEAST_REQUESTS))
    assert not pool.violations
    assert balancer.makespan > 1.5 * pool.makespan


@pytest.mark.slow
def test_drawn_working_sets_that_fit_into_all_caches_hit_as_in_one():
    scenarios = [each for each in map(draw_working_set, range(100)) if each.working_set == ("all caches", True)]
    assert fmean(map(measure_lost_hits, scenarios)) < 0.05


@pytest.mark.slow
def test_every_range_is_drawn_and_one_cache_hits_only_while_the_agents_fit():
    scenarios = [draw_working_set(seed) for seed in range(60)]
    assert {each.working_set for each in scenarios} == {(fit, is_shared) for fit in RANGES for is_shared in (False, True)}
    for each in scenarios:
        if each.working_set == ("one cache", False):
            assert measure_single_cache(each) > 0.5
        if each.working_set == ("more", False):
            assert measure_single_cache(each) < 0.05
