"""What a pool predicts when its first estimates turn out to be wrong, or are missing."""

from random import Random

import pytest

from kvferry.router.estimates.engines import step_features
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.moves import Round
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool


def place(scheduler, now, prompt_tokens=4000, excluded=(), **fields):
    demand = Demand("m", engine=VLLM, prompt_tokens=prompt_tokens, **fields)
    return scheduler.place(demand, Failures(excluded=set(excluded)), now, Random(0))


def test_one_short_response_does_not_send_the_rest_of_a_burst_to_one_instance():
    scheduler = create_pool([Role.BOTH] * 4)
    records = scheduler.registry.records.values()
    for record in records:
        record.batch.num_slots = 16
    flights = [place(scheduler, 0.0, prompt_tokens=100) for _ in range(68)]
    flights[0].finish(0.1, 9)
    for _ in range(120):
        place(scheduler, 0.1, prompt_tokens=100)
    assert max(each.backlog.decodes.num_decodes for each in records) < 56


def test_queue_grows_when_its_instance_turns_out_to_be_slow():
    scheduler = create_pool([Role.BOTH])
    first, *_ = [place(scheduler, 0.0) for _ in range(10)]
    prefills = first.prefill.backlog.prefills
    queue_seconds = prefills.busy_until
    fit = scheduler.get_profile(first.pair.prefill).prefill
    features = 1.0, 4000, 8e6
    for _ in range(100):
        fit.add(features, 0.3)
    prefills.learn_prefills(fit, [(features, 0.9, 100)], 0.0)
    assert prefills.busy_until == pytest.approx(3 * queue_seconds, rel=0.1)
    first.first_token(0.9)
    assert prefills.busy_until == pytest.approx(3 * queue_seconds, rel=0.1)


def test_wait_for_a_slot_grows_while_a_response_outlasts_its_prediction():
    scheduler = create_pool([Role.BOTH])
    scheduler.registry.records["i0"].batch.num_slots = 1
    place(scheduler, 0.0).first_token(0.3)
    demand = Demand("m", engine=VLLM, prompt_tokens=100)
    assert scheduler.estimate(demand, 3.0).ttft < 6
    assert scheduler.estimate(demand, 60.0).ttft > 30


@pytest.mark.parametrize(("bytes_per_token", "fetch_seconds"), [(100_000, 0.99), (400_000, 0.0), (4_000_000, 0.0)])
def test_fetch_takes_time_before_any_handoff_but_is_left_to_the_sidecar(bytes_per_token, fetch_seconds):
    """The larger prefixes would miss the sidecar's deadline, so the router expects a prefill."""
    scheduler = create_pool([Role.BOTH] * 2)
    flight = place(scheduler, 0.0, 100_000, {"i0"}, stored_ratios={"i0": 0.99}, stored_bytes_per_token=bytes_per_token)
    assert flight.prediction.plan.fetch == pytest.approx(fetch_seconds)
    assert flight.prediction.uncached_tokens == (1000 if fetch_seconds else 100_000)
    assert flight.fetch


def test_moves_count_preempted_samples():
    scheduler = create_pool([Role.BOTH] * 2)
    streams = [place(scheduler, 0.0, 100, {"i1"}, min_output_tokens=2000, num_samples=4) for _ in range(12)]
    for stream in streams:
        stream.first_token(1.0)
    source = streams[0].decode
    source.batch.num_slots = 28
    source.batch.num_waiting = 20
    scheduler.registry.records["i1"].batch.worked_at = 0.0
    scheduler.pools.update(2.0)
    moves = Round(scheduler, source, lambda _: True, 2.0)
    targets = [moves.choose_target(each.demand, 150, 50, 1000, moves.targets, 2.0) for each in streams[:6]]
    assert [each is not None for each in targets] == [False] * 5 + [True]


def test_prefill_on_one_data_parallel_rank_stalls_the_responses_of_all():
    def price_stall(num_ranks):
        scheduler = create_pool([Role.BOTH])
        scheduler.registry.records["i0"].num_ranks = num_ranks
        for _ in range(16):
            place(scheduler, 0.0, prompt_tokens=100).first_token(0.1)
        return place(scheduler, 200.0, prompt_tokens=50_000).prediction.terms.stall

    assert price_stall(8) == pytest.approx(price_stall(1), rel=0.01)
    assert price_stall(8) > 0


def test_long_conversation_leaves_a_slow_instance_before_any_handoff_was_measured():
    scheduler = create_pool([Role.BOTH] * 2)
    slow = scheduler.registry.records["i0"]
    fit = scheduler.get_profile(slow.instance).step
    features = step_features(1, 100_000)
    for _ in range(100):
        fit.add(features, 0.02)
    slow.backlog.speed.learn_steps(fit, [(features, 0.12, 100)], 0.0)
    flight = place(scheduler, 0.0, 100_000, hit_ratios={"i0": 0.98}, min_output_tokens=2000)
    assert flight.pair.key == ("i0", "i1")
