"""The instances' caches add up. The reference is one cache of their total size."""

from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from kvferry.sim.model.spec import ClusterSpec
from tests.sim.placement.compare import build_simulation, measure
from tests.sim.placement.engines import PACED, get_engine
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
