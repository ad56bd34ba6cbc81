"""Sends bursts of requests to a router over two models."""

import asyncio
import contextlib

import aiohttp

from kvferry.common import open_files
from tests.fakes.cluster import eventually
from tests.fakes.vllm import REQUEST, vllm_cluster

LONG_PROMPT = "x" * 400_000  # The router expects it to take many seconds.


@contextlib.asynccontextmanager
async def connect(router):
    """Yield a function that starts a request, whose result is its status. httpx is too slow with hundreds of connections."""
    open_files.raise_limit()
    connector = aiohttp.TCPConnector(limit=0, ssl=False)
    async with aiohttp.ClientSession(str(router.http.base_url), connector=connector) as session:

        async def post(headers=None, **fields):
            async with session.post("/v1/completions", json=REQUEST | fields, headers=headers) as response:
                await response.read()
                return response.status

        yield lambda **fields: asyncio.create_task(post(**fields))


async def wait_for_arrival(router, tasks):
    state = router.cluster.router.cluster.gate.controller

    def count_decided():
        return len(state.running) + len(state.waiting) + sum(task.done() for task in tasks)

    await eventually(lambda: count_decided() == len(tasks), "all requests have arrived", 60)


@contextlib.asynccontextmanager
async def two_models(prefill, decode, **options):
    other = {"models": ("other",)}
    async with vllm_cluster([prefill, other], [decode, other], **options) as router:
        records = router.cluster.router.cluster.registry.records
        await eventually(lambda: all(each.is_ready for each in records.values()), "all instances are ready")
        yield router
