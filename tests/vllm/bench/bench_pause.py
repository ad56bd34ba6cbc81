"""Measures how long a real vLLM pair behind a router takes to pause, beside one plain engine with the same requests.

Four requests arrive within 100 ms, and ``/pause`` is called at a random moment among them. A sample is the time until all calls
have returned. The pair's times include the 50 ms that it leaves a hand-off to finish.
"""

import argparse
import asyncio
import contextlib
import math
import random
import statistics
import tempfile
import time
from pathlib import Path

from tests.fakes.cluster import eventually
from tests.fakes.vllm import router_process
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Deployment, start
from tests.vllm.support.fleet import Server, make_prompts
from tests.vllm.support.servers import ready

MODES = ("abort", "keep", "wait")
NUM_REQUESTS = 4
PROMPT_TOKENS = 300
OUTPUT_TOKENS = 4
ARRIVAL_SECONDS = 0.1


async def measure(entry, engines, mode, seed):
    """Pause all engines at a random moment among a few requests. Return the seconds until the last call has returned."""
    rng = random.Random(seed)

    async def send(prompt, delay):
        await asyncio.sleep(delay)
        body = {"model": "tiny", "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "ignore_eos": True}
        response = await entry.http.post("/v1/completions", json=body)
        assert response.is_success or (entry in engines and "paused" in response.text), response.text

    prompts = make_prompts(seed, NUM_REQUESTS, PROMPT_TOKENS)
    requests = asyncio.gather(*(send(prompt, rng.random() * ARRIVAL_SECONDS) for prompt in prompts))
    await asyncio.sleep((0.2 + rng.random()) * ARRIVAL_SECONDS)
    started = time.monotonic()
    await asyncio.gather(*(engine.post(f"/pause?mode={mode}") for engine in engines))
    seconds = time.monotonic() - started
    await asyncio.gather(*(engine.post("/resume") for engine in engines))
    await requests
    return seconds


async def measure_fleet(router, engines, mode, seed):
    async def is_whole():
        return (await router.http.get("/ready")).json()["whole"]

    await eventually(is_whole, "the router uses both instances", 30)
    return await measure(router, engines, mode, seed)


def find_p99(samples):
    return sorted(samples)[math.ceil(0.99 * len(samples)) - 1]


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100, help="the pauses for each mode and setup")
    num_rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name:
        model = tiny_llama(Path(name) / "model", head_dim=32)
        async with contextlib.AsyncExitStack() as stack:
            deployment = Deployment(Path(name), stack)
            plain = await start(deployment, "plain", model, None)
            pair = [await deployment.start(role, model, "") for role in ("prefill", "decode")]
            await ready([each.url for each in (plain, *pair)])
            router = Server(await stack.enter_async_context(router_process([pair[0].url], [pair[1].url])))
            for entry in (plain, router):
                await entry.generate(make_prompts("warm", 5, PROMPT_TOKENS))
            print("| Mode | One engine, p50 | p99 | kvferry's pair, p50 | p99 |\n|---|---|---|---|---|")
            for mode in MODES:
                seeds = [f"{mode} {number}" for number in range(num_rounds)]
                alone = [await measure(plain, [plain], mode, seed) for seed in seeds]
                fleet = [await measure_fleet(router, pair, mode, seed) for seed in seeds]
                figures = [summarize(samples) for samples in (alone, fleet) for summarize in (statistics.median, find_p99)]
                print(f"| `{mode}` | " + " | ".join(f"{1e3 * each:.0f} ms" for each in figures) + " |", flush=True)
            print(f"{await pair[1].read_counter('kvferry_received_prompts'):.0f} hand-offs have completed.")


if __name__ == "__main__":
    asyncio.run(main())
