"""A short chaos run with a fixed seed. ``make chaos`` runs longer and draws new seeds."""

import itertools
from collections import Counter
from random import Random

import pytest

from tests.system.e2e.chaos.plan import Kind, plan
from tests.system.e2e.chaos.rounds import NODES, Result, play, rounds

SECONDS = 18


def _covers_all_faults(seed):
    """Whether the plan has each kind of fault once, with the kill last so that no fault targets a dead process."""
    (round_,) = rounds(seed, SECONDS)
    kinds = [fault.kind for fault in plan(Random(round_.seed), SECONDS, NODES)]
    return Counter(kinds) == Counter(Kind) and kinds[0] is Kind.FILL and kinds[-1] is Kind.KILL


@pytest.mark.e2e
def test_responses_stay_correct_under_process_faults(tmp_path, run_seed):
    seed = next(filter(_covers_all_faults, itertools.count(1000 * run_seed)))
    (round_,) = rounds(seed, SECONDS)
    result = play(round_, tmp_path)
    replay = f"make chaos MINUTES={SECONDS / 60:g} SEED={seed}"
    assert not result.tally.wrong, "\n".join([*result.tally.wrong[:20], str(result), replay])
    assert result.faults["kill"] == result.faults["stop"] == 1


@pytest.mark.parametrize(
    ("faults", "passes"),
    [({}, False), ({"missed": 4}, False), ({"kill": 1, "missed": 3}, False), ({"kill": 3, "missed": 1}, True)],
)
def test_chaos_round_fails_unless_half_of_its_planned_faults_were_injected(faults, passes):
    result = Result(Counter(faults))
    result.check_faults_injected()
    assert (not result.tally.wrong) == passes
