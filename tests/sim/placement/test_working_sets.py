"""The generator of working sets, and its reference: one cache with the size of all together."""

import pytest

from tests.sim.placement.working_sets import RANGES, draw_working_set, measure_single_cache


@pytest.mark.slow
def test_every_range_is_drawn_and_one_cache_hits_only_while_the_agents_fit():
    scenarios = [draw_working_set(seed) for seed in range(60)]
    assert {each.working_set for each in scenarios} == {(fit, is_shared) for fit in RANGES for is_shared in (False, True)}
    for each in scenarios:
        if each.working_set == ("one cache", False):
            assert measure_single_cache(each) > 0.5
        if each.working_set == ("more", False):
            assert measure_single_cache(each) < 0.05
