"""Routers that start after the engines have filled their caches route and explain like one that has seen everything."""

import asyncio
import contextlib
import itertools
import json
import random
import shutil
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import pytest
import zmq.asyncio
from aiohttp import web

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.trails import FEATURES_HEADER
from kvferry.config import Placement
from kvferry.kvstore.redis_directory import RedisDirectory
from tests.fakes.cluster import eventually, serving
from tests.fakes.vllm import FakeVllm, listening
from tests.support.redis_server import RedisServer

try:
    from tests.fakes.cache_feed import MockFeed
except ImportError:  # Earlier releases can run these tests, and fail them.
    MockFeed = None

SIZE = 32
SYSTEM = "You answer briefly. " * 10
CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"


def render(body):
    """Return a token for each byte."""
    texts = [body.get("system", ""), *(each["content"] for each in body["messages"])]
    return list("".join(texts).encode())


@dataclass
class CachingVllm(FakeVllm):
    """Publishes KV events as the chart's engines do. Without ``feed``, it has the plug-in of an earlier release."""

    publisher: Any = None
    feed: Any = None
    blocks_feed: bool = False
    blocks: set = field(default_factory=set)
    num_uncached: int = 0
    sequence: Any = field(default_factory=itertools.count)

    async def handle(self, request):
        if request.path == "/health" and self.feed:
            return web.Response(headers={FEATURES_HEADER: "runs, render"})
        if request.path == "/v1/kvferry/cache/runs":
            return web.Response(status=403) if self.blocks_feed else await self.feed.handle(request)
        if request.path == "/v1/kvferry/render":
            prompts = [np.array(render(each), np.uint32).tobytes() for each in await request.json()]
            return web.Response(body=msgspec.msgpack.encode(prompts))
        if request.path == "/tokenize":
            return web.json_response({"tokens": render(await request.json())})
        return await super().handle(request)

    def publish(self, event):
        self.publisher.send_multipart([b"", next(self.sequence).to_bytes(8), msgspec.msgpack.encode([0.0, [event], 0])])
        if self.feed:
            self.feed.log.apply([event])

    def compute(self, tokens, *, ignores_cache=False):
        """Return the tokens that were cached."""
        names = hash_blocks((), tokens, SIZE)
        start = 0 if ignores_cache else sum(each in self.blocks for each in names)
        self.blocks.update(names)
        self.num_uncached += len(tokens) - start * SIZE
        event = {"type": "BlockStored", "block_size": SIZE, "parent_block_hash": names[start - 1] if start else None}
        self.publish(event | {"block_hashes": names[start:], "token_ids": tokens[start * SIZE : len(names) * SIZE]})
        return start * SIZE

    def _complete(self, body):
        answer = super()._complete(body)
        tokens = render(body)
        params = answer["kv_transfer_params"] or body["kv_transfer_params"]
        if answer["kv_transfer_params"]:
            params["remote_prefill_cached_tokens"] = self.compute(tokens)
        num_cached = params["remote_prefill_cached_tokens"]
        usage = {"prompt_tokens": len(tokens), "completion_tokens": 20, "prompt_tokens_details": {"cached_tokens": num_cached}}
        if "system" in body:
            usage = {"input_tokens": len(tokens) - num_cached, "cache_read_input_tokens": num_cached, "output_tokens": 20}
        return answer | {"id": f"msg_{next(self._numbers)}", "type": "message", "stop_reason": "end_turn", "usage": usage}


class Fleet:
    def __init__(self, stack):
        self.stack = stack
        self.context = stack.enter_context(zmq.asyncio.Context())
        self.decode = CachingVllm({})
        self.engines = []
        self.routers = []

    async def add_engine(self, *, has_feed, **attributes):
        publisher = self.stack.enter_context(self.context.socket(zmq.XPUB))
        publisher.linger = 0
        publisher.xpub_verbose = 1
        endpoint = f"tcp://*:{publisher.bind_to_random_port('tcp://127.0.0.1')}"
        feed = MockFeed(SIZE) if has_feed and MockFeed else None
        engine = CachingVllm(self.decode.kept, publisher=publisher, events_endpoint=endpoint, feed=feed, **attributes)
        engine.compute(list(SYSTEM.encode()))
        await self.stack.enter_async_context(listening(engine))
        self.engines.append(engine)
        return engine

    async def add_router(self, directory=None, **options):
        urls = {"prefill": tuple(each.url for each in self.engines), "decode": (self.decode.url,)}
        router = await self.stack.enter_async_context(serving([], listed_in=directory, **urls, **options))
        for engine in self.engines:
            if engine.blocks_feed or not engine.feed:
                await asyncio.wait_for(engine.publisher.recv(), 30)  # The subscription.
        self.routers.append(router)
        await self.settle()
        return router

    async def settle(self):
        """Let the reports arrive, as the time between two turns does."""
        for router, engine in itertools.product(self.routers, self.engines) if MockFeed else ():
            num_unseen = 0 if engine.feed and not engine.blocks_feed else len(SYSTEM) // SIZE
            await wait_for_blocks(router, engine, len(engine.blocks) - num_unseen)


async def wait_for_blocks(router, engine, number):
    cache = router.router.backend.vllm.monitors[engine.url].cache
    await eventually(lambda: len(cache) == number, f"the router knows {number} blocks")


@pytest.fixture
async def fleet(monkeypatch):
    if MockFeed:
        monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.cluster._POLL_SECONDS", 0.05)
    async with contextlib.AsyncExitStack() as stack:
        fleet = Fleet(stack)
        await stack.enter_async_context(listening(fleet.decode))
        yield fleet


def add_turn(messages, rng):
    if messages:
        messages.append({"role": "assistant", "content": rng.randbytes(10).hex()})
    messages.append({"role": "user", "content": rng.randbytes(200).hex()})


async def send(router, path, messages, **fields):
    prompt = {"system": SYSTEM, "messages": messages}
    if path == CHAT:
        prompt = {"messages": [{"role": "system", "content": SYSTEM}, *messages]}
    response = await router.http.post(path, json={"model": "m", "max_tokens": 20} | prompt | fields)
    return response.raise_for_status().json()


@pytest.mark.slow
@pytest.mark.parametrize("num_chats", [5, pytest.param(24, marks=pytest.mark.extended)])
@pytest.mark.parametrize(("path", "num_feeds"), [(CHAT, 0), (MESSAGES, 8)], ids=["events", "feed"])
async def test_routers_started_after_the_engines_send_each_turn_to_the_instance_that_caches_it(fleet, path, num_feeds, num_chats):
    for index in range(8):
        engine = await fleet.add_engine(has_feed=index < num_feeds)
        engine.num_uncached = 0
    for _ in range(3):
        # The routers share no directory, so only the engines can tell them. Unlike real engines, these compute tokens in no time,
        # from which the default policy could learn that a hit saves nothing.
        await fleet.add_router(placement=Placement.PREFIX)
    rng = random.Random(0)
    chats = [[] for _ in range(num_chats)]
    for _ in range(6):
        for messages in chats:
            add_turn(messages, rng)
            await send(rng.choice(fleet.routers), path, messages)
        await fleet.settle()
    num_new = sum(len(render({"messages": each})) for each in chats)
    assert sum(each.num_uncached for each in fleet.engines) / num_new < 1.06  # Each turn repeats a part of a block.


async def test_router_treats_a_block_as_cached_until_the_engine_removes_its_last_copy(fleet, monkeypatch):
    """A proxy blocks the feed, so the router also has to fall back on KV events."""
    monkeypatch.setattr("kvferry.router.fleet.pairs._HEALTH_CHECK_SECONDS", 0.1)
    await fleet.add_engine(has_feed=False)
    holder = await fleet.add_engine(has_feed=True, blocks_feed=True)
    router = await fleet.add_router()
    messages = []
    add_turn(messages, random.Random(0))
    tokens = render({"system": SYSTEM, "messages": messages})
    removal = {"type": "BlockRemoved", "block_hashes": hash_blocks((), tokens, SIZE)[:1]}
    holder.publish({"type": "AllBlocksCleared"})
    holder.compute(tokens[: 2 * SIZE], ignores_cache=True)
    holder.compute(tokens, ignores_cache=True)
    holder.publish(removal)
    holder.compute([0] * 2 * SIZE)
    await wait_for_blocks(router, holder, len(tokens) // SIZE + 2)
    assert (await send(router, CHAT, messages))["kvferry"]["prefill"] == holder.url
    holder.publish(removal)
    await wait_for_blocks(router, holder, len(tokens) // SIZE + 1)


async def test_sequence_gap_in_the_cache_feed_makes_the_router_fetch_a_new_snapshot(fleet):
    engine = await fleet.add_engine(has_feed=True)
    await fleet.add_router()
    [subscriber] = engine.feed.log._subscribers.values()
    subscriber.number += 1
    engine.compute([1] * 3 * SIZE)
    await fleet.settle()
    assert len(engine.feed.log._subscribers) == 2


async def explain(router, messages, previous=None, **fields):
    """Return a turn's response, and its missed tokens by cause."""
    response = await send(router, MESSAGES, messages, diagnostics={"previous_message_id": previous}, **fields)
    return response, Counter({each["cause"]: each["num_tokens"] for each in response["kvferry"]["misses"]})


async def test_cache_miss_is_blamed_on_routing_if_another_engine_cached_the_prefix_before_the_router_started(fleet):
    holder = await fleet.add_engine(has_feed=True)
    await fleet.add_engine(has_feed=True)
    messages = []
    add_turn(messages, random.Random(0))
    holder.compute(render({"system": SYSTEM, "messages": messages}))
    router = await fleet.add_router()
    router.router.cluster.registry.records[holder.url].load += 100
    _, causes = await explain(router, messages)
    assert causes == {"routed_elsewhere": 384, "new_content": 24}


@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)")
async def test_cache_miss_diagnostics_do_not_depend_on_which_router_served_the_previous_chat_turn(fleet, tmp_path):
    server = RedisServer(tmp_path)
    fleet.stack.callback(server.kill)
    await eventually(server.socket.exists, "Redis listens")
    engine = await fleet.add_engine(has_feed=True, num_blocks=20)

    async def add_router():
        directory = RedisDirectory(server.url)
        fleet.stack.push_async_callback(directory.close)
        return await fleet.add_router(directory)

    async def converse(seed, routers):
        """Start a chat, continue it, lose its blocks, and edit it. None stands for a router that starts only then."""
        rng = random.Random(seed)
        messages = []
        previous = None
        results = []
        for turn, running in enumerate(routers):
            router = running or await add_router()
            if previous and MockFeed:
                await wait_for_response(router, previous)
            add_turn(messages, rng)
            if turn == 2:
                engine.blocks.clear()
                engine.publish({"type": "AllBlocksCleared"})
                await fleet.settle()
            if turn == 3:
                messages[2]["content"] = "Edited. " + messages[2]["content"]
            response, causes = await explain(router, messages, previous)
            previous = response["id"]
            results.append((causes, json.dumps(response["diagnostics"])))
        return results[1:]

    first = await add_router()
    second = await add_router()
    expected = await converse(0, [first] * 4)
    assert await converse(1, [first, second, first, None]) == expected
    for (causes, _), cause in zip(expected, ("previous_output", "cache_reset", "message_changed"), strict=True):
        assert causes[cause]


async def wait_for_response(router, response_id):
    def is_known():
        sent = router.router.backend.vllm.misses.sent.get("", response_id)
        return sent is not None and sent.visit.is_finished

    await eventually(is_known, "the router has heard of the earlier turn")
