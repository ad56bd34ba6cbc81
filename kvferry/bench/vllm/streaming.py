"""A load generator that runs in the benchmark's own process, so that a round has no start-up time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import pairwise
from random import Random
from typing import Any

import aiohttp

from kvferry.bench.load import send_request
from kvferry.bench.vllm.client import read_cpu_seconds
from kvferry.bench.vllm.results import Round

_VOCAB_SIZE = 200  # Token IDs below this value exist in every vocabulary.
_LOGS_HINT = "Run again with --run-dir to keep the logs."


def draw_prompts(seed: int, num_prompts: int, num_tokens: int, vary: float = 0.0) -> list[list[int]]:
    """Return random token IDs. Lengths vary in both directions by up to the fraction ``vary``."""
    rng = Random(f"prompts {seed}")
    lengths = [max(1, round(num_tokens * rng.uniform(1 - vary, 1 + vary))) for _ in range(num_prompts)]
    return [rng.choices(range(_VOCAB_SIZE), k=length) for length in lengths]


async def stream_round(
    url: str,
    bodies: Sequence[Mapping[str, Any]],
    groups: Callable[[], Collection[int]],
    *,
    concurrency: int,
    output_tokens: int,
) -> Round:
    """Post ``bodies`` to vLLM's or SGLang's streaming route, whose events must carry the running count of tokens.

    Args:
        groups: Returns the IDs of the process groups whose CPU time is counted.

    Raises:
        PeerUnavailableError: A request failed or produced fewer than ``output_tokens``.
    """
    slots = asyncio.Semaphore(concurrency)

    async def generate(body: Mapping[str, Any]) -> list[float]:
        """Return the start time, followed by the arrival time of each token."""
        async with slots:
            response = await send_request(session, url, body, url)
        times = [response.started]
        for seconds, event in response.parse_events():
            num_tokens = (event.get("usage") or event.get("meta_info") or {}).get("completion_tokens", 0)
            times += [response.started + seconds] * (1 + num_tokens - len(times))
        response.require(len(times) > output_tokens, _LOGS_HINT)
        return times

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        used = read_cpu_seconds(groups())
        started = time.monotonic()
        requests = await asyncio.gather(*map(generate, bodies))
        samples = [(started, used), (time.monotonic(), read_cpu_seconds(groups()))]
    result = {
        "start_times": [times[0] for times in requests],
        "ttfts": [times[1] - times[0] for times in requests],
        "latencies": [times[-1] - times[0] for times in requests],
        "itls": [[later - earlier for earlier, later in pairwise(times[1:])] for times in requests],
    }
    return Round.of(result, samples)
