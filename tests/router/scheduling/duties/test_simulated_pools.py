"""Duties and advice under simulated traffic, with the production scheduler and default settings."""

from dataclasses import replace
from statistics import fmean

import pytest

from kvferry.router.scheduling.duties.advice import advise_split
from kvferry.router.scheduling.duties.needs import Needs, Split
from kvferry.sim.config import PlanConfig
from kvferry.sim.inputs import build_cluster, build_routing
from kvferry.sim.results import summarize
from kvferry.sim.router import Simulation
from kvferry.sim.workload import Chats, set_rate
from kvferry.types import Role

CONFIG = PlanConfig(nic_gbits=400)
LONG_PROMPTS = Chats(0, 8000, 30, 1)
LONG_OUTPUTS = Chats(0, 4000, 1500, 1)
BALANCED = Chats(0, 6000, 500, 1)
SHORT_PROMPTS = Chats(0, 24, 200, 1)


def generate(chats, rate, seconds, seed=0):
    requests = chats.generate(round(rate * seconds), CONFIG.block_tokens, seed)
    return set_rate([replace(each, keys=()) for each in requests], rate)


def concatenate(*phases):
    requests = []
    for phase in phases:
        start = requests[-1].seconds if requests else 0.0
        for each in phase:
            requests.append(replace(each, number=len(requests), seconds=start + each.seconds))
    return requests


class Run:
    """A finished simulation. ``num_decoding`` has each router's count of decoding instances, once a second.

    ``advice`` is that at the last arrival, because only decoding goes on after it.
    """

    def __init__(self, requests, num_routers=1, **cluster):
        routing = replace(build_routing(CONFIG, "auto", 0), has_objective=False, num_routers=num_routers)
        self.simulation = Simulation(replace(build_cluster(CONFIG, 0, 0, 0), **cluster), routing)
        self.pools = self.simulation.scheduler.pools
        self.num_decoding = []
        self.advice = None
        self.simulation.cluster.env.process(self._watch(requests[-1].seconds))
        self.outcomes = self.simulation.run(requests)
        self.summary = summarize(self.outcomes, routing.objectives, self.simulation.gaps)
        self.num_moves = sum(each.mover.num_moves for each in self.simulation._routers)

    def _watch(self, seconds):
        env = self.simulation.cluster.env
        while env.now < seconds:
            yield env.timeout(1)
            registries = [each.scheduler.registry for each in self.simulation._routers]
            self.num_decoding.append([sum(record.is_decoding for record in each.records.values()) for each in registries])
            [pool] = self.pools.pools
            self.advice = advise_split(pool.records, pool.needs)


@pytest.mark.parametrize("num_routers", [pytest.param(1, marks=pytest.mark.extended), 3])
@pytest.mark.slow
def test_duties_follow_the_mix_and_beat_an_even_split(num_routers):
    requests = concatenate(generate(LONG_PROMPTS, 4, 60), generate(LONG_OUTPUTS, 4, 120), generate(LONG_PROMPTS, 4, 120, 1))
    pool = Run(requests, num_routers, num_pooled=6)
    assert max(pool.num_decoding[59]) <= 3
    assert min(pool.num_decoding[175]) >= 4
    assert max(pool.num_decoding[-1]) <= 3
    assert all(pool.outcomes)
    assert pool.summary.goodput > 0.95
    assert not any(each.num_used_tokens or each.num_running for each in pool.simulation.cluster.engines.values())
    assert pool.summary.ttft_mean < 0.8 * Run(requests, num_routers, num_prefills=3, num_decodes=3).summary.ttft_mean


@pytest.mark.parametrize(("rate", "num_routers"), [(1, 1), (3, 3)])
@pytest.mark.slow
def test_steady_load_causes_no_oscillation_and_routers_agree(rate, num_routers):
    pool = Run(generate(BALANCED, rate, 900 / rate), num_routers, num_pooled=6)
    num_minutes = len(pool.num_decoding) / 60
    assert len(pool.pools.changes) < 6 * (1 + num_minutes / 2), "an instance changes its duty at most every two minutes"
    # An instance that just touches a threshold may cross it on only one router, whose label then differs for a while.
    assert fmean(max(each) - min(each) for each in pool.num_decoding) < 0.25


def test_pool_has_shorter_gaps_than_instances_without_disaggregation():
    requests = generate(BALANCED, 3, 100)
    assert Run(requests, num_pooled=4).summary.gap_p99 < 0.05 < 0.2 < Run(requests, num_decodes=4).summary.gap_p99


def test_short_prompts_are_served_in_one_place_on_all_instances():
    pool = Run(generate(SHORT_PROMPTS, 10, 80), num_pooled=4)
    assert pool.num_decoding[-1] == [4]
    assert sum(each.is_local for each in pool.outcomes[-200:]) == 200


def test_slow_network_makes_all_instances_serve_alone():
    requests = generate(BALANCED, 1.5, 240)
    slow = {"nic_bandwidth": 5e9 / 8}
    pool = Run(requests, num_pooled=4, **slow)
    assert pool.num_decoding[-1] == [4]
    assert pool.summary.goodput > Run(requests, num_decodes=4, **slow).summary.goodput - 0.05


def test_fixed_roles_count_towards_the_needs_and_keep_their_meaning():
    requests = generate(LONG_PROMPTS, 3, 40)
    pool = Run(requests, num_decodes=1, num_pooled=3)
    duties = {name: each.duty for name, each in pool.simulation.scheduler.registry.records.items()}
    assert duties == {"decode-0": None, **dict.fromkeys(("both-0", "both-1", "both-2"), Role.PREFILL)}


def test_fixed_decode_instances_relieve_busy_prefill_instances_as_far_as_the_objective_allows():
    routing = build_routing(CONFIG, "auto", 0)
    outcomes = Simulation(build_cluster(CONFIG, 3, 2, 0), routing).run(generate(Chats(0, 1100, 250, 1), 38, 20))
    summary = summarize(outcomes, routing.objectives)
    assert summary.tpot_p99 < routing.objectives.tpot
    assert summary.ttft_mean < 0.5


def test_streams_move_off_an_instance_that_now_mostly_prefills():
    pool = Run(concatenate(generate(LONG_OUTPUTS, 3, 100), generate(LONG_PROMPTS, 4, 50)), num_pooled=5)
    assert pool.num_moves > 0
    assert all(pool.outcomes)


def test_reference_tpot_is_derived_from_the_step_time():
    pool = Run(generate(BALANCED, 3, 100), num_pooled=4)
    step_seconds = build_cluster(CONFIG, 0, 0, 0).engine.step_seconds
    assert pool.pools.pools[0].tpot_objective == pytest.approx(3.5 * step_seconds, rel=0.1)


@pytest.mark.parametrize(("chats", "rate", "num_prefills"), [(LONG_PROMPTS, 3, 7), (LONG_OUTPUTS, 2, 3)])
def test_fixed_pools_are_advised_the_split_that_suits_their_traffic(chats, rate, num_prefills):
    advice = Run(generate(chats, rate, 200), num_prefills=5, num_decodes=3).advice
    assert (advice.num_prefills, advice.num_decodes) == (num_prefills, 8 - num_prefills)
    assert advice.gain > 1.2


@pytest.mark.parametrize(("has_objective", "gain"), [(False, 2.0), (True, 1.0)])
def test_advice_counts_the_prefills_that_decode_instances_take(has_objective, gain):
    routing = replace(build_routing(CONFIG, "auto", 0), has_objective=has_objective)
    pools = Simulation(build_cluster(CONFIG, 1, 15, 0), routing).scheduler.pools
    pools.update(0.0)
    [pool] = pools.pools
    needs = Needs(lasting=Split(streams=13.4, prefill=2.0, seconds=60), is_known=True, stall_tolerance=0.99)
    advice = advise_split(pool.records, needs, prefills_on_decodes=pool.prefills_on_decodes)
    assert advice.gain == pytest.approx(gain, rel=0.02)
