"""Times store hits beside vLLM's two offloading connectors, and the connector's cost beside an engine without one.

The prompt's prefix is only in host memory. The engine without a connector has it on the GPU, which is the floor.
"""

import asyncio
import contextlib
import time
from itertools import product

import numpy as np

from tests.vllm.gpu.bench.client import list_gaps
from tests.vllm.gpu.bench.engines import configure, launch_engine
from tests.vllm.gpu.servers import HAS_GPU, wait_until_healthy

_STORED_TOKENS = (1_008, 8_000, 32_000, 100_000) if HAS_GPU else (64, 256)
_NEW_TOKENS = (8, 2_000) if HAS_GPU else (40,)
_COLD_TOKENS = 8_000 if HAS_GPU else 200
_STREAM_TOKENS = 1_500 if HAS_GPU else 300
_CACHE_TOKENS = 120_000
_STORE_TOKENS = 190_000 if HAS_GPU else 50_000
_SETTLE_SECONDS = 0.03
_MAX_PINNING_SECONDS = 40


async def measure(folder, shape, client, samples, num_rounds):
    nbytes = _STORE_TOKENS * shape.token_bytes
    transfers = {
        "plain": None,
        "offloading": configure("OffloadingConnector", cpu_bytes_to_use=nbytes),
        "simple": configure("SimpleCPUOffloadConnector", cpu_bytes_to_use=nbytes),
        "kvferry": configure("KvferryConnector", sidecar={"store_bytes": nbytes}),
    }
    if not HAS_GPU:  # vLLM's connectors refuse a CPU.
        del transfers["offloading"], transfers["simple"]
    async with contextlib.AsyncExitStack() as stack:
        engines = {name: await launch_engine(stack, folder, name, shape, each, _CACHE_TOKENS) for name, each in transfers.items()}
        await asyncio.gather(*map(wait_until_healthy, engines.values()))
        if HAS_GPU:
            await _wait_until_pinned(engines["kvferry"], client)
        await _time_hits(engines, client, samples, num_rounds)
        for _, name in product(range(num_rounds), engines):
            await _time_steps(engines[name], client, samples, name)
        if HAS_GPU:
            await _time_steps_while_pinning(engines["kvferry"], client, samples)


async def _wait_until_pinned(engine, client):
    """vLLM's connectors pin their memory before the engine serves, and kvferry does so in the background."""
    deadline = time.monotonic() + _MAX_PINNING_SECONDS
    while not _count_pinnings(engine):
        if time.monotonic() > deadline:
            print(f"kvferry has not pinned its whole store; see {engine.log}")
            return
        await client.generate(engine, [0])
        await asyncio.sleep(0.2)


async def _time_hits(engines, client, samples, num_rounds):
    """Time the first token after each stored prefix. The plain engine has no store, so it finds the prefix on its GPU."""
    prefixes = [client.draw(each) for each in _STORED_TOKENS]
    stores = {name: engine for name, engine in engines.items() if name != "plain"}
    for prefix in prefixes:
        await client.generate(engines["plain"], [*prefix, 0])
        for _, num_new in product(range(num_rounds), _NEW_TOKENS):
            await _time_turn(engines["plain"], client, samples, "plain", prefix, num_new, None)
        for engine in stores.values():
            await client.generate(engine, [*prefix, 0])
    for _, num_new, is_busy, name in product(range(num_rounds), _NEW_TOKENS, (False, True), stores):
        engine = stores[name]
        await engine.reset_prefix_cache()
        await client.generate(engine, [0])  # A connector may check its weights in the first step after a reset.
        async with client.keep_busy(engine, _STREAM_TOKENS) if is_busy else contextlib.nullcontext() as stream_times:
            for prefix in prefixes:
                await _time_turn(engine, client, samples, name, prefix, num_new, stream_times)


async def _time_turn(engine, client, samples, name, prefix, num_new, stream_times):
    prompt = [*prefix, *client.draw(num_new)]
    start = time.monotonic()
    answer = await client.generate(engine, prompt)
    await asyncio.sleep(_SETTLE_SECONDS)
    state = "idle" if stream_times is None else "busy"
    cell = f"{len(prefix):,} stored + {num_new:,} new, {state}"
    if answer.num_cached != len(prefix):
        print(f"{name} has found only {answer.num_cached:,} tokens of {cell}, so that turn is left out")
        return
    samples.add("First token, ms", cell, name, 1e3 * answer.seconds[0])
    if stream_times is not None and (gaps := list_gaps(stream_times, start)):
        samples.add("Other streams' p99 gap, ms", cell, name, 1e3 * np.percentile(gaps, 99, method="higher"))


async def _time_steps(engine, client, samples, name):
    async with client.keep_busy(engine, _STREAM_TOKENS) as times:
        start = time.monotonic()
        await asyncio.sleep(0.5)
        samples.add("Steps, ms", "decode step of 16 streams", name, 1e3 * np.mean(list_gaps(times, start)))
    await asyncio.sleep(_SETTLE_SECONDS)
    answer = await client.generate(engine, client.draw(_COLD_TOKENS))
    samples.add("Steps, ms", f"cold prefill of {_COLD_TOKENS:,} tokens", name, 1e3 * answer.seconds[0])


async def _time_steps_while_pinning(engine, client, samples):
    """Kill the sidecar, so that the engine starts another and pins its store."""
    import psutil  # vLLM requires it, but a rehearsal runs in another environment.

    num_pinnings = _count_pinnings(engine)
    children = psutil.Process(engine.process.pid).children(recursive=True)
    [*_, sidecar] = [each for each in children if "daemon" in each.cmdline()]
    sidecar.kill()
    async with asyncio.timeout(_MAX_PINNING_SECONDS):
        while _count_pinnings(engine, "pinning") == num_pinnings:
            await client.generate(engine, [0])
            await asyncio.sleep(0.05)
        while _count_pinnings(engine) == num_pinnings:
            await _time_steps(engine, client, samples, "kvferry, pinning")


def _count_pinnings(engine, verb="pinned"):
    return engine.log.read_text().count(f"{verb} the store's ")
