"""An API server's /health fails if its engine is hung, and only then. Time is simulated."""

import asyncio
from random import Random

import pytest

from kvferry.workers.liveness import LivenessMiddleware
from kvferry.workers.resume.asgi import respond
from kvferry.workers.resume.servers import ServerGroup
from tests.sim.loop import SimLoop

LIMIT = 300


class Instance:
    """Two API servers, and a scheduler that does one thing at a time, in order."""

    def __init__(self):
        self.health = 200
        self._scheduler = asyncio.Lock()
        groups = [ServerGroup(), ServerGroup()]
        for group, other in zip(groups, reversed(groups), strict=True):
            group.peers.append(other.serve)
        self._servers = [LivenessMiddleware(self._serve, group, lambda: self.occupy(0), LIMIT) for group in groups]

    async def occupy(self, seconds):
        async with self._scheduler:
            await asyncio.sleep(seconds)

    async def request(self, path, seconds=0, server=0):
        messages = asyncio.Queue()
        await self._servers[server]({"type": "http", "path": path, "seconds": seconds}, None, messages.put)
        return messages.get_nowait()["status"]

    async def probe(self):
        return {await self.request("/health", server=index) for index in range(2)}

    async def list_failures(self, work):
        """Return the seconds after the start of ``work`` at which /health fails."""
        failures = []
        task = asyncio.ensure_future(work)
        for seconds in range(0, 5 * LIMIT, 10):
            if await self.probe() != {200}:
                failures.append(seconds)
            await asyncio.sleep(10)
        await task
        return failures

    async def _serve(self, scope, _, send):
        if scope["path"] != "/health":
            await self.occupy(scope["seconds"])
        await respond(send, self.health, b"")


@pytest.fixture
def run():
    loop = SimLoop(Random(0))
    yield loop.run_until_complete
    assert not loop.errors
    loop.afterlife(0)


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/generate", "/is_paused", "/server_info", "/flush_cache"])
def test_health_fails_while_the_scheduler_is_stuck(run, path):
    instance = Instance()
    failures = run(instance.list_failures(instance.request(path, 1005)))
    assert LIMIT <= failures[0] <= 1.2 * LIMIT
    assert failures == list(range(failures[0], 1005, 10))


@pytest.mark.parametrize("path", ["/update_weights", "/collective_rpc", "/sleep", "/v1/load_lora_adapter", "/a_new_route"])
def test_health_passes_while_an_admin_call_blocks_the_scheduler(run, path):
    instance = Instance()
    assert not run(instance.list_failures(instance.request(path, 4 * LIMIT)))


def test_admin_call_that_waits_for_a_hung_scheduler_does_not_hide_the_hang(run):
    instance = Instance()

    async def pause_later():
        await asyncio.sleep(100)
        await instance.request("/pause")

    async def hang():
        await asyncio.gather(instance.occupy(1000), pause_later())

    assert run(instance.list_failures(hang()))[0] <= 1.2 * LIMIT


def test_long_steps_are_not_reported_as_a_hang(run):
    instance = Instance()

    async def prefill():
        for _ in range(5):
            await instance.occupy(LIMIT - 1)

    assert not run(instance.list_failures(prefill()))


def test_slow_start_up_is_not_reported_as_a_hang(run):
    instance = Instance()

    async def start():
        instance.health = 503
        await instance.probe()
        warm_up = asyncio.create_task(instance.occupy(3 * LIMIT))
        await asyncio.sleep(3 * LIMIT - 1)
        instance.health = 200
        return await instance.list_failures(warm_up)

    assert not run(start())
