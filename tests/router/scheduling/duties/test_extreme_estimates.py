"""Whatever the engines report and the requests state, every request is placed, and all estimates stay finite."""

import math
from collections import defaultdict
from random import Random

import pytest

from kvferry.common.protocol.steps import StepMeter, StepTotals, is_plausible
from kvferry.router.admission.capacity import Capacity, Headroom
from kvferry.router.admission.controller import Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.pressure import measure_pressure
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.estimates.lengths import Responses
from kvferry.router.fleet.instances import VLLM
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.duties.advice import advise_split
from kvferry.router.scheduling.moves import Round
from kvferry.types import Role
from tests.router.scheduling.pooled import ADAPTERS, create_pool


def draw_steps(rng):
    step = StepTotals(
        num_steps=1,
        seconds=rng.choice((1e-6, 0.02, 3600)),
        num_sequences=rng.choice((0, 1, 64, 1e6)),
        num_context_tokens=rng.choice((0, 1e4, 1e11)),
        num_generated=rng.choice((0, 1, 1e8)),
        num_prompt_tokens=rng.choice((0, 0, 0, 1, 1e8)),
        num_pairs=rng.choice((0, 1e16)),
    )
    count = rng.choice((1e-6, 1, 50, 1e12))
    return StepTotals._make(count * each for each in step)


def disturb(scheduler, meters, rng, now):
    name, record = rng.choice(list(scheduler.registry.records.items()))
    if rng.random() < 0.2:  # The engine restarts.
        meters.pop(name, None)
    meters[name].add(draw_steps(rng))
    capacity = rng.choice((0, 16, 10**7))
    record.num_ranks = rng.choice((1, 1, 64))
    record.backlog.kv.used_tokens = rng.choice((0, capacity))
    scheduler.report_engine_load(name, rng.choice((0, 1000)), now, capacity)
    report = BatchReport(
        num_running=rng.choice((0, 1, 500)),
        max_size=rng.choice((1, 256, math.inf)),
        is_full=rng.random() < 0.5,
        steps={key: each for key, each in meters[name].totals.items() if is_plausible(each)},
        max_adapters=rng.choice((1, 2**20, math.inf)),
        adapters=rng.sample(ADAPTERS, rng.randrange(3)),
    )
    scheduler.report_batch(name, report, now)
    if rng.random() < 0.2:
        fit = scheduler.get_profile(record.instance).step
        fit.coefficients = [0.0] * len(fit.coefficients)
        fit.coefficients[rng.randrange(len(fit.coefficients))] = rng.choice((1e-12, 1e-3, 10.0))


def draw_demand(rng):
    model = rng.choice(("m", *ADAPTERS))
    limit = rng.choice((0, 1, 2, 2**20))
    return Demand(
        model,
        engine=VLLM,
        prompt_tokens=rng.choice((1, 100, 10**6)),
        hit_ratios=rng.choice(({}, {"i0": 1.0}, {"i0": 0.5, "i1": 1.0})),
        streams=rng.random() < 0.8,
        max_output_tokens=limit,
        min_output_tokens=rng.choice((0, limit, 2**20)),
        num_samples=rng.choice((1, 1, 1024)),
        is_adapter=model != "m",
        num_waiting=rng.choice((0, 10**5)),
    )


def check_estimates(scheduler, limits, now):
    [pool] = scheduler.pools.pools
    pressure = measure_pressure(scheduler, Controller(scheduler, limits), now)["m"]
    numbers = [pool.needs.load.decode, pool.needs.load.prefill, pressure.prefill, pressure.decode, pressure.both or 0]
    numbers += pool.find_slow(now).values()
    assert all(0 <= each < math.inf for each in numbers)
    assert 0 < pool.tpot_objective < math.inf
    advice = advise_split(pool.records, pool.needs)
    assert advice is None or 1 <= advice.gain < math.inf


@pytest.mark.parametrize("seed", range(12))
def test_estimates_stay_finite_and_every_request_is_placed(seed):
    rng = Random(seed)
    roles = [rng.choice((Role.BOTH, Role.DECODE)), *rng.choices((Role.BOTH, Role.PREFILL, Role.DECODE), k=rng.randrange(5))]
    limits = Limits(tpot_objective=rng.choice((0.0, 0.0, 1e-6, 10.0)))
    scheduler = create_pool(roles, limits.tpot_objective)
    meters = defaultdict(StepMeter)
    flights = []
    now = 0.0
    for _ in range(100):
        now += rng.choice((0.0, 0.6, 0.6, 5.0, 1e5))
        disturb(scheduler, meters, rng, now)
        demand = draw_demand(rng)
        Capacity(scheduler, limits).must_wait(demand, Headroom(decode=rng.random() < 0.5), now)
        flight = scheduler.place(demand, Failures(), now, rng)
        assert 0 <= flight.prediction.ttft < math.inf
        assert 0 < flight.prediction.tpot < math.inf
        assert all(map(math.isfinite, flight.prediction.terms or ()))
        moves = Round(scheduler, flight.decode, lambda _: True, now)
        assert moves.choose_target(demand, flight.num_tokens, 1, math.inf, moves.targets, now) is not flight.decode
        flights.append(flight)
        if rng.random() < 0.8:
            ended = flights.pop(rng.randrange(len(flights)))
            ended.prefill_done(now)
            ended.first_token(now)
            now += rng.choice((0.0, 0.1))
            ended.finish(now, rng.choice((0, 1, 8, 10**5)))
        check_estimates(scheduler, limits, now)
    for flight in flights:
        flight.finish(now)
    for record in scheduler.registry.records.values():
        assert record.backlog.decodes.responses == Responses()
        assert (record.load, record.backlog.decodes.adapters, record.backlog.kv.sending_tokens) == (0, {}, 0)
