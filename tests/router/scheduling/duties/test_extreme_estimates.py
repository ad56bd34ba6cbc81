"""Whatever the fits have learnt and the engines report, a pool gets finite needs and keeps a decoding instance."""

import math
from random import Random

import pytest

from kvferry.config import Placement
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.duties.advice import advise_split
from kvferry.router.scheduling.estimates.batch import BatchReport
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role


def create_scheduler(rng):
    roles = [rng.choice((Role.BOTH, Role.DECODE)), *rng.choices((Role.BOTH, Role.PREFILL, Role.DECODE), k=rng.randrange(5))]
    instances = [Instance(f"i{n}", role, ("m",), KvFormat(engine=VLLM), standalone=True) for n, role in enumerate(roles)]
    registry = Registry()
    registry.set_instances(instances, 0)
    for status in registry.statuses():
        registry.record_probe(status.pair, None, 0)
    return Scheduler(registry, create_policy(Placement.AUTO, tpot_objective=rng.choice((0.0, 0.0, 1e-6, 10.0))))


def disturb(scheduler, rng, now):
    record = rng.choice(list(scheduler.registry.records.values()))
    capacity = rng.choice((0, 16, 10**7))
    record.backlog.used_tokens = rng.choice((0, capacity))
    record.batch.update(BatchReport(rng.choice((0, 1, 500)), rng.choice((1, 256, math.inf)), is_full=rng.random() < 0.5), now)
    scheduler.report_engine_load(record.instance.name, rng.choice((0, 1000)), now, capacity)
    coefficients = [0.0, 0.0, 0.0]
    coefficients[rng.randrange(3)] = rng.choice((1e-12, 1e-3, 10.0))
    scheduler.get_profile(record.instance).step.coefficients = coefficients


@pytest.mark.parametrize("seed", range(20))
def test_needs_stay_finite_and_every_request_is_placed(seed):
    rng = Random(seed)
    scheduler = create_scheduler(rng)
    flights = []
    now = 0.0
    for _ in range(150):
        now += rng.choice((0.0, 0.6, 0.6, 5.0, 1e5))
        disturb(scheduler, rng, now)
        flight = scheduler.place(Demand("m", engine=VLLM, prompt_tokens=rng.choice((1, 100, 10**6))), Failures(), now, rng)
        assert flight is not None
        flights.append(flight)
        if rng.random() < 0.8:
            ended = flights.pop(rng.randrange(len(flights)))
            ended.prefill_done(now)
            ended.first_token(now)
            ended.finish(now + rng.choice((0.0, 0.1)), rng.choice((1, 8, 10**5)))
        [pool] = scheduler.pools.pools
        mean = pool.needs.mean
        assert all(0 <= each < math.inf for each in (mean.decode, mean.prefill, pool.needs.current.num_instances))
        assert 0 < pool.tpot_objective < math.inf
        assert any(each.is_decoding for each in pool.records)
        advice = advise_split(pool.records, pool.needs)
        assert advice is None or 1 <= advice.gain < math.inf
