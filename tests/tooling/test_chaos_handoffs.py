"""The chaos run's floor for hand-offs does not depend on how long restarts take."""

from collections import Counter

import pytest

from tests.system.e2e.chaos.handoffs import HandoffCounts, Sample

DOWN = Sample()
DETACHED = Sample(1)
WORKING = Sample(2, has_sidecar=True)


def sample_fleet(prefills, num_prompts, num_received, *, pid=3, has_sidecar=True):
    decode = Sample(pid, has_sidecar, Counter(prompts=num_prompts, received=num_received))
    return {"prefill-0": prefills[0], "prefill-1": prefills[1], "decode-0": decode}


@pytest.mark.parametrize(
    ("prefills", "has_sidecar", "disturbed", "is_excused"),
    [
        ((DOWN, DOWN), True, (), True),
        ((DOWN, DETACHED), True, (), True),
        ((WORKING, WORKING), False, (), True),
        ((DOWN, WORKING), True, ("prefill-1",), True),
        ((DOWN, WORKING), True, ("prefill-0",), False),
        ((WORKING, WORKING), True, (), False),
    ],
)
def test_chaos_run_excuses_missing_handoffs_only_while_faults_make_them_impossible(prefills, has_sidecar, disturbed, is_excused):
    counts = HandoffCounts(sample_fleet((WORKING, WORKING), 0, 0))
    counts.add(sample_fleet((WORKING, WORKING), 50, 50), ())
    for num_prompts in range(100, 1000, 50):
        counts.add(sample_fleet(prefills, num_prompts, 50, has_sidecar=has_sidecar), disturbed)
    assert counts.reaches_floor(12) == is_excused


def test_chaos_run_without_any_handoff_fails():
    counts = HandoffCounts(sample_fleet((DOWN, DOWN), 7, 7))
    counts.add(sample_fleet((DOWN, DOWN), 100, 7), ())
    assert not counts.reaches_floor(12)


def test_handoff_totals_survive_a_failed_metrics_scrape_and_an_engine_restart():
    first = sample_fleet((WORKING, WORKING), 10, 10)
    counts = HandoffCounts(first)
    counts.add(first | {"decode-0": Sample(3)}, ())
    counts.add(sample_fleet((WORKING, WORKING), 30, 30), ())
    counts.add(sample_fleet((WORKING, WORKING), 5, 4, pid=4), ())
    assert counts.total == {"prompts": 25, "received": 24}
