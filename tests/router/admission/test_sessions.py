"""Cached sessions go on before cold requests start, and none of those starves."""

from random import Random
from unittest import mock

import pytest

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.queue import Entry
from kvferry.router.admission.sessions import Sessions
from kvferry.router.admission.turns import Turn, Turns
from kvferry.router.admission.waiters import Waiters
from kvferry.router.estimates.slowdown import Speed
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.history import RoutingHistory, hash_prefixes
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

SESSION_TOKENS = 8000
NEW_TOKENS = 5
NUM_CACHED = 4
TICK_SECONDS = 0.05


class Instance:
    """One instance whose cache is full of sessions. They never end, and at least one of them is always running."""

    def __init__(self, num_single_requests=0, kv_share=0.5, **limits):
        self.now = 0.0
        self.scheduler = create_pool([Role.BOTH])
        kv = self.scheduler.registry.records["i0"].backlog.kv
        kv.max_cached_tokens = (NUM_CACHED + 0.5) * SESSION_TOKENS
        kv.kv_share = kv_share  # By default, the running requests alone would leave room.
        self.controller = Controller(self.scheduler, Limits(**limits))
        self.started_at = {}
        self._rng = Random(0)
        self._history = RoutingHistory()
        self._flights = {}
        self._prompts = {}
        for _ in range(num_single_requests):
            self._finish(self.send())
        self._turns = [self.send() for _ in range(NUM_CACHED)]
        self.run(1.0)

    def send(self, num_tokens=SESSION_TOKENS, earlier=b"", tenant="", stored_ratio=0.0, reported_ratio=0.0, **fields):
        prompt = earlier + self._rng.randbytes(num_tokens)
        prefixes = hash_prefixes("m", prompt)
        hits = self.scheduler.drop_evicted(self._history.match(prefixes), prefixes)
        if reported_ratio or stored_ratio:
            hits = {"i0": reported_ratio or stored_ratio}
        stored = {"i0": stored_ratio} if stored_ratio else {}
        demand = Demand("m", engine=VLLM, prompt_tokens=len(prompt), prefixes=prefixes, hit_ratios=hits, stored_ratios=stored)
        entry = Entry(demand, tenant, self.now, **fields)
        self._prompts[entry] = prompt
        assert self.controller.submit(entry, self.now) is None
        if entry in self.controller.running:
            self._place(entry)
        return entry

    def run(self, seconds):
        """In each tick, one session ends its turn and sends the next. Other requests take one tick."""
        for _ in range(round(seconds / TICK_SECONDS)):
            self.now += TICK_SECONDS
            for entry in [each for each in self._flights if each not in self._turns]:
                self._finish(entry)
            if turn := next((each for each in self._turns if each in self._flights), None):
                self._finish(turn)
                self._turns.remove(turn)
                self._turns.append(self.send(NEW_TOKENS, self._prompts[turn]))
            self.admit()

    def end_sessions(self, num_left):
        while len(self._turns) > num_left:
            self._finish(self._turns.pop())

    @property
    def oldest_prompt(self):
        return self._prompts[self._turns[0]]

    def evict_all(self):
        """Let another router fill the cache."""
        for _ in range(NUM_CACHED + 2):
            prefixes = hash_prefixes("m", self._rng.randbytes(SESSION_TOKENS))
            self.scheduler.note_prompt(prefixes, SESSION_TOKENS, ["i0"], self.now)

    def admit(self):
        while entry := self.controller.admit_next(self.now):
            self._place(entry)

    def predict_seconds(self, entry):
        return self.scheduler.estimate(entry.demand, self.now).plan.compute

    def _place(self, entry):
        flight = self.scheduler.place(entry.demand, Failures(), self.now, self._rng)
        flight.first_token(self.now)
        self._history.record(entry.demand.prefixes, ("i0",))
        self._flights[entry] = flight
        self.started_at[entry] = self.now

    def _finish(self, entry):
        self._flights.pop(entry).finish(self.now, 1)
        self.controller.release(entry, self.now)


def test_cold_request_waits_while_cached_sessions_go_on():
    instance = Instance()
    cold = instance.send()
    num_started = len(instance.started_at)
    instance.run(3 * TICK_SECONDS)
    assert list(instance.controller.waiting) == [cold]
    assert instance.controller.count_deferred(instance.now) == 1
    assert len(instance.started_at) == num_started + 3


@pytest.mark.parametrize("num_cold", [1, 10])
def test_endless_sessions_starve_no_cold_request(num_cold):
    instance = Instance()
    entries = [instance.send() for _ in range(num_cold)]
    seconds = instance.predict_seconds(entries[0])
    instance.run(4 * num_cold * seconds + 2 * TICK_SECONDS)
    starts = [instance.started_at[each] for each in entries]
    assert starts == sorted(starts)
    for position, entry in enumerate(entries, 1):
        assert 0 < instance.started_at[entry] - entry.arrived <= 4 * position * seconds + 2 * TICK_SECONDS


def test_idle_instance_takes_a_cold_request_at_once():
    instance = Instance()
    cold = instance.send()
    instance.end_sessions(num_left=0)
    instance.admit()
    assert instance.started_at[cold] == cold.arrived


@pytest.mark.parametrize(("num_left", "crowded"), [(NUM_CACHED, {"i0"}), (2, set())])
def test_placement_learns_where_a_cold_request_would_displace_a_session(num_left, crowded):
    instance = Instance()
    instance.end_sessions(num_left)
    instance.run(4 * TICK_SECONDS)
    cold = instance.send(deadline=instance.now + 4 * TICK_SECONDS)
    instance.run(3 * TICK_SECONDS)
    assert cold in instance.started_at
    assert cold.complete(cold.demand).crowded == crowded


@pytest.mark.parametrize("is_crowded", [False, True])
def test_new_session_takes_the_instance_with_room_although_that_has_more_requests(is_crowded):
    scheduler = create_pool([Role.BOTH] * 2)
    rng = Random(0)
    for name in ("i0", "i1", "i1", "i1"):
        running = Demand("m", engine=VLLM, prompt_tokens=SESSION_TOKENS, only=name, aggregated=True)
        scheduler.place(running, Failures(), 0.0, rng).first_token(0.1)
    demand = Demand("m", engine=VLLM, prompt_tokens=SESSION_TOKENS, crowded=frozenset({"i0"} if is_crowded else ()))
    flight = scheduler.place(demand, Failures(), 10.0, rng)
    assert set(flight.pair.key) == ({"i1"} if is_crowded else {"i0"})


def test_sessions_that_have_ended_are_not_protected():
    instance = Instance()
    instance.end_sessions(num_left=2)
    instance.run(4 * TICK_SECONDS)
    assert instance.send() in instance.controller.running


@pytest.mark.parametrize(("pause", "return_share"), [(5.0, 1.0), (15.0, 0.0)])
def test_room_is_kept_only_if_waiting_several_pauses_costs_less_than_recomputing_the_cache(pause, return_share):
    turns = Turns()
    for number in range(100):
        prefixes = [(number, 1.0)]
        turns.add_end(prefixes, Turn(number, number, SESSION_TOKENS, was_cold=True))
        turns.add_arrival(prefixes, refill_seconds=30.0, now=number + pause)
    assert turns.return_share.value == pytest.approx(return_share, abs=0.05)


def test_turns_count_as_single_requests_only_once_their_next_turns_are_overdue():
    turns = Turns()
    turns.add_end([(0, 1.0)], Turn(0.0, 1.0, SESSION_TOKENS, was_cold=True))
    turns.add_arrival([(0, 1.0)], refill_seconds=30.0, now=2.0)
    assert turns.return_share.value == 1
    for number in range(1, 4):
        turns.add_end([(number, 1.0)], Turn(0.0, 3.0, SESSION_TOKENS, was_cold=True))
    assert turns.return_share.value == 1
    turns.add_end([(0, 1.0)], Turn(2.0, 10.0, SESSION_TOKENS, was_cold=False))
    assert turns.return_share.value == pytest.approx(1 / 4, abs=0.01)


def test_short_prompt_passes_a_deferred_one():
    instance = Instance()
    cold = instance.send()
    short = instance.send(SESSION_TOKENS // 10)
    instance.admit()
    assert short in instance.controller.running
    assert cold in instance.controller.waiting


def test_deferral_does_not_depend_on_the_queue_of_another_tenant():
    instance = Instance()
    first, *_, last = (instance.send() for _ in range(10))
    assert last.due > first.due
    assert instance.send(tenant="other").due == first.due


def test_deferral_follows_the_measured_speed_of_the_instances(monkeypatch):
    instance = Instance()
    usual = instance.send(tenant="usual")
    monkeypatch.setattr(Speed, "get_slowdown", lambda *_: 2.0)
    slow = instance.send(tenant="slow")
    assert slow.due - slow.arrived == pytest.approx(2 * (usual.due - usual.arrived))


def test_urgent_request_does_not_wait_for_less_urgent_sessions():
    instance = Instance()
    assert instance.send(priority=-1) in instance.controller.running


def test_single_requests_do_not_wait_for_sessions():
    instance = Instance(num_single_requests=2 * NUM_CACHED)
    assert instance.send() in instance.controller.running


def test_request_that_could_only_wait_in_the_engine_waits_in_the_router():
    instance = Instance(num_single_requests=2 * NUM_CACHED, kv_share=1.0)
    cold = instance.send()
    assert cold in instance.controller.waiting
    assert instance.controller.count_deferred(instance.now) == 0
    instance.end_sessions(num_left=NUM_CACHED - 1)
    instance.admit()
    assert cold in instance.controller.running


def test_deferral_leaves_half_of_the_time_until_a_deadline():
    instance = Instance()
    cold = instance.send(deadline=instance.now + 4 * TICK_SECONDS)
    instance.run(3 * TICK_SECONDS)
    assert cold in instance.started_at


@pytest.mark.parametrize("limits", [{"has_headroom": False}, {"ttft_objective": 100.0}], ids=["--max-backlog", "objective"])
def test_operator_can_keep_the_order_of_arrival(limits):
    instance = Instance(**limits)
    assert instance.send() in instance.controller.running


@pytest.mark.parametrize("has_store", [False, True])
def test_turn_that_is_evicted_in_the_queue_is_deferred_and_then_served(has_store):
    instance = Instance()
    instance.controller.limits = Limits(max_requests=NUM_CACHED, max_queue=10)
    cached = instance.send(NEW_TOKENS, earlier=instance.oldest_prompt, stored_ratio=0.99 * has_store)
    assert cached in instance.controller.waiting
    assert cached.due == cached.arrived
    instance.evict_all()
    instance.controller.limits = Limits()
    instance.admit()
    assert cached in instance.controller.waiting
    instance.run(4 * 2 * instance.predict_seconds(instance.send()) + 2 * TICK_SECONDS)
    assert cached in instance.started_at


def test_queue_that_has_lost_its_prefixes_is_deferred_in_polls_that_follow_each_other_at_once():
    instance = Instance()
    instance.controller.limits = Limits(max_requests=NUM_CACHED, max_queue=10)
    entries = [instance.send(NEW_TOKENS, earlier=instance.oldest_prompt) for _ in range(5)]
    instance.evict_all()
    instance.controller.limits = Limits()
    timers = []
    on_upcoming = mock.Mock()
    waiters = Waiters(instance.controller, lambda: instance.now, timers.append)
    for entry in entries:
        waiters.add(entry, lambda _: None, on_upcoming)
    for num_polls in range(1, len(entries) + 1):
        waiters.poll()
        assert sum(each.is_cold for each in entries) == num_polls
        assert timers[-1] == 0
    on_upcoming.assert_not_called()


def test_caches_are_checked_only_for_a_tenant_whose_request_is_smaller_than_those_that_do_not_fit():
    instance = Instance()
    for number in range(10):
        instance.send(tenant=f"large{number}")
    small = instance.send(SESSION_TOKENS // 4, tenant="small")
    with mock.patch.object(Sessions, "would_thrash", autospec=True, side_effect=Sessions.would_thrash) as would_thrash:
        assert instance.controller.admit_next(instance.now) is small
    assert would_thrash.call_count == 2


def test_turn_whose_prefix_is_on_disk_is_not_deferred():
    instance = Instance()
    instance.controller.limits = Limits(max_requests=NUM_CACHED, max_queue=10)
    instance.evict_all()
    stored = instance.send(NEW_TOKENS, earlier=instance.oldest_prompt, stored_ratio=0.99)
    assert stored in instance.controller.waiting
    instance.controller.limits = Limits()
    instance.admit()
    assert stored in instance.controller.running


def test_turn_that_the_prompts_in_an_engines_queue_will_evict_is_deferred():
    instance = Instance()
    cold = instance.send()
    instance.evict_all()
    doomed = instance.send(NEW_TOKENS, earlier=instance.oldest_prompt, reported_ratio=0.99)
    instance.admit()
    assert list(instance.controller.waiting) == [cold, doomed]
    assert doomed.due > cold.due
