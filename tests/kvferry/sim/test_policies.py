"""The decisions of the reimplemented rules, and what the simulator shows a policy."""

from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from kvferry.router.backends.proxy.request import _HIT_WEIGHT
from kvferry.router.scheduling.policy import Demand, Failures, PlacementPolicy
from kvferry.sim.config import CompareConfig, Scenario
from kvferry.sim.inputs import build_cluster, build_objectives, build_routing, load_workload
from kvferry.sim.model.spec import Request
from kvferry.sim.results import summarize
from kvferry.sim.router import Simulation
from kvferry.sim.scenarios import apply_scenario

CONFIG = CompareConfig(rack_size=2)
SPEC = build_cluster(CONFIG, 2, 2, 0)


@pytest.mark.parametrize(
    ("policy", "num_queued", "hit", "pair"),
    [
        ("round-robin", 100, 0.9, (1, 1)),
        ("sglang", 90_000, 0.9, (0, 1)),
        ("sglang", 100, 0.2, (1, 1)),
        ("dynamo", 19_000, 0.5, (0, 1)),
        ("dynamo", 21_000, 0.5, (1, 1)),
        ("dynamo-topology", 19_000, 0.5, (0, 0)),
        ("llm-d", 20_000, 0.9, (0, 1)),
        ("llm-d", 20_000, 0.4, (1, 1)),
        ("llm-d", 40_000, 0.9, (1, 1)),
        ("mooncake", 4000, 0.5, (0, 1)),
        ("mooncake", 6000, 0.5, (1, 1)),
    ],
)
def test_routing_policy_weighs_a_cache_hit_against_the_queue_length(policy, num_queued, hit, pair):
    scheduler = Simulation(SPEC, build_routing(CONFIG, policy, 0)).scheduler
    for length, hits in ((num_queued, {}), (10_000, {"prefill-0": hit})):
        flight = scheduler.place(
            Demand("simulated", engine="vllm", prompt_tokens=length, hit_ratios=hits), Failures(), 0, Random(0)
        )
    assert flight.pair.key == (f"prefill-{pair[0]}", f"decode-{pair[1]}")


@pytest.mark.parametrize(
    ("policy", "num_queued", "length", "hit", "is_local"),
    [
        ("dynamo-isl", 90_000, 10_000, 0.8, True),
        ("dynamo-isl", 90_000, 10_000, 0.75, False),
        ("dynamo-isl", 90_000, 1000, 0.25, False),
        ("dynamo-load", 16_000, 10_000, 0.75, False),
        ("dynamo-load", 17_000, 10_000, 0.75, True),
        ("llm-d-decider", 90_000, 2000, 0.0, True),
        ("llm-d-decider", 90_000, 10_000, 0.75, False),
    ],
)
def test_conditional_disaggregation_policy_chooses_when_to_prefill_on_the_decode_instance(
    policy, num_queued, length, hit, is_local
):
    scheduler = Simulation(build_cluster(CONFIG, 1, 1, 0), build_routing(CONFIG, policy, 0)).scheduler
    scheduler.place(Demand("simulated", engine="vllm", prompt_tokens=num_queued), Failures(), 0, Random(0))
    demand = Demand("simulated", engine="vllm", prompt_tokens=length, hit_ratios={"decode-0": hit})
    assert scheduler.place(demand, Failures(), 0, Random(0)).pair.is_aggregated is is_local
    assert not scheduler.place(replace(demand, needs_handoff=True), Failures(), 0, Random(0)).pair.is_aggregated


@pytest.mark.parametrize(("has_events", "hit", "length"), [(True, 0, 2048), (False, 1, 0)])
def test_policy_sees_evictions_and_token_counts_only_with_kv_events(has_events, hit, length):
    demands = []

    class Spy(PlacementPolicy):
        def choose(self, demand, *_):
            demands.append(demand)

    config = replace(CONFIG, kv_tokens=2100, kv_events=has_events)
    requests = [Request(n, 10 * n, 2048, 2, tuple(range(first, first + 4))) for n, first in enumerate((0, 4, 0))]
    outcomes = Simulation(build_cluster(config, 1, 1, 0), build_routing(config, "prefix", 0), Spy()).run(requests)
    assert (outcomes[-1].num_cached_tokens, demands[-1].prompt_tokens, demands[-1].hit_weight) == (0, length, _HIT_WEIGHT)
    assert demands[-1].hit_ratios.get("prefill-0", 0) == pytest.approx(hit, abs=0.125)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", Scenario)
def test_default_placement_is_no_worse_than_prefix(scenario):
    [window] = load_workload(CONFIG, 1, 300).windows
    spec, requests = apply_scenario(scenario, build_cluster(CONFIG, 4, 4, CONFIG.store_bytes), window)
    num_runs = 3 if scenario is Scenario.OVERLOAD else 1
    ttfts = {}
    for policy in ("auto-remote", "prefix"):
        runs = [Simulation(spec, build_routing(CONFIG, policy, seed)).run(requests) for seed in range(num_runs)]
        ttfts[policy] = fmean(summarize(outcomes, build_objectives(CONFIG)).ttft_mean for outcomes in runs)
    max_ratio = 1.1 if scenario is Scenario.OVERLOAD else 1.0  # There they are level, and ties move a run by up to 12%.
    assert ttfts["auto-remote"] <= max_ratio * ttfts["prefix"]


def test_growth_scenario_doubles_both_pools_after_a_third_of_the_requests():
    sizes = []

    class Spy(PlacementPolicy):
        def choose(self, demand, candidates, *_):
            sizes.append((len(candidates.prefills), len(candidates.decodes)))

    spec, requests = apply_scenario(Scenario.GROWTH, SPEC, [Request(n, n, 2048, 2) for n in range(9)])
    Simulation(spec, build_routing(CONFIG, "prefix", 0), Spy()).run(requests)
    assert sizes == [(1, 1)] * 4 + [(2, 2)] * 5  # The fourth arrives while the new instances run their canaries.
