"""Agents' cold prompts can fill the prefill queues for minutes. The decoding instances must stay in use meanwhile."""

from random import Random

import pytest

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.queue import Entry
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.types import Role
from tests.router.scheduling.pooled import create_pool

COLD = Demand("m", engine=VLLM, prompt_tokens=100_000, needs_handoff=True)
TURN = Demand("m", engine=VLLM, prompt_tokens=100_000, hit_ratios={"i0": 0.98})


def create_scheduler(tpot_objective=0.0):
    """Return a scheduler that has warmed up on responses of 10 to 40 tokens. Only ``i0`` can decode."""
    scheduler = create_pool([Role.BOTH, Role.PREFILL], tpot_objective)
    profile = scheduler.get_profile(scheduler.registry.records["i0"].instance)
    profile.num_requests = 1000
    profile.prefill.num_samples = 100
    for length in range(10, 40):
        profile.output_steps.add(length)
    return scheduler


def place(scheduler, demand, now=0.0):
    """Place a request. One that needs a hand-off is prefilled on ``i1``."""
    failures = Failures(pairs={("i0", "i0")}) if demand.needs_handoff else Failures()
    return scheduler.place(demand, failures, now, Random(0))


def start_streams(scheduler, count):
    for _ in range(count):
        stream = place(scheduler, Demand("m", engine=VLLM, prompt_tokens=4000, needs_handoff=True))
        stream.prefill_done(0.0)
        stream.first_token(0.0)


def test_prompts_far_back_in_a_prefill_queue_do_not_fill_their_decode_instance():
    scheduler = create_scheduler()
    scheduler.report_engine_load("i0", 0, 0.0, 500_000)
    flights = [place(scheduler, COLD) for _ in range(30)]
    turn = scheduler.estimate(TURN, 1.0)
    assert turn.plan.record.instance.name == "i0"
    assert turn.ttft < 1
    assert turn.tpot < 0.03
    assert scheduler.pools.pools[0].needs.load.streams == 0
    for flight in flights:
        flight.finish(2.0)
    assert scheduler.registry.records["i0"].backlog.decodes.predict_batch(1000) == (0, 0)


@pytest.mark.parametrize(("tpot_objective", "prefill"), [(0.0, "i0"), (0.05, "i1")])
def test_cached_turn_stalls_streams_unless_that_breaks_the_operators_objective(tpot_objective, prefill):
    scheduler = create_scheduler(tpot_objective=tpot_objective)
    start_streams(scheduler, 8)
    place(scheduler, COLD)
    assert place(scheduler, TURN).pair.key == (prefill, "i0")


def submit(scheduler, controller, demand):
    """Return a request's flight, or None if it waits."""
    entry = Entry(demand, "", 0.0)
    assert controller.submit(entry, 0.0) is None
    return place(scheduler, demand) if entry in controller.running else None


@pytest.mark.parametrize("tpot_objective", [0.0, 0.2])
def test_cached_turn_passes_long_prompts_that_wait_for_another_instance(tpot_objective):
    scheduler = create_scheduler(tpot_objective)
    start_streams(scheduler, 2)
    controller = Controller(scheduler, Limits(tpot_objective=tpot_objective))
    for _ in range(5):
        submit(scheduler, controller, COLD)
    turn = submit(scheduler, controller, TURN)
    assert turn.pair.key == ("i0", "i0")
    assert turn.prediction.ttft < 1


def test_flood_that_the_objective_keeps_off_the_streams_waits_in_the_fair_queue():
    scheduler = create_scheduler(0.05)
    start_streams(scheduler, 8)
    controller = Controller(scheduler, Limits(tpot_objective=0.05))
    for _ in range(30):
        submit(scheduler, controller, Demand("m", engine=VLLM, prompt_tokens=20_000))
    assert len(controller.running) == 2


def test_slow_start_holds_although_placement_avoids_an_instance_with_room():
    scheduler = create_pool([Role.BOTH, Role.PREFILL])
    scheduler.report_engine_load("i0", 200, 0.0)
    controller = Controller(scheduler, Limits())
    for _ in range(30):
        submit(scheduler, controller, Demand("m", engine=VLLM, prompt_tokens=1000, max_output_tokens=4))
    assert len(controller.running) <= 4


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


@pytest.mark.parametrize("has_served", [True, False])
def test_request_that_ends_before_a_new_pools_first_sample_counts_as_use(has_served):
    scheduler = create_pool([Role.BOTH])
    if has_served:
        scheduler.adopt(TURN, "i0", "i0", 0.0).finish(0.2, 10)
    scheduler.pools.update(0.5)
    assert (scheduler.pools.pools[0].needs.idle_seconds == 0) == has_served
