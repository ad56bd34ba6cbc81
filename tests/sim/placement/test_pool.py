"""The default pool against a least-requests balancer over the same instances."""

from dataclasses import replace

import pytest

from kvferry.sim.model.spec import Slowdown
from tests.sim.placement.compare import LOSS, build_simulation, compare, measure
from tests.sim.placement.draw import add_plain_servers, draw_scenario
from tests.sim.placement.named import NAMED


@pytest.mark.parametrize("name", NAMED)
def test_pool_keeps_up_with_the_balancer_on_ordinary_work(name):
    comparison = compare(NAMED[name](), max_runs=1)
    assert not comparison.violations
    assert comparison.goodput >= LOSS
    assert comparison.latency >= LOSS
    assert comparison.throughput >= LOSS
    assert comparison.idling is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_plain_servers_have_the_balancers_throughput_without_handoffs(seed):
    comparison = compare(add_plain_servers(draw_scenario(seed), 1), max_runs=2)
    assert not comparison.violations
    assert comparison.throughput >= LOSS


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_pool_keeps_up_with_the_balancer_on_drawn_work(seed):
    comparison = compare(draw_scenario(seed), max_runs=2)
    assert not comparison.violations
    assert min(comparison.throughput, comparison.goodput) >= 0.9
    assert comparison.idling is None


@pytest.mark.parametrize(
    "seed",
    [300261, 300021, 300072, 300124, 500048, 600070, 610134, 600012, 730063, 800349],
    ids=[
        "unknown_batch_size",
        "moves_on_a_slow_network",
        "cold_instance",
        "slow_instance",
        "moves_to_a_cold_instance",
        "routers_reach_a_cold_instance_together",
        "handoff_to_a_cold_instance",
        "evicted_screenshots",
        "adapter_slot_stays_taken",
        "prompts_ahead_are_overdue",
    ],
)
def test_no_instance_idles_beside_a_queue_that_was_not_foreseen(seed):
    scenario = draw_scenario(seed)
    result = measure(scenario, build_simulation(scenario, has_canaries=False))
    assert not result.violations
    assert result.idling is None


def test_instance_that_was_slow_gets_its_share_again():
    scenario = NAMED["slow-instance"]()
    *_, load = scenario.phases
    later = [replace(each, number=1000 + each.number, seconds=350.0) for each in load.requests]
    phases = [*(replace(each, load="warm-up") for each in scenario.phases), replace(load, requests=later)]
    cluster = replace(scenario.cluster, slowdowns=(Slowdown("both-0", 3.0, 95.0, 230.0),))
    assert compare(replace(scenario, cluster=cluster, phases=phases), max_runs=1).throughput >= 0.98


@pytest.mark.parametrize(
    "seed",
    [300358, 610179, 300221],
    ids=["overdue_handoffs_on_a_full_link", "burst_on_an_unmeasured_link", "short_responses_beside_idle_instances"],
)
def test_pool_does_not_specialize_where_that_loses(seed):
    assert compare(draw_scenario(seed), max_runs=3).goodput >= LOSS


@pytest.mark.slow
@pytest.mark.parametrize("seed", [824441, 824698], ids=["no_handoff_so_far", "after_a_quiet_spell"])
def test_burst_is_not_bound_to_a_slow_network_that_has_not_been_measured(seed):
    comparison = compare(draw_scenario(seed), max_runs=1)
    assert comparison.throughput >= LOSS
    assert comparison.idling is None


def test_last_requests_of_a_burst_do_not_queue_behind_a_batch_that_has_just_started():
    assert compare(draw_scenario(600158), max_runs=1).throughput >= 0.9


def test_pool_that_is_short_of_kv_does_not_hand_off_to_full_instances():
    assert compare(draw_scenario(700039), max_runs=1).throughput >= 0.97


def test_requests_leave_a_cold_instance_for_a_busy_one():
    scenario = draw_scenario(600185)
    ours = measure(scenario, build_simulation(scenario, has_canaries=False))
    theirs = measure(scenario, build_simulation(scenario, "least-requests"))
    assert theirs.latency >= 1.3 * ours.latency


@pytest.mark.parametrize("seed", [760748, 760978], ids=["cold_instance_joins", "prefix_comes_from_a_peer"])
def test_pool_keeps_up_in_a_short_burst(seed):
    assert compare(draw_scenario(seed), max_runs=1).throughput >= LOSS


@pytest.mark.slow
@pytest.mark.parametrize("seed", [620028, 810435, 780187, 830423], ids=["queue", "full_batch", "unmeasured_link", "adapter_slot"])
def test_turn_does_not_wait_for_its_prefix_if_an_idle_instance_is_sooner(seed):
    scenario = draw_scenario(seed)
    assert measure(scenario, build_simulation(scenario)).idling is None
