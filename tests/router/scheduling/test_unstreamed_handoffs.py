"""A pool does not strand responses on an instance in order to hand off requests that do not stream."""

from random import Random

from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool


def place(scheduler, now, prompt_tokens, **fields):
    demand = Demand("m", engine=VLLM, prompt_tokens=prompt_tokens, min_output_tokens=32, max_output_tokens=32, **fields)
    return scheduler.place(demand, Failures(), now, Random(0))


def create_divided_pool(roles=(Role.BOTH, Role.BOTH), tpot_objective=0.0, *, num_left_behind):
    """Return a pool in which ``i0`` has been busy with prompts and has ``num_left_behind`` responses, while ``i1`` has six."""
    scheduler = create_pool(roles, tpot_objective)
    for number in range(10):
        flight = place(scheduler, 0.6 * number, 8000, only="i0")
        flight.first_token(0.6 * (number + 1))
        flight.finish(0.6 * (number + 1))
    for name in ["i0"] * num_left_behind + ["i1"] * 6:
        place(scheduler, 6.0, 100, only=name).first_token(6.03)
    return scheduler


def choose_pair(scheduler, *, streams=False):
    return place(scheduler, 6.1, 8000, streams=streams).pair.key


def test_burst_that_does_not_stream_is_not_handed_off_past_a_response():
    scheduler = create_divided_pool(num_left_behind=1)
    pairs = [choose_pair(scheduler) for _ in range(8)]
    assert sum(prefill != decode for prefill, decode in pairs) == 0


def test_response_of_another_router_counts_too():
    scheduler = create_divided_pool(num_left_behind=0)
    scheduler.report_engine_load("i0", 1, 6.1)
    prefill, decode = choose_pair(scheduler)
    assert prefill == decode


def test_stream_is_handed_off_past_a_response():
    assert choose_pair(create_divided_pool(num_left_behind=1), streams=True) == ("i0", "i1")


def test_instance_without_responses_hands_off():
    assert choose_pair(create_divided_pool(num_left_behind=0)) == ("i0", "i1")


def test_instance_of_the_role_decode_still_gets_handoffs():
    assert choose_pair(create_divided_pool((Role.BOTH, Role.DECODE), num_left_behind=1)) == ("i0", "i1")


def test_tpot_objective_can_require_a_handoff():
    scheduler = create_divided_pool(tpot_objective=0.03, num_left_behind=0)
    place(scheduler, 0.0, 100, only="i0").first_token(0.03)
    assert choose_pair(scheduler) == ("i0", "i1")
