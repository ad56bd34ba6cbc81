"""Which requests a router takes back from an engine's queue."""

import math
from functools import partial
from random import Random

import pytest

from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool


class Pool:
    """The instance ``i0`` has one slot. All requests are dispatched at the time 0."""

    def __init__(self, tpot_objective=0.0, num_instances=2):
        self.scheduler = create_pool([Role.BOTH] * num_instances, tpot_objective)
        self.scheduler.pools.update(0.0)
        self.recalled = {}
        self._now = 0.0

    def send(self, prefill="i0", decode="i0", prompt_tokens=1000, model="m", **fields):
        demand = Demand(model, engine=VLLM, is_adapter=model != "m", prompt_tokens=prompt_tokens, **fields)
        flight = self.scheduler.adopt(demand, prefill, decode, 0.0)
        flight.recall = partial(self._recall, flight)
        return flight

    def report(self, now, num_waiting, *, max_size=1, has_worked=True, is_loading=False, **fields):
        self._now = now
        self.scheduler.registry.records["i0"].backlog.kv.used_tokens = 0
        num_running = int(has_worked)
        is_full = num_waiting > 0 and not is_loading
        self.scheduler.report_engine_load("i0", num_running + num_waiting, now)
        report = BatchReport(num_running, max_size, num_waiting > 0, is_full, has_worked, **fields)
        self.scheduler.report_batch("i0", report, now)

    def _recall(self, flight, target):
        self.recalled[flight] = self.scheduler.place_recalled(flight, Failures(), target, self._now, Random(0))
        flight.finish(self._now)
        return True


@pytest.mark.parametrize("streams", [True, False])
def test_waiting_request_goes_to_an_idle_instance_and_the_running_one_stays(streams):
    pool = Pool()
    pool.send(streams=streams)
    waiting = pool.send(streams=streams)
    pool.report(4.0, 1)
    assert list(pool.recalled) == [waiting]
    assert pool.recalled[waiting].pair.key == ("i1", "i1")


@pytest.mark.parametrize(("tpot_objective", "num_free", "num_recalled"), [(0.0, 0, 0), (0.0, 2, 2), (0.05, 2, 0)])
def test_busy_instance_fills_its_free_slots_only_with_requests_that_have_waited_long(tpot_objective, num_free, num_recalled):
    pool = Pool(tpot_objective)
    pool.send().first_token(0.1)
    for _ in range(4):
        pool.send()
    pool.send("i1", "i1").first_token(0.1)
    pool.scheduler.report_engine_load("i1", 1, 1.0)
    pool.scheduler.report_batch("i1", BatchReport(1, 1 + num_free, has_worked=True), 1.0)
    pool.report(4.0, 4)
    assert not pool.recalled
    pool.report(20.0, 4)
    assert len(pool.recalled) == num_recalled


def test_request_with_a_short_wait_leaves_a_slow_batch_for_an_idle_instance():
    pool = Pool()
    for _ in range(64):
        pool.send(prompt_tokens=50_000).first_token(0.1)
    waiting = pool.send(min_output_tokens=1000)
    pool.scheduler.report_engine_load("i0", 65, 0.5)
    pool.scheduler.registry.records["i0"].backlog.kv.used_tokens = 0
    pool.scheduler.report_batch("i0", BatchReport(64, 256, has_queue=True, is_full=True, has_worked=True), 0.5)
    assert list(pool.recalled) == [waiting]


def test_request_stays_if_the_idle_instance_has_too_short_a_context():
    pool = Pool()
    pool.send()
    pool.send(too_short=frozenset({"i1"}))
    pool.report(5.0, 1)
    assert not pool.recalled


def test_unstreamed_response_that_has_started_is_not_mistaken_for_a_later_waiting_request():
    pool = Pool()
    pool.send(streams=False)
    pool.report(2.0, 0)
    pool.report(60.0, 1)
    assert not pool.recalled


@pytest.mark.parametrize("named", [(), ("first",), ("second",)])
def test_unstreamed_request_that_may_have_run_for_long_is_recalled_only_if_its_engine_names_it(named):
    pool = Pool()
    for attempt_id in "first", "second":
        pool.send(streams=False).attempt_id = attempt_id
    pool.report(60.0, 1, waiting_attempts=named)
    assert tuple(each.attempt_id for each in pool.recalled) == named


def test_unstreamed_request_that_one_report_has_missed_is_still_recalled():
    pool = Pool()
    pool.send().first_token(0.1)
    waiting = pool.send(streams=False)
    pool.report(2.0, 0)
    pool.report(4.0, 1)
    assert list(pool.recalled) == [waiting]


def test_aborted_request_that_does_not_stream_leaves_no_queue_behind():
    pool = Pool()
    flights = [pool.send(prompt_tokens=100_000, streams=False) for _ in range(3)]
    for flight in flights:
        flight.finish(1.0)
    assert flights[0].prefill.backlog.prefills.busy_until == pytest.approx(1.0)


@pytest.mark.parametrize("is_aborted", [False, True])
def test_unstreamed_prompt_still_counts_after_the_streamed_one_ahead_has_ended(is_aborted):
    pool = Pool()
    ahead = pool.send(prompt_tokens=200_000, streams=True)
    unstreamed = pool.send(prompt_tokens=100_000, streams=False)
    now = ahead.queued_seconds
    if is_aborted:
        unstreamed.finish(now - 0.1)
    ahead.first_token(now)
    assert ahead.prefill.backlog.prefills.busy_until == pytest.approx(now if is_aborted else now + unstreamed.queued_seconds)


def test_cached_turn_waits_until_that_costs_more_than_recomputing_it():
    pool = Pool()
    pool.send().first_token(0.1)
    turn = pool.send(prompt_tokens=100_000, hit_ratios={"i0": 0.98})
    pool.report(4.0, 1)
    assert not pool.recalled
    pool.report(60.0, 1)
    assert list(pool.recalled) == [turn]


@pytest.mark.parametrize("stored_ratios", [{}, {"i0": 0.98}])
def test_turn_stops_waiting_once_its_prefix_is_evicted_unless_a_store_keeps_it(stored_ratios):
    pool = Pool()
    pool.send().first_token(0.1)
    evictions = {}
    hits = {"hit_ratios": {"i0": 0.98}, "stored_ratios": stored_ratios, "fetchers": ()}
    turn = pool.send(prompt_tokens=100_000, find_evictions=evictions.copy, **hits)
    evictions["i0"] = 0.0
    pool.report(6.0, 1)
    assert list(pool.recalled) == ([] if stored_ratios else [turn])


@pytest.mark.parametrize("streams", [True, False])
def test_evicted_prefix_of_a_waiting_request_lengthens_the_queue_once(streams):
    pool = Pool()
    pool.send().first_token(0.1)
    turn = pool.send(prompt_tokens=100_000, hit_ratios={"i0": 0.999}, find_evictions=lambda: {"i0": 0.0}, streams=streams)
    turn.recall = None
    uncached = pool.send("i1", "i1", prompt_tokens=100_000)
    pool.report(0.1, 1)
    pool.report(0.2, 1)
    assert turn.prefill.backlog.prefills.busy_until == pytest.approx(uncached.prefill.backlog.prefills.busy_until, rel=0.02)
    turn.finish(0.3)
    assert turn.prefill.backlog.prefills.busy_until == pytest.approx(0.3, abs=0.1)


def test_prefill_leaves_a_sender_whose_only_slot_has_a_long_response():
    pool = Pool()
    pool.send(min_output_tokens=4000).first_token(0.1)
    handoff = pool.send("i0", "i1", prompt_tokens=50_000, hit_ratios={"i0": 0.98})
    pool.report(2.0, 1)
    assert list(pool.recalled) == [handoff]


def test_first_report_without_work_shows_that_unstreamed_requests_stand_still():
    pool = Pool()
    pool.report(0.0, 0, has_worked=False)
    _, second = (pool.send(streams=False) for _ in range(2))
    assert not second.host.batch.predict_delay(1.5)
    pool.report(1.5, 0, has_worked=False)
    assert list(pool.recalled) == [second]


def test_request_whose_adapter_has_no_slot_is_recalled_instead_of_a_later_one_that_runs():
    pool = Pool()
    waiting = pool.send(model="a", streams=False)
    pool.send(model="b", streams=False)
    pool.report(4.0, 1, max_adapters=1, adapters={"a", "b"}, waiting_adapters={"a"})
    assert list(pool.recalled) == [waiting]


@pytest.mark.parametrize(("max_adapters", "is_recalled"), [(1, True), (2, False)])
def test_cached_turn_stays_behind_a_prompt_that_ends_soon_unless_its_adapter_has_no_slot(max_adapters, is_recalled):
    pool = Pool()
    ahead = pool.send(model="a", prompt_tokens=200_000)
    turn = pool.send(model="b", prompt_tokens=100_000, hit_ratios={"i0": 0.98})
    now = ahead.prediction.plan.seconds - 0.5
    pool.report(now, 1, max_size=8, max_adapters=max_adapters, adapters={"a", "b"}, waiting_adapters={"b"})
    assert list(pool.recalled) == [turn] * is_recalled


def test_running_prompt_is_not_mistaken_for_an_earlier_handoff_whose_kv_has_just_become_ready():
    pool = Pool(num_instances=3)
    handoff = pool.send("i1", "i0", prompt_tokens=100_000, streams=True)
    handoff.recall = None
    pool.send(prompt_tokens=1000, streams=True)
    handoff.prefill_done(3.9)
    pool.report(4.0, 1)
    assert not pool.recalled


def test_running_request_is_not_mistaken_for_an_earlier_handoff_whose_decode_request_followed_it():
    pool = Pool(num_instances=3)
    handoff = pool.send("i1", "i0", prompt_tokens=100_000, streams=False)
    handoff.recall = None
    pool.send(streams=False)
    handoff.decode_sent_at = 0.05
    handoff.prefill_done(0.1)  # That is much sooner than predicted, so its start seems to precede the other request.
    pool.report(4.0, 1)
    assert not pool.recalled


def test_idle_instance_whose_batch_size_is_unknown_gets_as_much_of_a_queue_as_if_it_were_known():
    num_recalled = []
    for target_size in 1, math.inf:
        pool = Pool()
        pool.scheduler.report_batch("i1", BatchReport(0, target_size), 0.0)
        pool.send().first_token(0.1)
        for _ in range(32):
            pool.send()
        pool.report(4.0, 32, max_size=math.inf)
        num_recalled.append(len(pool.recalled))
    assert 0 < num_recalled[0] == num_recalled[1] < 32


def test_named_request_is_recalled_although_a_later_handoff_could_explain_the_queue():
    pool = Pool(num_instances=3)
    named = pool.send(streams=False)
    named.attempt_id = "named"
    pool.send("i1", "i0", prompt_tokens=200_000)
    pool.report(4.0, 1, waiting_attempts={"named"})
    assert list(pool.recalled) == [named]


def test_wait_for_a_slot_is_not_learned_as_the_time_of_a_handoff():
    pool = Pool()
    handoff = pool.send("i1", "i0")
    handoff.recall = None
    handoff.prefill_done(0.1)
    pool.report(19.0, 1)
    handoff.first_token(20.0)
    handoff.finish(21.0, 50)
    assert pool.scheduler.get_profile(handoff.pair.decode).handoff.predict(1.0, 1000) < 0.1


def test_engine_that_stands_still_keeps_only_its_first_request():
    pool = Pool()
    _, *later = (pool.send() for _ in range(3))
    pool.report(8.0, 0, has_worked=False)
    assert set(pool.recalled) == set(later)
    assert all(each.has_left_standstill for each in pool.recalled.values())


@pytest.mark.parametrize("origin_works", [False, True])
@pytest.mark.parametrize("host_works", [False, True])
def test_request_that_has_left_a_standstill_is_recalled_again_only_if_both_engines_work(origin_works, host_works):
    pool = Pool()
    pool.send()
    waiting = pool.send()
    waiting.stalled_origin = pool.scheduler.registry.records["i1"]
    pool.scheduler.report_batch("i1", BatchReport(0, 1, has_worked=origin_works), 2.0)
    pool.report(8.0, 1, has_worked=host_works)
    assert (waiting in pool.recalled) == (origin_works and host_works)


@pytest.mark.parametrize("is_loading", [False, True])
def test_prefilled_request_returns_to_its_kv_unless_that_is_on_its_way(is_loading):
    pool = Pool()
    pool.send().first_token(0.1)
    handoff = pool.send("i1", "i0")
    handoff.prefill_done(0.1)
    pool.send("i1", "i1")  # The kept KV leaves no room for this one.
    pool.report(5.0, 1, is_loading=is_loading)
    assert list(pool.recalled) == ([] if is_loading else [handoff])


def test_long_prompt_returns_to_a_busy_sender_rather_than_starting_again_on_an_idle_instance():
    pool = Pool(num_instances=3)
    pool.send().first_token(0.1)
    pool.send("i1", "i1").first_token(0.1)
    pool.scheduler.report_batch("i1", BatchReport(1, 8, has_worked=True), 0.1)
    handoff = pool.send("i1", "i0", prompt_tokens=100_000, hit_ratios={"i1": 0.99})
    handoff.prefill_done(0.5)
    pool.report(5.0, 1)
    assert pool.recalled[handoff].pair.key == ("i1", "i1")
    assert pool.recalled[handoff].prediction.uncached_tokens == 1
