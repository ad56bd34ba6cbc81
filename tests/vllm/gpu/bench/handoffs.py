"""Times a cold prompt's first two tokens through pairs of instances, each behind its own kvferry router.

Both instances of a pair are on the same GPU, so this says nothing about NVLink or NICs.
"""

import asyncio
import contextlib
from itertools import product

from tests.vllm.gpu.bench.engines import configure, launch_engine
from tests.vllm.gpu.servers import HAS_GPU, launch_router, wait_until_healthy

_PROMPT_TOKENS = (1_000, 8_000, 32_000) if HAS_GPU else (100,)
_CACHE_TOKENS = 36_000
_CONNECTORS = {
    "NIXL": configure("NixlConnector"),
    "kvferry, staged": configure("KvferryConnector", sidecar=True),
    "kvferry, direct": configure("KvferryConnector", sidecar=True, device_path="nixl"),
}
_ROLES = ("prefill", "decode")


async def measure(folder, shape, client, samples, num_rounds):
    async with contextlib.AsyncExitStack() as stack:
        engines = {}
        for name, role in product(_CONNECTORS, _ROLES):
            engines[name, role] = await launch_engine(stack, folder, f"{name} {role}", shape, _CONNECTORS[name], _CACHE_TOKENS)
        await asyncio.gather(*map(wait_until_healthy, engines.values()))

        async def start_router(name):
            flags = (f"--{role}={engines[name, role].url}" for role in _ROLES)
            router = await launch_router(stack, folder / f"{name} router.log", *flags)
            for _ in range(3):  # The pair connects, and the router learns to send both halves at once.
                await client.generate(router, client.draw(_PROMPT_TOKENS[0]), 2)
            return router

        routers = await asyncio.gather(*map(start_router, _CONNECTORS))
        for _, num_tokens in product(range(num_rounds), _PROMPT_TOKENS):
            prompt = client.draw(num_tokens)
            for name, router in zip(_CONNECTORS, routers, strict=True):
                decode = engines[name, "decode"]
                num_loaded = await decode.read_counter("external_prefix_cache_hits")
                first, second = (await client.generate(router, prompt, 2)).seconds
                assert await decode.read_counter("external_prefix_cache_hits") >= num_loaded + num_tokens - 1
                assert not await decode.read_counter("kvferry_lost_prompts")
                samples.add("Hand-off: first token, ms", f"{num_tokens:,} tokens", name, 1e3 * first)
                samples.add("Hand-off: second token, ms", f"{num_tokens:,} tokens", name, 1e3 * second)
