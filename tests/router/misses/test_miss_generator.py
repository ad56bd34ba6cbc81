"""Planted cache misses are named. ``KVFERRY_TEST_MISS_SEEDS=n`` runs more seeds."""

import os
from collections import Counter

import pytest

from kvferry.router.misses import attribution, memory
from kvferry.router.misses.causes import Cause, hide_other_tenants
from tests.fakes.miss_world import World

SEEDS = range(int(os.environ.get("KVFERRY_TEST_MISS_SEEDS", "12")))
NUM_SCENARIOS = 20


def count_named(result):
    named = Counter()
    for cause, num_tokens, _ in result.misses:
        named["new_content" if cause in (Cause.PREVIOUS_OUTPUT, Cause.BELOW_BLOCK) else cause.value] += num_tokens
    return named


def check(seed):
    """Return the missed tokens of a seed by their true cause, and those of them that were named correctly."""
    expected = Counter()
    agreed = Counter()
    world = World(seed)
    for result in world.run(NUM_SCENARIOS):
        named = count_named(result)
        where = (seed, result.planted, result.chat.path, result.expected, result.misses)
        assert named.total() == result.num_missed, where
        assert all(each.num_tokens > 0 for each in result.misses), where
        assert set(named) <= {result.planted, "new_content", "no_state"}, where
        if result.expected[result.planted] > 2 * world.block_tokens + 30:
            assert named[result.planted] > result.expected[result.planted] / 2, where
        expected += result.expected
        agreed += named & result.expected
    return expected, agreed


@pytest.mark.slow
def test_injected_miss_causes_are_identified_for_95_percent_of_missed_tokens():
    expected, agreed = (sum(each, Counter()) for each in zip(*map(check, SEEDS), strict=True))
    print(f"named correctly: {agreed.total() / expected.total():.1%} of {expected.total()} missed tokens")
    assert len(expected) == 15
    assert agreed.total() >= 0.95 * expected.total()


@pytest.mark.parametrize("seed", range(3))
def test_tenant_sees_the_same_miss_causes_whether_or_not_another_has_sent_its_prompt(seed):
    def list_visible(world):
        results = [each for each in world.run(5, ("other_tenant",)) if each.planted == "other_tenant"]
        assert world.tracking.ledger.collect()
        assert "other_tenant" not in str(list(world.tracking.metrics.registry.collect()))
        return [tuple(hide_other_tenants(each.misses)) for each in results]

    assert list_visible(World(seed)) == list_visible(World(seed, hides_other_tenants=True))


@pytest.mark.parametrize("seed", range(2))
def test_attributing_misses_in_batches_gives_the_same_causes(seed):
    world = World(seed)
    unbatched = World(seed)
    world.tracking.flushes = False
    results = world.run(NUM_SCENARIOS)
    assert (bool(results[0].misses), results[-1].misses) == (True, []), "only a full batch is attributed unasked"
    totals = world.tracking.ledger.collect()
    assert (results, totals) == (unbatched.run(NUM_SCENARIOS), unbatched.tracking.ledger.collect())


@pytest.mark.parametrize(
    ("module", "name", "value"),
    [(attribution, "_ESTIMATE_ERROR", 2), (attribution, "_PRESSURE", 100), (memory, "FIRST_MESSAGE", 0)],
)
def test_generated_cache_miss_scenarios_detect_bugs_injected_into_miss_attribution(monkeypatch, module, name, value):
    monkeypatch.setattr(module, name, value)
    with pytest.raises(AssertionError):
        list(map(check, range(12)))
