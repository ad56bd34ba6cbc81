"""The router's vLLM backend in simulated time, over engines that die, hang and fail."""

import asyncio
import math
from random import Random

import pytest

from kvferry.errors import KvferryError, Reason


@pytest.mark.parametrize("requires_key", [False, True])
@pytest.mark.parametrize("fault", ["hung", "frozen"])
@pytest.mark.parametrize("name", ["p0", "d0"])
def test_a_hung_instance_is_ejected_within_30_seconds_and_readmitted(simulate, name, fault, requires_key):
    async def scenario(world):
        for _ in range(8):  # Enables concurrent dispatch, so a decode instance waits for the hung prefill.
            await world.complete()
        world.engines[name].fault = fault
        world.engines[name].requires_key = requires_key
        assert (await world.complete(seconds=30)).attempts == 2
        assert world.list_unready() == [name]
        assert [(await world.complete()).attempts for _ in range(3)] == [1] * 3
        world.engines[name].fault = None
        await asyncio.sleep(35 if requires_key else 8)  # A check that is under way takes 5 s, and the next follows in 2.
        assert not world.list_unready()

    simulate(scenario)


@pytest.mark.parametrize(("kv_tokens", "overlaps"), [(1000, True), (8, False)])
def test_decode_request_is_dispatched_early_only_once_its_prefill_runs_and_only_if_decode_has_kv_space(
    simulate, kv_tokens, overlaps
):
    async def scenario(world):
        decode = world.engines["d0"]
        decode.kv_tokens = kv_tokens
        for _ in range(8):
            await world.complete("x" * 20)
        decode.waited_seconds.clear()
        await asyncio.gather(*(world.complete(f"{number}" * 20) for number in range(8)))
        assert decode.waited_seconds == pytest.approx([5 * overlaps] * 8, abs=0.3)

    simulate(scenario, prefill=("p0",), decode=("d0",))


@pytest.mark.parametrize("fault", ["dead", "hung"])
def test_queued_requests_go_to_another_prefill_instance_when_theirs_fails(simulate, fault):
    async def scenario(world):
        for _ in range(8):
            await world.complete()
        runs = asyncio.gather(*(world.complete(f"prompt {number}") for number in range(8)))
        await asyncio.sleep(3)
        world.engines["p0"].fault = fault
        assert {run.attempts for run in await runs} == {1, 2}
        assert world.list_blamed() == {"p0"}

    simulate(scenario)


@pytest.mark.parametrize("has_metrics", [True, False])
def test_long_prefill_is_not_mistaken_for_a_hung_instance(simulate, has_metrics):
    async def scenario(world):
        world.engines["p0"].has_metrics = has_metrics
        for _ in range(8):
            await world.complete()
        run = await world.complete("x" * 400)
        assert (run.attempts, round(run.progress.ttft_seconds, -1), world.list_unready()) == (1, 100, [])

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_default_timeouts_end_a_stalled_request_but_not_a_long_one_that_progresses(simulate, stream):
    async def scenario(world):
        await world.complete(tokens=1200, stream=stream)
        started = world.clock.now()
        world.engines["d0"].fault = "hung"
        with pytest.raises(KvferryError, match="timed out"):
            await world.complete(stream=stream)
        assert started > 300
        assert 120 <= world.clock.now() - started < 125

    simulate(scenario, decode=("d0",))


@pytest.mark.parametrize("seed", range(30))
def test_random_engine_faults_cause_only_explained_errors_and_the_router_recovers_afterwards(simulate, seed):
    rng = Random(seed)

    async def inject(engine):
        await asyncio.sleep(rng.uniform(0, 30))
        engine.fault = rng.choice(("dead", "hung", "frozen", "failing", None))
        await asyncio.sleep(rng.choice((0.3, 5, 40)))
        engine.fault = None
        engine.port = rng.randrange(2)

    async def client(world, number):
        await asyncio.sleep(rng.uniform(0, 40))
        try:
            async with asyncio.timeout(rng.choice((None, None, rng.uniform(0, 3)))):
                await world.complete(f"r{number}", rng.randint(1, 8), rng.random() < 0.7, rng.choice((2, 30, math.inf)))
        except TimeoutError:
            return None
        except KvferryError as error:
            return error

    async def scenario(world):
        faults = [inject(rng.choice(list(world.engines.values()))) for _ in range(4)]
        for error in filter(None, await asyncio.gather(*faults, *(client(world, number) for number in range(30)))):
            assert error.reason in (Reason.PEER_UNAVAILABLE, Reason.NO_WORKERS, Reason.DEADLINE_EXCEEDED)
            assert all((error.where.stage, error.where.elapsed, error.why))
        await asyncio.sleep(15)
        assert not world.list_unready()
        before = sum(engine.fetched for engine in world.engines.values())
        await world.complete()
        assert sum(engine.fetched for engine in world.engines.values()) > before

    simulate(scenario)
