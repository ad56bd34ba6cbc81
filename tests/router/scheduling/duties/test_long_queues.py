"""Agents' cold prompts can fill the prefill queues for minutes. The decoding instances must stay in use meanwhile."""

from random import Random

import pytest

from kvferry.config import Placement
from kvferry.router.admission.controller import Controller, Entry, Limits
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.duties.needs import DecodeNeed, Limit, Needs, Split
from kvferry.router.scheduling.duties.objective import StepEstimate
from kvferry.router.scheduling.duties.roster import Roster
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

COLD = Demand("m", engine=VLLM, prompt_tokens=100_000, needs_handoff=True)
TURN = Demand("m", engine=VLLM, prompt_tokens=100_000, hit_ratios={"i0": 0.98})


def create_scheduler(num_instances=2, tpot_objective=0.0):
    """Return a scheduler that has warmed up on responses of 10 to 40 tokens. ``i0`` decodes."""
    registry = Registry()
    kv_format = KvFormat(engine=VLLM)
    registry.set_instances([Instance(f"i{n}", Role.BOTH, ("m",), kv_format, standalone=True) for n in range(num_instances)], 0)
    for status in registry.statuses():
        registry.record_probe(status.pair, None, 0)
    scheduler = Scheduler(registry, create_policy(Placement.AUTO, tpot_objective=tpot_objective))
    profile = scheduler.get_profile(registry.records["i0"].instance)
    profile.num_requests = 1000
    profile.prefill.num_samples = 100
    for length in range(10, 40):
        profile.output_steps.add(length)
    return scheduler


def place(scheduler, demand, now=0.0):
    return scheduler.place(demand, Failures(), now, Random(0))


def test_prompts_far_back_in_a_prefill_queue_do_not_fill_their_decode_instance():
    scheduler = create_scheduler()
    scheduler.report_engine_load("i0", 0, 0.0, 500_000)
    flights = [place(scheduler, COLD) for _ in range(30)]
    turn = scheduler.estimate(TURN, 1.0)
    assert turn.plan.record.instance.name == "i0"
    assert turn.ttft < 1
    assert turn.tpot < 0.03
    assert scheduler.pools.pools[0].needs.current.num_instances == 0
    for flight in flights:
        flight.finish(2.0)
    assert scheduler.registry.records["i0"].backlog.predict_batch(1000) == (0, 0)


@pytest.mark.parametrize(("tpot_objective", "prefill"), [(0.0, "i0"), (0.05, "i1")])
def test_only_a_derived_objective_gives_way_to_a_cached_turn(tpot_objective, prefill):
    scheduler = create_scheduler(tpot_objective=tpot_objective)
    for _ in range(8):
        stream = place(scheduler, Demand("m", engine=VLLM, prompt_tokens=4000, needs_handoff=True))
        stream.prefill_done(0.0)
        stream.first_token(0.0)
    place(scheduler, COLD)
    assert place(scheduler, TURN).pair.key == (prefill, "i0")


def test_cached_turn_passes_requests_that_wait_for_a_prefill_instance():
    scheduler = create_scheduler()
    for _ in range(3):
        place(scheduler, COLD)
    controller = Controller(scheduler, Limits())
    first, second, turn = (Entry(demand, "", 0.0) for demand in (COLD, COLD, TURN))
    for entry in (first, second, turn):
        assert controller.submit(entry, 0.0) is None
    assert set(controller.running) == {turn}


@pytest.mark.parametrize("streams", [True, False])
def test_refused_prompt_leaves_the_needs_as_they_were(streams):
    scheduler = create_scheduler()
    running = place(scheduler, Demand("m", engine=VLLM, prompt_tokens=1000, needs_handoff=True))
    running.prefill_done(0.1)
    profile = scheduler.get_profile(running.pair.decode)
    stall_seconds = profile.stall_seconds.value
    place(scheduler, Demand("m", engine=VLLM, prompt_tokens=10**6, streams=streams), 1.0).finish(1.02)
    scheduler.pools.update(2.0)
    needs = scheduler.pools.pools[0].needs
    assert needs.load.prefill + needs.load.decode < 0.1
    assert profile.stall_seconds.value == pytest.approx(stall_seconds)


def count_decoding(num_instances, mean, stall_tolerance):
    records = list(create_scheduler(num_instances).registry.records.values())
    needs = Needs(mean=mean, recent=mean, is_known=True, stall_tolerance=stall_tolerance, sizes=dict.fromkeys(records, 1.0))
    return list(Roster().assign(records, needs, 0.0).values()).count(Role.DECODE)


@pytest.mark.parametrize(("num_instances", "expected"), [(20, [4, 10]), (100, [10, 15])])
def test_new_router_gives_instances_back_to_decode_as_the_first_streams_grow(num_instances, expected):
    records = list(create_scheduler(num_instances).registry.records.values())
    needs = Needs(load=Split(prefill=num_instances), sizes=dict.fromkeys(records, 1.0))
    roster = Roster()
    counts = []
    for now, num_needed in enumerate((1.0, 12.0)):
        needs.current = DecodeNeed(num_needed, Limit.KV)
        counts.append(list(roster.assign(records, needs, now).values()).count(Role.DECODE))
    assert counts == expected


def test_overloaded_prefill_leaves_decode_room_for_what_it_delivers():
    assert count_decoding(16, Split(streams=6.5, prefill=22), stall_tolerance=0.0) in (6, 7)


@pytest.mark.parametrize(("load", "stall_tolerance", "expected"), [(0.5, 0.9, 2), (1, 0.1, 2), (1, 0.9, 3)])
def test_instance_is_divided_only_if_streams_need_its_room_and_tolerate_stalls(load, stall_tolerance, expected):
    assert count_decoding(4, Split(streams=1.95 * load, prefill=1.6 * load), stall_tolerance) == expected


@pytest.mark.parametrize(("fitted_seconds", "expected"), [(0.007, 0.015), (0.02, 0.015), (0.04, 0.04)])
def test_idle_step_outlasts_hours_of_load_but_follows_engines_that_become_slower(fitted_seconds, expected):
    profile = Profile()
    estimate = StepEstimate()
    for tpot, fitted, num_minutes in ((0.015, 0.015, 30), (0.04, fitted_seconds, 1000)):
        profile.step.coefficients = fitted, 0.0, 0.0
        for _ in range(512):
            profile.tpots.add(tpot)
        for _ in range(num_minutes):
            steps = estimate.update(profile, 0.0, 60.0)
    assert steps.idle == pytest.approx(expected, rel=0.05)
