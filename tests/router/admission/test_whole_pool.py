"""The pressure on a pool of role ``both``, in the simulator."""

from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.pressure import Load, Pressure, Work, measure_needed_instances, measure_pressure
from kvferry.sim.config import Admission
from kvferry.sim.model.spec import Request
from kvferry.sim.results import Objectives
from kvferry.sim.router import Simulation
from kvferry.sim.routing import Routing
from kvferry.types import Role
from tests.router.admission.large_model import MODEL, SPEC
from tests.sim.placement.working_sets import Agents

SECONDS = 60


def create_simulation(spec=SPEC):
    return Simulation(spec, Routing("auto", Objectives(2, 4096, 0.05), admission=Admission.QUEUE))


def measure(scheduler, now, others=None, controller=None):
    scheduler.pools.update(now)
    return measure_pressure(scheduler, controller or Controller(scheduler, Limits()), now, others)[MODEL]


def simulate(num_prompt_tokens, num_output_tokens, rate):
    """Return the mean pressure, the mean TTFT, and the pressure a minute after the last response."""
    rng = Random(0)
    requests = [
        Request(number, (number + rng.random()) / rate, num_prompt_tokens, round(num_output_tokens * rng.uniform(0.5, 1.5)))
        for number in range(int(SECONDS * rate))
    ]
    simulation = create_simulation()
    env = simulation.cluster.env
    [router] = simulation._routers
    samples = []

    def take_sample(_):
        samples.append(measure(router.scheduler, env.now, controller=router._controller).both)

    for seconds in range(2 * SECONDS // 3, SECONDS):
        env.timeout(seconds).callbacks.append(take_sample)
    outcomes = simulation.run(requests)
    ttft = fmean(each.ttft for each in outcomes[len(outcomes) // 2 :])
    idle = [measure(simulation.scheduler, env.now + seconds) for seconds in range(60)]
    return fmean(samples), ttft, idle[-1]


# Decode's need leaves a reserve in each batch, so it takes more to make its requests wait.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mix", "full_rate", "overload"), [((8000, 20), 5.8, 1.05), ((1000, 600), 4.9, 1.25)], ids=["long prompts", "long outputs"]
)
def test_pressure_is_proportional_to_the_load_and_above_one_where_requests_wait(mix, full_rate, overload):
    low, low_ttft, idle = simulate(*mix, 0.35 * full_rate)
    target, target_ttft, _ = simulate(*mix, 0.7 * full_rate)
    high, high_ttft, _ = simulate(*mix, overload * full_rate)
    assert (low, target) == pytest.approx((0.35, 0.7), rel=0.15)
    assert target_ttft < 1.5 * low_ttft
    assert 1 < high < 1.5
    assert high_ttft > 3 * low_ttft
    assert idle == Pressure(0, 0, 0, 0, both=0)


def test_phases_count_the_instances_with_their_duty():
    scheduler = create_simulation().scheduler
    scheduler.registry.records["both-0"].backlog.handoffs.num_recent_handoffs = 10
    scheduler.pools.update(0)
    for record in scheduler.registry.records.values():
        if record.duty is Role.PREFILL:
            record.backlog.prefills.busy_until = Limits().max_backlog
        else:
            record.backlog.decodes.num_decodes = 4
            record.batch.num_slots = 16
    assert measure(scheduler, 0)[:2] == (1, 0.25)


def test_waiting_requests_add_to_the_pressure_and_an_outage_does_not_look_idle():
    scheduler = create_simulation().scheduler
    others = Work({"both-0": Load(10, 0, 10)}, {MODEL: Load(5, 1)})
    assert measure(scheduler, 0, others).both == 0.5
    for record in scheduler.registry.records.values():
        record.is_ready = False
    assert measure(scheduler, 1).both == 1


@pytest.mark.parametrize(("num_pooled", "expected"), [(0, None), (2, 0.75)])
def test_spare_prefill_instances_do_not_hide_a_lack_of_decode_capacity(num_pooled, expected):
    scheduler = create_simulation(replace(SPEC, num_prefills=8, num_decodes=2, num_pooled=num_pooled)).scheduler
    scheduler.pools.update(0)
    scheduler.pools.pools[0].needs.load.streams = 3
    assert measure(scheduler, 0).both == expected


@pytest.mark.parametrize("num_routers", [1, 2])
def test_agents_that_hit_need_the_instances_that_cache_them(num_routers):
    """They compute next to nothing, but would thrash the caches of fewer instances."""
    agents = Agents(8, 0, own_tokens=100_000, new_tokens=10, output_tokens=5, max_open=8, think_seconds=15.0)
    rounds = agents.draw_rounds(Random(0), 12, SPEC.engine.block_tokens)
    routing = Routing("auto", Objectives(2, 4096, 0.05), admission=Admission.QUEUE, num_routers=num_routers)
    simulation = Simulation(SPEC, routing)
    simulation.run([request for requests in rounds for request in requests], max_seconds=180)
    for router in simulation._routers:
        needed = measure_needed_instances(router.scheduler, router._controller, simulation.cluster.env.now)[MODEL]
        assert needed[Role.BOTH] == pytest.approx(agents.number * agents.own_tokens / SPEC.engine.kv_tokens, rel=0.15)
        assert needed[Role.DECODE] < 0.1
