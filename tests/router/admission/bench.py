"""Measures the TTFT of one tenant's chats, on an idle fleet and while 400 workers flood it with short requests.

A real router serves two models. Each has one prefill and one decode instance, which run the hardware model of ``kvferry sim``
in real time. Arguments go to the router.
"""

import asyncio
import contextlib
import secrets
import sys
import time
from dataclasses import dataclass, replace
from random import Random

import numpy as np
import uvloop
from aiohttp import web

from kvferry.bench.router.live.config import LiveConfig
from kvferry.bench.router.live.engines import MockCluster
from kvferry.bench.router.routers import build_own_command, start_router
from kvferry.bench.router.workload import MODEL
from kvferry.common import open_files
from kvferry.launch.cluster import run_directory
from kvferry.sim.inputs import build_cluster
from kvferry.sim.workload import TOKEN_CHARS

OTHER_MODEL = "other"
NUM_WORKERS = 400
NUM_CHATS = 30
BATCH_SIZE = 128
CHAT_TOKENS = (256, 2048)
FLOOD_TOKENS = 128
SETTLE_SECONDS = 6.0
ALONE_SECONDS = 15.0


@dataclass
class Flood:
    name: str
    model: str
    num_output_tokens: int
    num_done: int = 0
    num_failed: int = 0


class Engines(MockCluster):
    """The instances of one model."""

    def __init__(self, model):
        spec = build_cluster(LiveConfig(), 1, 1, store_bytes=0)
        super().__init__(replace(spec, engine=replace(spec.engine, max_sequences=BATCH_SIZE)))
        self._model = model

    def _build_application(self, name):
        @web.middleware
        async def describe(request, handler):
            if request.path == "/v1/models":
                return web.json_response({"data": [{"id": self._model}]})
            return await handler(request)

        application = super()._build_application(name)
        application.middlewares.append(describe)
        return application


async def send(session, tenant, model, num_prompt_tokens, num_output_tokens):
    """Return a request's TTFT, or infinity if it fails."""
    prompt = secrets.token_hex(num_prompt_tokens * TOKEN_CHARS // 2)
    body = {"model": model, "prompt": prompt, "max_tokens": num_output_tokens, "stream": True}
    started = time.monotonic()
    async with session.post("/v1/completions", json=body, headers={"x-kvferry-namespace": tenant}) as response:
        await response.content.readuntil(b"data:")
        ttft = time.monotonic() - started
        await response.read()
    return ttft if response.status == 200 else np.inf


async def time_chats(session):
    """Return the median and the 90th percentile of the TTFT for each length of prompt."""
    rng = Random(0)
    samples = {num_tokens: [] for num_tokens in CHAT_TOKENS}
    for num_tokens in CHAT_TOKENS * NUM_CHATS:
        samples[num_tokens].append(await send(session, "chat", MODEL, num_tokens, 16))
        await asyncio.sleep(rng.uniform(0, 0.4))
    return {num_tokens: np.percentile(each, (50, 90), method="nearest") for num_tokens, each in samples.items()}


async def work(session, flood, rng):
    """Send requests as the default tenant, which has also sent the router's start-up check."""
    while True:
        num_output_tokens = round(flood.num_output_tokens * rng.uniform(0.5, 1.5))
        if await send(session, "", flood.model, FLOOD_TOKENS, num_output_tokens) < np.inf:
            flood.num_done += 1
        else:
            flood.num_failed += 1
            await asyncio.sleep(1)


async def measure_rate(flood, activity):
    """Return the flood's requests per second during an activity, and the activity's result."""
    started = time.monotonic()
    num_before = flood.num_done
    result = await activity
    return (flood.num_done - num_before) / (time.monotonic() - started), result


@contextlib.asynccontextmanager
async def start_fleet():
    async with Engines(MODEL).serve() as first, Engines(OTHER_MODEL).serve() as second:
        prefills = [each.urls["prefill-0"] for each in (first, second)]
        decodes = [each.urls["decode-0"] for each in (first, second)]
        with run_directory(None) as run_dir:
            command = [*build_own_command(prefills, decodes, run_dir), *sys.argv[1:]]
            async with start_router("kvferry", command, run_dir) as router:
                yield router.session


async def measure_flood(flood, idle):
    async with start_fleet() as session:
        workers = [asyncio.create_task(work(session, flood, Random(seed))) for seed in range(NUM_WORKERS)]
        await asyncio.sleep(SETTLE_SECONDS)
        rate_alone, _ = await measure_rate(flood, asyncio.sleep(ALONE_SECONDS))
        first = await send(session, "chat", MODEL, CHAT_TOKENS[0], 16)
        rate_shared, flooded = await measure_rate(flood, time_chats(session))
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)
    print(f"{flood.name}: {rate_alone:.0f} requests/s alone, {rate_shared:.0f} beside the chats, {flood.num_failed} failed")
    print(f"  first chat: {1e3 * first:.0f} ms")
    for num_tokens, (median, tail) in flooded.items():
        ratio = median / idle[num_tokens][0]
        print(f"  {num_tokens} tokens: p50 {1e3 * median:.0f} ms ({ratio:.2f} of idle), p90 {1e3 * tail:.0f} ms", flush=True)


async def main():
    open_files.raise_limit()
    async with start_fleet() as session:
        idle = await time_chats(session)
    for num_tokens, (median, tail) in idle.items():
        print(f"idle, {num_tokens} tokens: p50 {1e3 * median:.0f} ms, p90 {1e3 * tail:.0f} ms", flush=True)
    await measure_flood(Flood("a tenant fills the decode batch", MODEL, 128), idle)
    await measure_flood(Flood("a tenant fills the prefill instance", MODEL, 8), idle)
    await measure_flood(Flood("a tenant floods the other model", OTHER_MODEL, 8), idle)


if __name__ == "__main__":
    uvloop.run(main())
