"""The router's vLLM backend in simulated time, with default settings, over modelled engines."""

import asyncio
import contextlib
import json
import math
from collections import defaultdict
from itertools import count
from random import Random

from kvferry.common.metrics import Metrics
from kvferry.common.protocol.trails import FEATURES_HEADER
from kvferry.config import RouterConfig
from kvferry.errors import PeerUnavailableError, Where
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.proto.codec.channels import Channels
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.cluster import Cluster
from tests.fakes.vllm import format_metrics
from tests.sim.loop import SimClock, SimLoop

STEP_SECONDS = 0.25
INVALID = "!"
"""Every engine responds to a prompt that starts with this with HTTP 500."""


def format_token(prompt, number, body):
    """Return a token's part of the response, which is a stream of events or a JSON array.

    A stream has no event for its first token's ``hidden`` successors, except for the last.
    """
    is_last = number + 1 == body["max_tokens"]
    token = json.dumps({"text": f"{prompt} {number}", **({"finish_reason": "length"} if is_last and "hidden" in body else {})})
    if body.get("stream") and 0 < number <= body.get("hidden", 0) and not is_last:
        return ""
    if body.get("stream"):
        return f"data: {token}\n\n" + "data: [DONE]\n\n" * is_last
    return ("," if number else "[") + token + "]" * is_last


class Engine:
    """A vLLM server. A prompt takes one step per character, and prefills run one at a time.

    ``fault`` is "dead", "hung" (the engine process only), "frozen" (the API server too), "failing" (HTTP 503),
    "closed" (it refuses connections and leaves the others open), "erring" (HTTP 500, for ``broken_model`` only if that
    is set) or None. ``started`` has an event for the first step of each transfer.
    """

    def __init__(self, name, kept):
        self.name = name
        self.kept = kept
        self.fault = None
        self.requires_key = False
        self.has_metrics = True
        self.port = self.steps = self.running = self.fetched = 0
        self.models = ["m", "adapter"]
        self.broken_model = None
        self.max_wait_seconds = math.inf  # For KV, after which it computes the prompt itself.
        self.prefilling = asyncio.Lock()
        self.started = defaultdict(asyncio.Event)
        self.kv_tokens = 32_000
        self.features = ""
        self.cached = set()
        self.dp_ranks = ()
        self._transfers = count()
        self.waited_seconds = []  # How long each load waited for its prefill.

    async def wait(self, seconds=STEP_SECONDS, stopped_by=("hung", "frozen", "closed")):
        await asyncio.sleep(seconds)
        while self.fault in stopped_by:  # noqa: ASYNC110
            await asyncio.sleep(STEP_SECONDS)
        if self.fault == "dead":
            raise create_disconnect(self.name)

    def find_status(self, body):
        if body["model"] not in self.models:
            return 404
        is_broken = self.fault == "erring" and self.broken_model in (None, body["model"])
        return 503 if self.fault == "failing" else 500 if is_broken or body.get("prompt", " ")[0] == INVALID else 200

    def respond(self, headers, body):
        """Return the status, the headers and the parts of the response to a valid request."""
        return 200, {}, self.generate(body)

    async def generate(self, body, first=0):
        params = body.get("kv_transfer_params", {})
        prompt = None
        if params.get("do_remote_prefill"):
            since = asyncio.get_running_loop().time()
            until = since + self.max_wait_seconds
            while (
                "transfer_id" in params and params["transfer_id"] not in self.kept and asyncio.get_running_loop().time() < until
            ):
                await self.wait()
            prompt = self.kept.pop(params["remote_request_id"], None)
            self.fetched += prompt is not None
            self.waited_seconds.append(asyncio.get_running_loop().time() - since)
        if prompt is None and params.get("do_remote_decode") and body["prompt"] in self.cached:
            prompt = body["prompt"]
        if prompt is None:
            async with self.prefilling:
                await self.wait(0)
                self.started[params.get("transfer_id")].set()
                for _ in (prompt := body["prompt"]):
                    await self.wait()
                    self.steps += 1
        if params.get("do_remote_decode"):
            name = params.get("transfer_id", f"{self.name}-{next(self._transfers)}-{prompt}")
            self.kept[name] = prompt
            try:
                await self.wait(STEP_SECONDS / 2)  # The response is on its way. Closing the connection no longer frees the KV.
            except PeerUnavailableError:
                self.kept.pop(name, None)
                raise
            address = {"remote_host": self.name, "remote_port": self.port, "remote_other_ranks": []}
            yield json.dumps({"kv_transfer_params": {"do_remote_prefill": True, "remote_request_id": name, **address}}).encode()
            return
        for number in range(first, body["max_tokens"]):
            await self.wait()
            self.steps += 1
            yield format_token(prompt, number, body).encode()


def create_disconnect(name):
    return PeerUnavailableError("the instance failed", where=Where(peer=name), why="the server disconnected")


class Response:
    """The router's view of a response. Its engine generates only while the router waits for a part."""

    def __init__(self, engine, status, is_stream, parts, is_counted):
        self.status = status
        self.headers = {"content-type": "text/event-stream" if is_stream else "application/json"}
        self._engine = engine
        self._parts = parts
        self._is_counted = is_counted
        engine.running += is_counted

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._engine.running -= self._is_counted
        with contextlib.suppress(StopIteration):
            self._parts.aclose().send(None)

    def create_error(self, why):
        return PeerUnavailableError("the instance failed", where=Where(peer=self._engine.name), why=why)

    async def read(self):
        return b"".join([part async for part in self._parts])

    async def read_part(self, shortcut):
        return await anext(self._parts, b"")


class World:
    """A router over engines. It stands in for the router's HTTP session."""

    def __init__(self, prefill=("p0", "p1"), decode=("d0", "d1"), engine=Engine):
        self.kept = {}
        self.clock = SimClock(asyncio.get_running_loop())
        self.engines = {name: engine(name, self.kept) for name in prefill + decode}
        self.config = RouterConfig(prefill=prefill, decode=decode)
        self.cluster = Cluster(EmbeddedDirectory(self.clock), Channels(self.clock, 60), self.clock, Metrics())
        self.backend = VllmBackend(self.cluster, self.config, self)
        self.backend.release = lambda params: self.kept.pop(params["remote_request_id"], None)
        self.backend.fetch_report = lambda prefill, params: None
        self.backend.await_start = lambda prefill, params: self.engines[prefill].started[params["transfer_id"]].wait()
        self.watching = asyncio.create_task(self.cluster.run(self.backend))

    async def request(self, url, path, headers, data):
        engine = self.engines[url]
        body = json.loads(data or "{}")
        if engine.fault == "closed":
            raise create_disconnect(url)
        await engine.wait(0.001, stopped_by=("frozen",))
        is_refused = engine.requires_key and path.startswith("/v1") and "authorization" not in headers
        status = 401 if is_refused else engine.find_status(body) if data else 200

        async def describe():
            if path == "/metrics" and engine.has_metrics:
                yield format_metrics(engine.steps, block_size=1, num_blocks=engine.kv_tokens).encode()
                for rank in engine.dp_ranks:
                    yield b'vllm:num_requests_running{engine="%d"} 0\n' % rank
            else:
                yield json.dumps({"data": [{"id": each, "parent": each != "m"} for each in engine.models]}).encode()

        status, more_headers, parts = engine.respond(headers, body) if data and status == 200 else (status, {}, describe())
        response = Response(engine, status, body.get("stream"), parts, "authorization" in headers)
        response.headers |= more_headers | {FEATURES_HEADER: engine.features}
        return response

    async def complete(self, prompt="abc", tokens=3, stream=True, seconds=math.inf, model="m", **fields):
        """Run a request, checking that its output is correct and that it ends by its deadline."""
        body = {"model": model, "prompt": prompt, "max_tokens": tokens, "stream": stream, **fields}
        call = Call("/v1/completions", {"authorization": "key"}, body, 100)
        now = self.clock.now()
        run = VllmRequest(prompt, call, self.backend, now, now + seconds, get_idle_seconds(self.config)).run
        expected = "".join(format_token(prompt, number, body) for number in range(tokens))
        received = ""
        try:
            async with contextlib.aclosing(run.pieces()) as pieces:
                async for piece in pieces:
                    received += piece.decode()
                    assert expected.startswith(received)
                    run._record.machine.check_invariants()
        finally:
            assert self.clock.now() <= now + seconds + 0.01
        assert received == expected
        return run

    def list_blamed(self, model="m"):
        """Return the instances and pairs that requests for a model avoid."""
        registry = self.cluster.registry
        now = self.clock.now()
        cooling = [name for name, record in registry.records.items() if record.cooldown_until > now]
        return {*cooling, *self.list_unready(), *registry.ledger.find_suspended(model, now)}

    def list_unready(self):
        self.cluster.registry.check_invariants()
        return [name for name, record in self.cluster.registry.records.items() if not record.is_ready]


def simulate(scenario, **shape):
    """Run ``scenario`` in a new world, and check that it leaves nothing behind."""

    async def main():
        world = World(**shape)
        await asyncio.sleep(1)
        await scenario(world)
        await asyncio.sleep(2)
        assert not world.kept, f"KV blocks leaked: {world.kept}"
        assert not any(engine.running for engine in world.engines.values())
        assert not any(record.load for record in world.cluster.registry.records.values())
        assert not world.cluster.stall_listeners
        assert not world.backend.overlap._reserved
        assert world.watching.cancel()

    loop = SimLoop(Random(0))
    try:
        loop.run_until_complete(main())
        assert not loop.errors + loop.unheard()
    finally:
        loop.afterlife(30.0)
