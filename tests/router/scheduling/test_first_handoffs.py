"""How many hand-offs a pool plans over a network whose speed it does not know."""

from random import Random

import pytest

from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.terms import Terms
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

PROMPT = Demand("m", engine=VLLM, prompt_tokens=8000, streams=True)


def create_eager_pool(tpot_objective=0.0):
    """Return a pool that is rewarded for transfers, so that it hands off whenever it may."""
    scheduler = create_pool([Role.BOTH] * 2, tpot_objective)
    scheduler.policy.weights = Terms._make(-1.0 if name == "transfer" else 0.0 for name in Terms._fields)
    return scheduler


def count_handoffs(scheduler, now):
    flights = [scheduler.place(PROMPT, Failures(), now, Random(0)) for _ in range(4)]
    return sum(each.prefill is not each.decode for each in flights)


def test_pool_plans_one_handoff_in_each_direction_over_unmeasured_links():
    assert count_handoffs(create_eager_pool(), 1.0) == 2


@pytest.mark.parametrize(("is_reported", "now", "num_handoffs"), [(True, 9.0, 4), (True, 100.0, 2), (False, 100.0, 4)])
def test_limit_ends_while_links_are_measured_or_if_handoffs_are_never_reported(is_reported, now, num_handoffs):
    scheduler = create_eager_pool()
    for start in 1.0, 5.0:
        flight = scheduler.adopt(PROMPT, "i0", "i1", start)
        flight.prefill_done(start + 0.5)
        if is_reported:
            flight.transfer_done(start + 0.51, 8000, 10**9, 0.02, 0.01)
        flight.first_token(start + 0.55)
        flight.finish(start + 3, 250)
    assert count_handoffs(scheduler, now) == num_handoffs


def test_limit_does_not_apply_under_a_tpot_objective():
    assert count_handoffs(create_eager_pool(tpot_objective=1.0), 1.0) == 4
