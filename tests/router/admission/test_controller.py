"""When a request runs, waits or is rejected, given the scheduler's predictions."""

import math

import pytest

from kvferry.router.admission.limits import Limits
from kvferry.router.admission.rejections import Cause
from tests.router.admission.pools import NOW, TPOT, Pools


@pytest.mark.parametrize(("max_backlog", "objective", "seconds"), [(2, 0, 2), (2, 3, 1.5), (2, 10, 2), (0, 3, math.inf)])
def test_prefill_backlog_limit_is_at_most_half_the_ttft_objective_unless_disabled(max_backlog, objective, seconds):
    assert Limits(max_backlog=max_backlog, ttft_objective=objective).backlog_seconds == seconds


@pytest.mark.parametrize(("num_tokens", "prefill_seconds", "objective"), [(10, 1, 2), (3000, 1, 6), (10, 2, 4), (10, 5, 7)])
def test_ttft_objective_is_relaxed_for_long_prompts_and_for_prefills_that_alone_would_exceed_it(
    num_tokens, prefill_seconds, objective
):
    assert Limits(ttft_objective=2, ttft_objective_tokens=1000).scale_ttft(num_tokens, prefill_seconds) == objective


@pytest.mark.parametrize(("seconds", "load", "is_admitted"), [(1.9, 9, True), (2, 2, False), (60, 1, True)])
def test_request_is_queued_only_if_the_prefill_backlog_is_at_its_limit_and_has_several_requests(seconds, load, is_admitted):
    pools = Pools()
    pools.occupy_prefills(seconds, load)
    assert pools.admits() == is_admitted


@pytest.mark.parametrize("is_paused", [False, True])
def test_one_idle_prefill_instance_admits_a_request_unless_it_is_paused(is_paused):
    pools = Pools()
    pools.occupy_prefills(5)
    pools.prefills[1].load = 0
    pools.registry.set_paused(pools.prefills[1].instance.name, is_paused=is_paused)
    assert pools.admits() != is_paused


def test_request_that_prefills_locally_does_not_wait_for_the_prefill_pool():
    pools = Pools()
    pools.occupy_prefills(5)
    pools.prefill_choice = pools.decodes[0]
    assert pools.admits()


def test_request_queues_only_behind_those_that_need_the_same_instances():
    pools = Pools()
    pools.occupy_prefills(5)
    first = pools.submit()
    assert pools.admits(model="other")
    assert pools.admits(aggregated=True)
    assert pools.admits(num_tokens=0)
    assert pools.controller.admit_next(NOW) is None
    pools.occupy_prefills(0)
    adapter = pools.submit(model="m-lora")
    assert [pools.controller.admit_next(NOW) for _ in range(3)] == [first, adapter, None]
    assert not pools.controller.queues


def test_free_slot_goes_to_the_oldest_request_that_still_waits():
    pools = Pools(max_requests=1, max_queue=3)
    running = pools.submit()
    abandoned = pools.submit()
    oldest = pools.submit(model="other", now=NOW + 1)
    pools.submit(now=NOW + 2)
    pools.controller.release(abandoned, NOW + 3)
    assert pools.controller.admit_next(NOW + 3) is None
    pools.controller.release(running, NOW + 3)
    assert [pools.controller.admit_next(NOW + 3) for _ in range(2)] == [oldest, None]


def test_fair_queueing_charges_tenants_for_admitted_tokens_with_a_minimum_per_request():
    pools = Pools()
    pools.occupy_prefills(5)
    for _ in range(4):
        pools.submit(40, tenant="a")
        pools.submit(1, tenant="b")
    pools.controller.release(pools.submit(10**6, tenant="b"), NOW)
    assert [pools.controller.admit_next(NOW + 5).tenant for _ in range(5)] == list("abbba")


def test_full_queue_rejects_the_newest_request_of_the_tenant_furthest_over_its_share():
    pools = Pools(max_requests=1, max_queue=5, weights={"heavy": 3})
    entries = [pools.submit(tenant=tenant) for tenant in ("light", "light", "light", "heavy", "heavy", "heavy")]
    assert not pools.rejections
    pools.submit(model="other", now=NOW + 1)
    [rejection] = pools.rejections
    assert (rejection.entry, rejection.cause) == (entries[2], Cause.FULL)
    assert rejection.entry not in pools.controller.waiting


def test_predicted_queue_wait_scales_with_the_moving_average_of_request_durations():
    pools = Pools(max_requests=2)
    for seconds in (10, 20):
        pools.controller.release(pools.submit(), NOW + seconds)
    assert pools.controller.predict_slot_seconds(3) == pytest.approx(33)
    for _ in range(3):
        pools.submit()
    assert pools.rejections[0].retry_seconds == pytest.approx(5.5)


@pytest.mark.parametrize(("size", "num_upcoming"), [(1, 4), (2, 8), (17, 64)])
def test_list_of_requests_next_in_line_has_four_per_prefill_instance_up_to_a_limit(size, num_upcoming):
    pools = Pools(size)
    pools.occupy_prefills(5)
    entries = [pools.submit() for _ in range(num_upcoming + 1)]
    assert list(pools.controller.list_upcoming()) == entries[:-1]


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("prompt", [{"num_tokens": 1000}, {"prompt_bytes": 4000}], ids=str)
def test_queue_takes_only_the_requests_that_can_meet_the_ttft_objective(size, prompt):
    """Of an objective of 6 s, the backlog takes 3 s and the prefill 1 s, which leaves 2 s for earlier requests in the queue."""
    pools = Pools(size, ttft_objective=3, ttft_objective_tokens=500)
    pools.occupy_prefills(3)
    entries = [pools.submit(**{"num_tokens": 0} | prompt) for _ in range(2 * size + 2)]
    assert pools.rejections == [(entries[-1], Cause.TTFT, 1 / size)]
    assert entries[0].deadline == NOW + 6 - 1 - pools.controller.limits.backlog_seconds


@pytest.mark.parametrize(("load", "num_samples", "is_admitted"), [(1, 1, False), (0, 1, True), (1, 0, True)])
def test_ttft_objective_rejects_nothing_on_idle_instances_or_before_a_prefill_was_timed(load, num_samples, is_admitted):
    pools = Pools(ttft_objective=2)
    pools.occupy_prefills(60, load)
    pools.profile.prefill.num_samples = num_samples
    assert pools.admits() == is_admitted


@pytest.mark.parametrize(
    ("objective", "load", "num_samples", "is_admitted"),
    [(TPOT / 2, 1, 1, False), (TPOT, 1, 1, True), (TPOT / 2, 0, 1, True), (TPOT / 2, 1, 0, True)],
)
def test_tpot_objective_queues_requests_only_if_the_decode_instance_is_busy_and_its_step_time_is_known(
    objective, load, num_samples, is_admitted
):
    pools = Pools(tpot_objective=objective)
    pools.decodes[0].load = load
    pools.profile.step.num_samples = num_samples
    assert pools.admits() == is_admitted


@pytest.mark.parametrize(
    ("limits", "cause"), [({}, Cause.TIMEOUT), ({"ttft_objective": 60}, Cause.TTFT), ({"tpot_objective": TPOT / 2}, Cause.TPOT)]
)
def test_request_that_times_out_in_the_admission_queue_reports_the_limit_that_delayed_it(limits, cause):
    pools = Pools(**limits)
    pools.occupy_prefills(5)
    pools.decodes[0].load = 1
    assert pools.controller.expire(pools.submit(), NOW).cause is cause


def test_queue_deadline_is_the_ttft_objective_minus_the_predicted_prefill_time():
    pools = Pools(max_requests=1, max_queue=1, ttft_objective=3)
    pools.submit()
    assert pools.submit(1000).deadline == NOW + 2
