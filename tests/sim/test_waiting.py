"""Requests wait for as long as the engines work, and no longer, in simulated time on the router's default timeouts."""

import asyncio
from dataclasses import replace

import pytest

from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.router.api.exchange import Admission
from tests.sim.vllm_world import STEP_SECONDS, Engine, simulate

NUM_LONG_TOKENS = round(135 / STEP_SECONDS)


class SmallBatch(Engine):
    """Decodes two requests at a time without reporting its queue, and never responds to the prompt "lost"."""

    def __init__(self, name, kept):
        super().__init__(name, kept)
        self.slots = asyncio.Semaphore(2)

    async def generate(self, body, first=0):
        if body["prompt"] == "lost":
            await asyncio.Future()
        async with self.slots:
            async for part in super().generate(body, first):
                yield part


def run(scenario, **options):
    async def main(world):
        parts = {name: getattr(world.cluster, name) for name in ("catalog", "clock", "gate", "ids", "metrics", "registry")}
        Admission(replace(world.config, **options), **parts)
        await scenario(world)

    simulate(main, prefill=("p0",), decode=("d0",), engine=SmallBatch)


@pytest.mark.parametrize(("options", "num_timeouts"), [({}, 0), ({"idle_timeout": 120.0}, 4)])
def test_streams_wait_behind_a_full_batch_unless_a_timeout_is_set(options, num_timeouts):
    async def scenario(world):
        streams = (world.complete(f"a{number}", NUM_LONG_TOKENS) for number in range(6))
        results = await asyncio.gather(*streams, return_exceptions=True)
        assert [type(each) for each in results if isinstance(each, Exception)] == [DeadlineExceededError] * num_timeouts

    run(scenario, **options)


def test_request_waits_in_the_routers_queue_for_longer_than_the_idle_timeout():
    async def scenario(world):
        runs = await asyncio.gather(*(world.complete(f"a{number}", NUM_LONG_TOKENS) for number in range(3)))
        assert max(each.progress.ttft_seconds for each in runs) > 270

    run(scenario, max_requests=1, max_queue=2)


def test_request_that_a_busy_engine_has_lost_times_out():
    async def scenario(world):
        started = world.clock.now()
        lost = asyncio.create_task(world.complete("lost"))
        await asyncio.sleep(1)
        while not lost.done():
            await world.complete()
            await asyncio.sleep(5)
            assert world.clock.now() < started + 160
        assert isinstance(lost.exception(), DeadlineExceededError)

    run(scenario)


def test_queue_behind_a_hung_engine_ends_without_waiting_for_each_request_in_turn():
    async def scenario(world):
        started = world.clock.now()
        world.engines["d0"].fault = "hung"
        results = await asyncio.gather(*(world.complete(f"a{number}") for number in range(10)), return_exceptions=True)
        assert all(isinstance(each, KvferryError) for each in results)
        assert world.clock.now() < started + 250

    run(scenario, max_requests=1, max_queue=10)
