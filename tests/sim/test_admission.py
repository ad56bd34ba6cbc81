"""Admission control in simulated time, over modelled vLLM engines that prefill a chunk of 256 tokens in 0.25 s."""

import asyncio
import contextlib
import itertools
import math
from dataclasses import dataclass
from random import Random

import pytest

from kvferry.common.options import parse
from kvferry.config import RouterConfig
from kvferry.errors import OverloadedError
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm.request import VllmRequest
from tests.sim.vllm_world import STEP_SECONDS

_ids = itertools.count()


@dataclass
class Result:
    seconds: float
    ttft: float | None
    retry_after: int | None
    error: str


async def send(world, num_chunks=4, tenant="", max_tokens=1, delay=0.0, timeout=math.inf):
    await asyncio.sleep(delay)
    body = {"model": "m", "prompt": "x" * num_chunks, "max_tokens": max_tokens, "stream": True}
    body["system"] = f"{next(_ids):04}" * 256 * num_chunks  # The engines take one step per "x"; the router measures this.
    call = Call("/v1/completions", {"authorization": "key"}, body, 100)
    now = world.clock.now()
    error = ""
    run = VllmRequest(str(next(_ids)), call, world.backend, now, now + timeout, 1000).run
    run.permit.tenant = tenant
    try:
        async with contextlib.aclosing(run.pieces()) as pieces:
            async for _ in pieces:
                pass
    except OverloadedError as overloaded:
        error = str(overloaded)
    return Result(world.clock.now() - now, run.progress.ttft_seconds, run.permit.retry_after, error)


def flood(world, count, interval=0.001, **request):
    return asyncio.gather(*(send(world, delay=number * interval, **request) for number in range(count)))


@pytest.fixture
def run(simulate):
    def start(scenario, *flags):
        async def main(world):
            for num_chunks in (2, 4, 8, 16, 40) * 6:  # Trains the estimates.
                await send(world, num_chunks, max_tokens=8)
            world.cluster.gate.configure(parse(RouterConfig, flags, prog="router"))
            await scenario(world)
            controller = world.cluster.gate.controller
            assert not any((controller.running, controller.waiting, controller.queues, world.cluster.gate._waiters))

        simulate(main)

    return start


def read_gauge(world, name, **labels):
    world.cluster.gate.update_gauges()
    return world.cluster.metrics.registry.get_sample_value(f"kvferry_{name}", {"model": "m", **labels})


@pytest.mark.parametrize(("flags", "is_fair"), [((), True), (("--max-backlog=none",), False)])
def test_a_flood_does_not_delay_another_tenant_and_loses_no_throughput(run, flags, is_fair):
    async def scenario(world):
        heavy, light = await asyncio.gather(flood(world, 100, tenant="heavy"), send(world, tenant="light", delay=5))
        assert light.ttft < 5 if is_fair else light.ttft > 40
        assert max(each.ttft for each in heavy) < 53  # 101 s of prefill on two instances.

    run(scenario, *flags)


def test_tenant_weights_divide_prefill_time(run):
    async def scenario(world):
        results = await asyncio.gather(flood(world, 100, tenant="gold"), flood(world, 100, tenant="other"))
        gold, other = (sum(10 < each.ttft < 50 for each in tenant) for tenant in results)
        assert gold / other == pytest.approx(3, rel=0.15)

    run(scenario, "--tenant-weight=gold=3")


@pytest.mark.parametrize("tenant", ["", "other"])
def test_a_large_prompt_is_not_overtaken_by_later_small_ones(run, tenant):
    async def scenario(world):
        _, large = await asyncio.gather(flood(world, 200, 0.3), send(world, 80, tenant, delay=6))
        assert large.ttft < 80 * STEP_SECONDS + 8

    run(scenario)


def test_a_full_queue_sheds_the_tenant_with_the_most_requests(run):
    async def scenario(world):
        heavy, light = await asyncio.gather(flood(world, 30, tenant="heavy"), send(world, 40, "light", delay=0.1))
        assert not light.error
        assert [not each.error for each in heavy] == [True] * 19 + [False] * 11
        assert all(each.seconds < 0.2 and each.retry_after > 1 for each in heavy[19:])

    run(scenario, "--max-requests=20")


def test_max_queue_lets_requests_wait_for_a_slot(run):
    async def scenario(world):
        results = flood(world, 7, max_tokens=40)
        await asyncio.sleep(5)
        assert sum(engine.running for engine in world.engines.values()) == 2
        assert read_gauge(world, "pool_pressure", role="decode") == 1
        assert read_gauge(world, "pool_pressure", role="prefill") == 0
        assert [bool(each.error) for each in await results] == [False] * 6 + [True]

    run(scenario, "--max-requests=2", "--max-queue=4")


def test_admitted_requests_meet_the_ttft_objective_at_twice_the_capacity(run):
    async def scenario(world):
        heavy, light = await asyncio.gather(flood(world, 240, 0.25, tenant="heavy"), flood(world, 12, 5, tenant="light"))
        served = [each.ttft for each in heavy + light if not each.error]
        assert max(served) < 8 * 1.1
        assert len(served) >= 120
        assert not any(each.error for each in light)
        rejected = [each for each in heavy if each.error]
        assert all("--ttft-objective" in each.error for each in rejected)
        assert sum(each.seconds < 0.1 for each in rejected) > 0.8 * len(rejected)

    run(scenario, "--ttft-objective=8s")


def test_retry_after_is_the_time_until_the_objective_can_be_met(run):
    async def scenario(world):
        long = flood(world, 2, num_chunks=40)
        first = await send(world, delay=0.1)
        assert 7 <= first.retry_after <= 10  # 10 s in the queue and 1.25 s of its own, against 3 s.
        assert (await send(world, delay=first.retry_after)).ttft <= 3
        assert not any(each.error for each in await long)

    run(scenario, "--ttft-objective=3s")


def test_admission_allows_a_longer_ttft_for_a_longer_prompt(run):
    async def scenario(world):
        _, short, long = await asyncio.gather(flood(world, 2, num_chunks=40), send(world, delay=1), send(world, 32, delay=1))
        assert short.error
        assert not long.error

    run(scenario, "--ttft-objective=3s", "--ttft-objective-tokens=1024")


@pytest.mark.parametrize(("objective", "num_served"), [("100ms", 2), ("2s", 6)])
def test_tight_tpot_objective_rejects_excess_requests_but_still_admits_one_per_instance(run, objective, num_served):
    async def scenario(world):
        results = await flood(world, 6, max_tokens=200)
        assert ["--tpot-objective" in each.error for each in results] == [False] * num_served + [True] * (6 - num_served)

    run(scenario, f"--tpot-objective={objective}", "--ttft-objective=20s")


def test_a_timeout_in_the_queue_is_reported_as_overload(run):
    async def scenario(world):
        _, late = await asyncio.gather(flood(world, 60), send(world, delay=1, timeout=5))
        assert "timed out in the router's queue" in late.error

    run(scenario)


def test_prefill_pool_pressure_metric_shows_a_burst_without_growing_with_its_queue(run):
    async def scenario(world):
        results = flood(world, 40)
        await asyncio.sleep(0.1)
        assert 1 <= read_gauge(world, "pool_pressure", role="prefill") < 3  # The queue is ten times the limit.
        assert read_gauge(world, "pool_pressure", role="decode") < 0.1
        assert 32 <= read_gauge(world, "queued_requests") <= 36
        await results
        assert read_gauge(world, "pool_pressure", role="prefill") == read_gauge(world, "queued_tokens") == 0

    run(scenario)


@pytest.mark.parametrize("role", ["prefill", "decode"])
def test_pool_of_dead_instances_is_not_reported_as_idle(run, role):
    async def scenario(world):
        for number in range(2):
            world.engines[f"{role[0]}{number}"].fault = "dead"
        await asyncio.sleep(10)
        assert read_gauge(world, "pool_pressure", role=role) == 1

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_client_disconnects_and_a_dead_instance_leak_no_admission_slot(run, seed):
    async def scenario(world):
        rng = Random(seed)
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(send(world, rng.randint(1, 8), rng.choice("abc"), delay=rng.randrange(20))) for _ in range(100)]
        for task in tasks[::2]:
            loop.call_later(rng.randrange(80) / 4, task.cancel)
        loop.call_later(10, setattr, world.engines["p0"], "fault", "dead")
        await asyncio.wait(tasks)
        assert sum(not task.result().error for task in tasks[1::2]) > 10
        world.kept.clear()

    run(scenario, "--max-requests=6", "--max-queue=12")
