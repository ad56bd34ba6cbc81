"""The generator draws valid scenarios, and its judgement notices a bad placement."""

from dataclasses import replace

import pytest

from kvferry.sim.balancer import LEAST_REQUESTS, Balancer
from tests.sim.placement.compare import build_simulation, compare, compare_goodputs, measure
from tests.sim.placement.draw import draw_scenario
from tests.sim.placement.named import NAMED
from tests.sim.placement.roles import add_fixed_roles


def test_seed_draws_the_same_valid_requests_each_time(run_seed):
    scenario = draw_scenario(run_seed)
    engine = scenario.cluster.engine
    assert scenario == draw_scenario(run_seed)
    assert scenario.requests == sorted(scenario.requests, key=lambda each: each.seconds)
    for each in scenario.requests:
        assert len(each.keys) == each.num_prompt_tokens // engine.block_tokens
        assert each.num_kv_tokens <= engine.kv_tokens
        assert each.max_tokens is None or each.num_output_tokens <= each.max_tokens


def test_fixed_roles_change_neither_the_traffic_nor_the_size_of_the_fleet(run_seed):
    pool = draw_scenario(run_seed, without=["cold"])
    divided = add_fixed_roles(pool, 1)
    cluster = divided.cluster
    assert add_fixed_roles(pool, 0) == pool
    assert divided.phases == pool.phases
    assert 0 < cluster.num_prefills < len(cluster.roles) == pool.cluster.num_pooled
    assert {name for name, *_ in cluster.slowdowns + cluster.engines} <= cluster.roles.keys()


@pytest.mark.parametrize(("ours", "theirs", "ratio"), [(0.6, 0.8, 0.75), (0, 0, 1), (0.01, 0.02, 0.98), (0, 0.4, 0.2)])
def test_goodputs_near_zero_are_compared_by_their_difference(ours, theirs, ratio):
    assert compare_goodputs(ours, theirs) == pytest.approx(ratio)


def test_placement_on_one_instance_loses_and_leaves_the_others_idle(monkeypatch):
    scenario = NAMED["small-burst"]()
    control = compare(scenario, LEAST_REQUESTS)
    assert list(control.ratios.values()) == pytest.approx([1, 1, 1], abs=0.01)
    assert control.idling is None
    assert not control.violations
    monkeypatch.setattr(Balancer, "_choose_instance", lambda _: "both-0")
    planted = replace(control, pools=[measure(scenario, build_simulation(scenario, LEAST_REQUESTS))])
    assert max(planted.ratios.values()) < 0.6
    assert planted.idling.seconds > 30


def test_request_that_never_ends_is_a_violation():
    scenario = NAMED["small-burst"]()
    hung = replace(scenario.cluster, cold_starts=(("both-0", 1e9),))
    assert "11 requests were refused or did not end" in compare(replace(scenario, cluster=hung), LEAST_REQUESTS).violations[0]
