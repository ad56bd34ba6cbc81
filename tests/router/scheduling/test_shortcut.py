"""A tenant within its share has short prompts prefilled on a decode instance while another tenant floods the prefill pool."""

from random import Random

import pytest

from kvferry.config import Placement
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.plugins import create_policy
from tests.router.admission.pools import NOW, Pools


def create_busy_pools(**limits):
    pools = Pools(1, **limits)
    pools.policy = create_policy(Placement.AUTO)
    pools.profile.num_requests = 1000
    pools.profile.prefill.num_samples = 100
    pools.occupy_prefills(0.3)
    return pools


def is_local(pools, **fields):
    demand = Demand("m", engine=VLLM, **{"prompt_tokens": 256, "has_right_of_way": True, **fields})
    flight = pools.place(demand, Failures(), NOW, Random(0))
    flight.finish(NOW)
    return flight.pair.is_aggregated


def test_short_prompt_with_the_right_of_way_is_prefilled_on_the_decode_instance():
    assert is_local(create_busy_pools())


@pytest.mark.parametrize("fields", [{"has_right_of_way": False}, {"prompt_tokens": 2048}, {"needs_handoff": True}], ids=str)
def test_other_prompts_are_handed_off(fields):
    assert not is_local(create_busy_pools(), **fields)


def test_decode_instance_spends_at_most_a_tenth_of_its_time_on_such_prompts():
    pools = create_busy_pools()
    activity = pools.decodes[0].backlog.prefills.activity
    activity.update(NOW - 1, NOW - 5)
    assert not is_local(pools)


@pytest.mark.parametrize("has_headroom", [True, False])
def test_tenant_has_the_right_of_way_only_while_another_one_waits(has_headroom):
    pools = create_busy_pools(has_headroom=has_headroom)
    assert not pools.submit(16, tenant="early").has_right_of_way
    pools.occupy_prefills(10)
    flood = [pools.submit(tenant="batch") for _ in range(5)]
    chat = pools.submit(16, tenant="chat")
    pools.occupy_prefills(0)
    admitted = [pools.controller.admit_next(NOW) for _ in range(2)]
    assert set(admitted) == {chat, flood[0]}
    assert chat.has_right_of_way == has_headroom
    assert not flood[0].has_right_of_way
