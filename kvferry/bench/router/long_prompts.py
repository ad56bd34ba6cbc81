"""Measures a router's CPU time for the turns of one long conversation, optionally over engines that publish KV events."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from itertools import count
from random import Random
from statistics import median
from typing import Any

import msgspec
import zmq
from aiohttp import web

from kvferry.bench.router.engine import HOST, MockEngine, to_ids
from kvferry.bench.router.routers import RouterProcess
from kvferry.bench.router.workload import BLOCK_TOKENS, Turn, generate_vocabulary

_NUM_TURNS = 9
_MESSAGE_TOKENS = 250


def generate_turns(seed: int, num_tokens: int) -> list[Turn]:
    """Return the last turns of a chat whose earlier messages have ``num_tokens`` tokens."""
    rng = Random(seed)
    vocab = generate_vocabulary(rng)
    num_earlier = 2 * (num_tokens // (2 * _MESSAGE_TOKENS))
    messages = [
        {"role": ("user", "assistant")[index % 2], "content": " ".join(rng.choices(vocab, k=_MESSAGE_TOKENS - 1))}
        for index in range(num_earlier + 2 * _NUM_TURNS)
    ]
    return [Turn(messages[:end], 1) for end in range(num_earlier + 1, len(messages), 2)]


async def time_turns(router: RouterProcess, turns: list[Turn]) -> float:
    """Return the median CPU time in milliseconds of the turns after the first, which fills the caches."""
    seconds = []
    for turn in turns:
        before = router.read_cpu_seconds()
        await router.complete(turn)
        seconds.append(router.read_cpu_seconds() - before)
    return 1e3 * median(seconds[1:])


class PublishingEngine(MockEngine):
    """A prefill instance that publishes the blocks of its prompts as vLLM does, and never reports an eviction."""

    _socket: zmq.Socket[bytes]

    def __init__(self, handoffs: dict[str, int]) -> None:
        super().__init__(handoffs)
        self._published: set[int] = set()
        self._sequence = count()

    @contextlib.asynccontextmanager
    async def serve(self) -> AsyncIterator[MockEngine]:
        with zmq.Context() as context, context.socket(zmq.PUB) as self._socket:
            self._socket.linger = 0
            self._socket.bind_to_random_port(f"tcp://{HOST}")
            async with super().serve():
                yield self

    def _add_routes(self, routes: web.UrlDispatcher) -> None:
        super()._add_routes(routes)
        routes.add_get("/kv_event_sources", self._get_sources)

    async def _get_sources(self, _: web.Request) -> web.Response:
        endpoint = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        return web.json_response({"0": {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": endpoint}})

    async def _prefill(self, request_id: str, tokens: list[str]) -> dict[str, Any]:
        params = await super()._prefill(request_id, tokens)
        ids = to_ids(tokens)
        key = 0
        ends = range(BLOCK_TOKENS, len(ids) + 1, BLOCK_TOKENS)
        keys = [key := hash((key, *ids[end - BLOCK_TOKENS : end])) for end in ends]
        num_known = sum(each in self._published for each in keys)
        if num_known < len(keys):
            self._published.update(keys)
            event = {
                "type": "BlockStored",
                "block_hashes": keys[num_known:],
                "parent_block_hash": keys[num_known - 1] if num_known else None,
                "token_ids": ids[num_known * BLOCK_TOKENS : ends[-1]],
                "block_size": BLOCK_TOKENS,
            }
            self._socket.send_multipart([b"", next(self._sequence).to_bytes(8), msgspec.msgpack.encode([0.0, [event]])])
        return params
