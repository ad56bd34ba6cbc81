"""Sends the GPU benchmark's requests and times their tokens."""

import asyncio
import contextlib
import time
from itertools import pairwise
from typing import NamedTuple

import aiohttp
import numpy as np

from kvferry.bench.load import send_request

_GREEDY = {"model": "tiny", "temperature": 0, "ignore_eos": True, "stream": True}
_NUM_STREAMS = 16
_STREAM_PROMPT_TOKENS = 64


class Answer(NamedTuple):
    """The seconds from the request to each token, and how many prompt tokens were cached."""

    seconds: list[float]
    num_cached: int


class Client:
    def __init__(self, session, shape):
        self._session = session
        self._vocab_size = shape.vocab_size
        self._rng = np.random.default_rng(0)

    def draw(self, num_tokens):
        return self._rng.integers(self._vocab_size, size=num_tokens).tolist()

    async def generate(self, server, prompt, max_tokens=1):
        usage = {"include_usage": True, "continuous_usage_stats": True}
        body = _GREEDY | {"prompt": prompt, "max_tokens": max_tokens, "stream_options": usage}
        response = await send_request(self._session, f"{server.url}/v1/completions", body, server.url)
        times = []
        details = {}
        for seconds, event in response.parse_events():
            usage = event.get("usage") or {}
            times += [seconds] * (usage.get("completion_tokens", 0) - len(times))
            details = usage.get("prompt_tokens_details") or details
        response.require(len(times) == max_tokens)
        return Answer(times, details.get("cached_tokens", 0))

    @contextlib.asynccontextmanager
    async def keep_busy(self, server, max_tokens):
        """Run a batch of streams, and yield the growing list of the times at which one of them gets its tokens."""
        times = []
        has_started = asyncio.Event()
        prompts = [self.draw(_STREAM_PROMPT_TOKENS) for _ in range(_NUM_STREAMS)]
        body = _GREEDY | {"prompt": prompts, "max_tokens": max_tokens}

        async def read():
            async with self._session.post(f"{server.url}/v1/completions", json=body, raise_for_status=True) as response:
                async for line in response.content:
                    if b'"index":0,' in line:
                        times.append(time.monotonic())
                    if len(times) > 4:
                        has_started.set()

        async with asyncio.TaskGroup() as group:
            reading = group.create_task(read())
            await has_started.wait()
            yield times
            assert not reading.done(), "the streams have ended too early"
            reading.cancel()


def list_gaps(times, start):
    """Return the gaps between the tokens that arrived at ``times``, from the one that spans ``start`` on."""
    return [later - earlier for earlier, later in pairwise(times) if later > start]


@contextlib.asynccontextmanager
async def open_client(shape):
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
        yield Client(session, shape)
