"""The router's vLLM backend in simulated time, with default settings, over modelled engines that die, hang and fail."""

import asyncio
import contextlib
import json
import math
from random import Random
from types import SimpleNamespace

import aiohttp
import pytest

from kvferry.config import RouterConfig
from kvferry.errors import KvferryError, Reason
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.metrics import Metrics
from kvferry.proto.codec.channels import Channels
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import Call, VllmRequest
from kvferry.router.cluster import Cluster
from tests.fakes.vllm import format_metrics
from tests.sim.loop import SimClock, SimLoop

STEP_SECONDS = 0.25


def format_event(prompt, number):
    return f"data: {json.dumps({'text': f'{prompt} {number}'})}\n\n"


class Engine:
    """A vLLM server. A prompt takes one step per character, and prefills run one at a time.

    ``fault`` is "dead", "hung" (the engine process only), "frozen" (the API server too), "failing" (HTTP 503) or None.
    """

    def __init__(self, name, kept):
        self.name, self.kept = name, kept
        self.fault, self.requires_key, self.has_metrics = None, False, True
        self.port = self.steps = self.running = self.fetched = 0
        self.prefilling = asyncio.Lock()

    async def wait(self, seconds=STEP_SECONDS, stopped_by=("hung", "frozen")):
        await asyncio.sleep(seconds)
        while self.fault in stopped_by:  # noqa: ASYNC110
            await asyncio.sleep(STEP_SECONDS)
        if self.fault == "dead":
            raise aiohttp.ServerDisconnectedError

    async def generate(self, body):
        params, prompt = body.get("kv_transfer_params", {}), None
        if params.get("do_remote_prefill"):
            while "transfer_id" in params and params["transfer_id"] not in self.kept:
                await self.wait()
            prompt = self.kept.pop(params["remote_request_id"], None)
            self.fetched += prompt is not None
        if prompt is None:
            async with self.prefilling:
                for _ in (prompt := body["prompt"]):
                    await self.wait()
                    self.steps += 1
        if params.get("do_remote_decode"):
            name = params.get("transfer_id", f"{self.name}-{self.steps}")
            self.kept[name] = prompt
            address = {"remote_host": self.name, "remote_port": self.port, "remote_other_ranks": []}
            yield json.dumps({"kv_transfer_params": {"do_remote_prefill": True, "remote_request_id": name, **address}}).encode()
            return
        for number in range(body["max_tokens"]):
            await self.wait()
            self.steps += 1
            yield format_event(prompt, number).encode()


class World:
    """A router over engines. It stands in for the router's HTTP session."""

    def __init__(self, prefill=("p0", "p1"), decode=("d0", "d1")):
        self.kept, self.clock = {}, SimClock(asyncio.get_running_loop())
        self.engines = {name: Engine(name, self.kept) for name in prefill + decode}
        self.config = RouterConfig(prefill=prefill, decode=decode)
        self.cluster = Cluster(EmbeddedDirectory(self.clock), Channels(self.clock, 60), self.clock, Metrics())
        self.backend = VllmBackend(self.cluster, self.config, self)
        self.backend.release = lambda params: self.kept.pop(params["remote_request_id"], None)
        self.backend.fetch_report = lambda prefill, params: None
        self.watching = asyncio.create_task(self.cluster.run(self.backend))

    @contextlib.asynccontextmanager
    async def request(self, method, url, data, headers, allow_redirects):
        name, _, path = url.partition("/")
        engine, body = self.engines[name], json.loads(data or "{}")
        await engine.wait(0.001, stopped_by=("frozen",))
        is_refused = engine.requires_key and path.startswith("v1") and "authorization" not in headers
        status = 401 if is_refused else 503 if engine.fault == "failing" and data else 200

        async def read():
            if data and status == 200:
                return b"".join([part async for part in parts])
            return (
                format_metrics(engine.steps).encode() if path == "metrics" and engine.has_metrics else b'{"data": [{"id": "m"}]}'
            )

        kind = {"content-type": "text/event-stream" if body.get("stream") else "application/json"}
        engine.running += "authorization" in headers
        try:
            async with contextlib.aclosing(engine.generate(body)) as parts:
                content = SimpleNamespace(readany=lambda: anext(parts, b""))
                yield SimpleNamespace(status=status, headers=kind, read=read, content=content, connection=None)
        finally:
            engine.running -= "authorization" in headers

    async def complete(self, prompt="abc", tokens=3, stream=True, seconds=math.inf):
        """Run a request, checking that its output is correct and that it ends by its deadline."""
        body = {"model": "m", "prompt": prompt, "max_tokens": tokens, "stream": stream}
        call, now = Call("/v1/completions", {"authorization": "key"}, body, 100), self.clock.now()
        run = VllmRequest(prompt, call, self.backend, now, now + seconds, get_idle_seconds(self.config)).run
        expected, received = "".join(format_event(prompt, number) for number in range(tokens)), ""
        try:
            async with contextlib.aclosing(run.pieces()) as pieces:
                async for piece in pieces:
                    received += piece.decode()
                    assert expected.startswith(received)
                    run._machine.check_invariants()
        finally:
            assert self.clock.now() <= now + seconds + 0.01
        assert received == expected
        return run

    def list_unready(self):
        self.cluster.registry.check_invariants()
        return [name for name, record in self.cluster.registry.records.items() if not record.is_ready]


@pytest.fixture
def simulate(caplog):
    def run(scenario, **shape):
        async def main():
            world = World(**shape)
            await asyncio.sleep(1)
            await scenario(world)
            await asyncio.sleep(1)
            assert not world.kept, "KV blocks leaked"
            assert not any(engine.running for engine in world.engines.values())
            assert not any(record.load for record in world.cluster.registry.records.values())
            assert not world.cluster.stall_listeners
            assert world.watching.cancel()

        loop = SimLoop(Random(0))
        try:
            loop.run_until_complete(main())
            assert not loop.errors + loop.unheard()
        finally:
            loop.afterlife(30.0)
        assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]

    return run


@pytest.mark.parametrize("requires_key", [False, True])
@pytest.mark.parametrize("fault", ["hung", "frozen"])
@pytest.mark.parametrize("name", ["p0", "d0"])
def test_a_hung_instance_is_ejected_within_30_seconds_and_readmitted(simulate, name, fault, requires_key):
    async def scenario(world):
        for _ in range(8):  # Enables concurrent dispatch, so a decode instance waits for the hung prefill.
            await world.complete()
        world.engines[name].fault, world.engines[name].requires_key = fault, requires_key
        assert (await world.complete(seconds=30)).attempts == 2
        assert world.list_unready() == [name]
        assert [(await world.complete()).attempts for _ in range(3)] == [1] * 3
        world.engines[name].fault = None
        await asyncio.sleep(35 if requires_key else 5)
        assert not world.list_unready()

    simulate(scenario)


@pytest.mark.parametrize("has_metrics", [True, False])
def test_a_long_prefill_is_not_a_hang(simulate, has_metrics):
    async def scenario(world):
        world.engines["p0"].has_metrics = has_metrics
        for _ in range(8):
            await world.complete()
        run = await world.complete("x" * 400)
        assert (run.attempts, round(run.ttft_seconds, -1), world.list_unready()) == (1, 100, [])

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_default_timeouts_bound_silence_but_not_duration(simulate, stream):
    async def scenario(world):
        await world.complete(tokens=1200, stream=stream)
        started, world.engines["d0"].fault = world.clock.now(), "hung"
        with pytest.raises(KvferryError, match="timed out"):
            await world.complete(stream=stream)
        assert started > 300
        assert 120 <= world.clock.now() - started < 125

    simulate(scenario, decode=("d0",))


@pytest.mark.parametrize("seed", range(30))
def test_invariants_hold_under_random_faults(simulate, seed):
    rng = Random(seed)

    async def inject(engine):
        await asyncio.sleep(rng.uniform(0, 30))
        engine.fault = rng.choice(("dead", "hung", "frozen", "failing", None))
        await asyncio.sleep(rng.choice((0.3, 5, 40)))
        engine.fault, engine.port = None, rng.randrange(2)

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
        assert sum(engine.fetched for engine in world.engines.values()) == before + 1

    simulate(scenario)
