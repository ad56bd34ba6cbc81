"""Blame in simulated time: one client's input costs others nothing, and a fault is pinned on what has it."""

import asyncio
import contextlib
import math
from functools import partial
from random import Random

import pytest

from kvferry.errors import DeadlineExceededError, InvalidRequestError, PeerUnavailableError
from kvferry.router.admission.limits import Limits
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm import attempt
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.fleet import blame, lag
from tests.sim.vllm_world import INVALID, simulate

NAMES = ("p0", "p1", "d0", "d1")
TIMEOUT_SECONDS = 6


@contextlib.asynccontextmanager
async def allowing_blame(world, *names, model="m"):
    """Check throughout the block that requests for ``model`` avoid nothing but ``names``."""
    blamed = set()

    async def watch():
        while True:
            blamed.update(world.list_blamed(model))
            await asyncio.sleep(0.1)

    watching = asyncio.create_task(watch())
    yield
    watching.cancel()
    assert blamed <= set(names), f"blamed the innocent: {blamed}"


async def warm_up(world):
    for _ in range(8):
        await world.complete()


async def misbehave(world, rng):
    """Send a burst of invalid requests, of requests that cannot finish in time, or of requests whose client leaves."""

    async def send_invalid():
        with pytest.raises(PeerUnavailableError, match="HTTP 500"):
            await world.complete(f"{INVALID}{rng.random()}", stream=rng.random() < 0.5)

    async def send_slow():
        with pytest.raises(DeadlineExceededError):
            await world.complete("s", tokens=1000, stream=False, seconds=TIMEOUT_SECONDS)

    async def leave():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.uniform(0, 1)):
                await world.complete("l", stream=rng.random() < 0.5)

    send = rng.choice((send_invalid, send_slow, leave))
    await asyncio.gather(*(send() for _ in range(rng.randint(1, 4))))


async def check_bad_client(seed, world):
    rng = Random(seed)
    await warm_up(world)
    async with allowing_blame(world):
        for _ in range(20):
            await misbehave(world, rng)
            await asyncio.sleep(rng.choice((0, 2)))
            run = await world.complete()
            assert (run.attempts, run.position.pair.is_aggregated) == (1, False), "another client paid"


async def check_faulty_instance(seed, world):
    rng = Random(seed)
    engine = world.engines[NAMES[seed % 4]]
    num_timeouts = 0
    num_retries = 0
    await warm_up(world)
    for each in world.engines.values():
        each.requires_key = seed >= 8
    await asyncio.sleep(rng.uniform(0, 3))
    engine.fault = ("hung", "erring")[seed // 4 % 2]
    until = world.clock.now() + 30
    async with allowing_blame(world, engine.name):
        while world.clock.now() < until:
            try:
                num_retries += (await world.complete(str(rng.randrange(100)), seconds=TIMEOUT_SECONDS)).attempts - 1
            except DeadlineExceededError:
                num_timeouts += 1
    assert num_timeouts <= 2, "a silent instance kept its traffic"
    assert num_retries <= 6, "a failing instance kept its traffic"
    engine.fault = None
    await asyncio.sleep(40)
    assert not world.list_blamed()


async def starve(rng):
    """Stop the router once for a long time, or slow down each turn of its loop for a while."""
    loop = asyncio.get_running_loop()
    await asyncio.sleep(rng.uniform(0, 3))
    num_stalls, seconds = rng.choice(((1, 8), (1, 40), (1, 600), (100, 1), (40, 4)))
    for _ in range(num_stalls):
        loop.block(seconds)
        await asyncio.sleep(rng.choice((0.0005, 0.01)))


async def check_starved_router(seed, world):
    rng = Random(seed)
    await warm_up(world)
    for each in world.engines.values():
        each.requires_key = seed % 2
    world.cluster.gate.controller.limits = Limits(max_requests=3, max_queue=8)
    async with allowing_blame(world):
        for _ in range(4):
            requests = (world.complete(f"{number}" * 4, tokens=8, stream=rng.random() < 0.5) for number in range(5))
            *runs, _ = await asyncio.gather(*requests, starve(rng), return_exceptions=True)
            assert [getattr(run, "attempts", run) for run in runs] == [1] * 5, "a request paid for the router's lag"


async def check_abort(num_earlier, seconds, world):
    for _ in range(num_earlier):
        await world.complete()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await world.complete()


async def check_serial_abort(seed, world):
    await check_abort(1, 0.06 * seed, world)


@pytest.mark.parametrize("seed", range(6))
def test_bad_input_from_one_client_does_not_affect_other_clients(seed):
    simulate(partial(check_bad_client, seed))


@pytest.mark.parametrize("seed", range(16))
def test_only_the_faulty_instance_is_avoided(seed):
    simulate(partial(check_faulty_instance, seed))


@pytest.mark.parametrize("seed", range(8))
def test_cpu_starved_router_ejects_no_healthy_instance_and_fails_no_request(seed):
    simulate(partial(check_starved_router, seed))


def test_cpu_starved_router_still_ejects_a_faulty_instance():
    async def scenario(world):
        await warm_up(world)
        world.engines["d0"].fault = "frozen"
        world.engines["p0"].fault = "dead"
        async with allowing_blame(world, "p0", "d0"):
            for _ in range(400):
                asyncio.get_running_loop().block(1)
                await asyncio.sleep(0.01)
        assert sorted(world.list_unready()) == ["d0", "p0"]
        world.engines["d0"].fault = world.engines["p0"].fault = None

    simulate(scenario)


def test_deadlines_that_pass_while_the_router_is_stopped_count_against_no_instance():
    async def time_out(world):
        now = world.clock.now()
        call = Call("/v1/completions", {}, {"model": "m", "prompt": "abc", "max_tokens": 1}, 100)
        with pytest.raises(DeadlineExceededError):
            await anext(VllmRequest("id", call, world.backend, now, now + TIMEOUT_SECONDS, 120).run.pieces())

    async def scenario(world):
        await warm_up(world)
        async with allowing_blame(world, "p1"):
            world.cluster.registry.set_paused("p1", is_paused=True)  # All three requests then wait for p0.
            asyncio.get_running_loop().call_later(0.1, asyncio.get_running_loop().block, 60)
            await asyncio.gather(time_out(world), time_out(world), time_out(world))
            await asyncio.sleep(0.2)

    simulate(scenario)


NO_NAME = {"transfer_id": "unknown", "remote_request_id": ""}
PLANTED = {
    "lost time is the engines'": (lag.RunningClock, "count_lost", lambda *_: 0.0, check_starved_router, "paid|innocent"),
    "every 500 is the instance's": (
        blame,
        "UnexplainedError",
        type("Unused", (), {}),
        check_bad_client,
        "another client paid|innocent",
    ),
    "progress is no evidence": (blame.Ledger, "note_progress", lambda *_: None, check_bad_client, "blamed the innocent"),
    "timeouts are nobody's": (blame.Ledger, "note_timeout", lambda *_: False, check_faulty_instance, "a silent instance"),
    "success elsewhere is ignored": (blame.Ledger, "note_outlier", lambda *_: False, check_faulty_instance, "a failing instance"),
    "transfers have no name": (attempt, "name_transfer", lambda _: NO_NAME, check_serial_abort, "leaked"),
}


@pytest.mark.parametrize("name", PLANTED)
def test_the_simulation_finds_a_planted_bug(name, monkeypatch):
    *patch, check, violation = PLANTED[name]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012
        for seed in range(16):
            simulate(partial(check, seed))


@pytest.mark.parametrize("max_wait_seconds", [math.inf, 7])
def test_a_hung_prefill_is_ejected_and_not_the_decode_instance_that_waits_for_it(max_wait_seconds):
    async def scenario(world):
        await warm_up(world)
        for engine in world.engines.values():
            engine.requires_key = True
            engine.max_wait_seconds = max_wait_seconds
        await asyncio.sleep(3)
        world.engines["p0"].fault = "hung"
        async with allowing_blame(world, "p0"):
            await asyncio.gather(world.complete(seconds=30), asyncio.sleep(30))
        assert world.list_unready() == ["p0"]
        world.engines["p0"].fault = None
        await asyncio.sleep(5)

    simulate(scenario, prefill=("p0",), decode=("d0",))


@pytest.mark.parametrize(("name", "stream"), [("p0", True), ("d0", False), ("d0", True)])
def test_requests_are_retried_elsewhere_when_their_instance_stops_listening(name, stream):
    async def scenario(world):
        running = asyncio.create_task(world.complete("x" * 8, tokens=8, stream=stream, seconds=15))
        await asyncio.sleep(1 if name == "p0" else 3)
        world.engines[name].fault = "closed"
        if name == "d0" and stream:  # The modelled streams have no token IDs to continue from.
            with pytest.raises(PeerUnavailableError):
                await running
        else:
            assert (await running).attempts == 2

    simulate(scenario)


def test_a_broken_adapter_does_not_affect_the_base_model():
    async def scenario(world):
        world.engines["d0"].fault = "erring"
        world.engines["d0"].broken_model = "adapter"
        async with allowing_blame(world):
            while not world.list_blamed("adapter"):
                await world.complete(model="adapter")
        assert world.list_blamed("adapter") == {"d0"}

    simulate(scenario)


@pytest.mark.parametrize("name", ["p0", "d0"])
def test_requests_survive_the_reload_of_their_lora_adapter(name):
    async def scenario(world):
        await warm_up(world)
        models = world.engines[name].models
        async with allowing_blame(world):
            models.remove("adapter")
            asyncio.get_running_loop().call_later(10, models.append, "adapter")
            waiting = asyncio.create_task(world.complete(model="adapter"))
            assert (await world.complete()).progress.ttft_seconds < 3
            assert (await waiting).position.pair.is_aggregated == (name == "p0")
        for engine in world.engines.values():
            engine.models = ["m"]
        async with asyncio.timeout(5):
            with pytest.raises(InvalidRequestError, match="404"):
                await world.complete(model="adapter")

    simulate(scenario, prefill=("p0",), decode=("d0",))


@pytest.mark.parametrize("num_earlier", [0, 1, 8], ids=["unknown connector", "serial", "concurrent"])
def test_aborting_a_request_at_any_moment_leaks_no_kv_blocks(num_earlier):
    for step in range(1, 24):
        simulate(partial(check_abort, num_earlier, step * 0.05), prefill=("p0",), decode=("d0",))
