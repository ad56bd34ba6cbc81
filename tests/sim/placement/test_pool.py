"""The default pool against a least-requests balancer over the same instances."""

from dataclasses import replace
from functools import partial
from statistics import geometric_mean

import pytest

from kvferry.sim.model.spec import Slowdown
from tests.sim.placement.compare import LOSS, RATIOS, build_simulation, compare, measure
from tests.sim.placement.draw import add_plain_servers, draw_scenario
from tests.sim.placement.named import NAMED
from tests.sim.placement.roles import add_fixed_roles


@pytest.mark.parametrize("name", NAMED)
def test_pool_keeps_up_with_the_balancer_on_ordinary_work(name):
    comparison = compare(NAMED[name](), max_runs=1)
    assert not comparison.violations
    assert comparison.goodput >= LOSS
    assert comparison.latency >= LOSS
    assert comparison.throughput >= LOSS
    assert comparison.idling is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "modify",
    [lambda each: each, partial(add_plain_servers, share=1)],
    ids=["pool", "plain_servers"],
)
def test_pool_keeps_up_with_the_balancer_in_the_mean_of_drawn_work(modify):
    comparisons = [compare(modify(draw_scenario(seed)), max_runs=1) for seed in range(8)]
    assert not [violation for each in comparisons for violation in each.violations]
    for name in RATIOS:
        assert geometric_mean(each.ratios[name] for each in comparisons) >= 0.98


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_fixed_roles_serve_drawn_work_and_free_all_kv(seed):
    scenario = add_fixed_roles(draw_scenario(seed), 1)
    assert not measure(scenario, build_simulation(scenario)).violations


def test_instance_that_was_slow_gets_its_share_again():
    scenario = NAMED["slow-instance"]()
    *_, load = scenario.phases
    later = [replace(each, number=1000 + each.number, seconds=350.0) for each in load.requests]
    phases = [*(replace(each, load="warm-up") for each in scenario.phases), replace(load, requests=later)]
    cluster = replace(scenario.cluster, slowdowns=(Slowdown("both-0", 3.0, 95.0, 230.0),))
    assert compare(replace(scenario, cluster=cluster, phases=phases), max_runs=1).throughput >= 0.98
