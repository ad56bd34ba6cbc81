"""``python -m tests.benchmarks fleet``: measures what hundreds of instances cost a real router and Redis."""

from __future__ import annotations

import asyncio
import gc
import json
import secrets
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from statistics import median

import aiohttp
import uvloop
from rich import box
from rich.table import Table

from kvferry.bench.router.workload import BLOCK_TOKENS, MODEL
from kvferry.common import open_files
from kvferry.common.terminal import create_console
from kvferry.errors import ConfigError, InternalError
from tests.benchmarks.fleet.config import BenchFleetConfig
from tests.benchmarks.fleet.deployment import Deployment, wait_until
from tests.benchmarks.fleet.sidecars import TP_SIZE

_BODY_BYTES = 400_000
_NUM_SCRAPES = 3
# A router repeats a scrape's result for half a second.
_MIN_SCRAPE_SECONDS = 0.6
_MIB = 1 << 20
# The label, the format and the scale of each result.
_ROWS = {
    "exact_routing_seconds": ("From the router's start to exact routing", "{:.1f} s", 1),
    "router_bytes": ("Router's memory", "{:.0f} MiB", 1 / _MIB),
    "fleet_bytes": ("  for the instances and their caches", "{:.0f} MiB", 1 / _MIB),
    "idle_cores": ("Idle router", "{:.3f} cores", 1),
    "idle_stall_seconds": ("  longest stall", "{:.0f} ms", 1e3),
    "join_stall_seconds": ("  longest stall when an instance joins", "{:.0f} ms", 1e3),
    "scrape_seconds": ("CPU time of a scrape of /metrics", "{:.3f} s", 1),
    "scrape_stall_seconds": ("  longest stall", "{:.0f} ms", 1e3),
    "stream_bodies": ("Memory of an open stream", "{:.2f} bodies", 1),
    "finished_bodies": ("  of which in bounded histories, which outlast it", "{:.2f} bodies", 1),
    "redis_bytes_per_block": ("Redis's memory per stored block", "{:.0f} bytes", 1),
    "forget_alone_seconds": ("CPU time of Redis to forget 2,000 blocks", "{:.3f} s", 1),
    "forget_seconds": ("  among the other blocks", "{:.3f} s", 1),
}


def run(config: BenchFleetConfig) -> int:
    if config.instances < 2:
        raise ConfigError("--instances must be at least 2")
    open_files.raise_limit()
    results = uvloop.run(_measure(config))
    if config.json:
        print(json.dumps({"instances": config.instances, **results}, indent=2))
        return 0
    table = Table(f"{config.instances:,} TP8 instances", "", box=box.SIMPLE)
    for name, (label, template, scale) in _ROWS.items():
        table.add_row(label, template.format(results[name] * scale))
    create_console().print(table)
    return 0


async def _measure(config: BenchFleetConfig) -> dict[str, float]:
    async with AsyncExitStack() as stack:
        deployment = Deployment(stack)
        await deployment.start_redis()
        await deployment.start_instances(config.instances, config.cache_tokens)
        gc.freeze()  # A collection would stop all instances at once, and their responses would then arrive together.
        stack.callback(gc.unfreeze)
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))
        measurement = _Measurement(config, deployment, session)
        await measurement.start()
        await measurement.idle()
        await measurement.scrape()
        await measurement.stream()
    from tests.benchmarks.fleet.forgetting import measure_forgetting  # The Redis client is an optional dependency.

    return measurement.results | await measure_forgetting(config.other_blocks)


class _Measurement:
    def __init__(self, config: BenchFleetConfig, deployment: Deployment, session: aiohttp.ClientSession) -> None:
        self.results: dict[str, float] = {}
        self._config = config
        self._deployment = deployment
        self._session = session
        self._initial_bytes = 0

    async def start(self) -> None:
        started = time.monotonic()
        await self._deployment.start_router()
        await self._deployment.probe("cpu")
        self._initial_bytes = self._deployment.read_router_bytes()
        await self._wait_for_caches(self._config.instances)
        self.results["exact_routing_seconds"] = time.monotonic() - started
        await wait_until(self._scrapes_all_pools, "the router did not connect to all sidecars")
        await asyncio.sleep(self._config.duration)

    async def idle(self) -> None:
        seconds = self._config.duration
        self.results["idle_cores"] = await self._count_cpu(asyncio.sleep(seconds)) / seconds
        self.results["idle_stall_seconds"] = await self._find_stall(asyncio.sleep(seconds))
        self.results["join_stall_seconds"] = await self._find_stall(self._add_instance())

    async def scrape(self) -> None:
        """The CPU time is what the router uses beyond its idle rate, until the response has ended."""
        samples = []
        for _ in range(_NUM_SCRAPES):
            started = time.monotonic()
            seconds = await self._count_cpu(self._fetch_metrics())
            samples.append(seconds - self.results["idle_cores"] * (time.monotonic() - started))
            await asyncio.sleep(max(_MIN_SCRAPE_SECONDS, self._config.duration / 2))
        self.results["scrape_seconds"] = median(samples)
        self.results["scrape_stall_seconds"] = await self._find_stall(self._fetch_metrics())
        self.results["router_bytes"] = self._deployment.read_router_bytes()
        self.results["fleet_bytes"] = self.results["router_bytes"] - self._initial_bytes

    async def stream(self) -> None:
        """The first streams do not count, because they take up spare memory and fill the cache of tokenized prompts."""
        async with AsyncExitStack() as stack:
            await self._measure_growth(stack)
            self.results["finished_bodies"] = await self._measure_growth(None)
            self.results["stream_bodies"] = await self._measure_growth(stack)

    async def _measure_growth(self, stack: AsyncExitStack | None) -> float:
        """Return the router's growth per stream, in bodies. Without a ``stack``, each stream is closed at once."""
        before = self._deployment.read_router_bytes()
        for _ in range(self._config.open_streams):
            async with AsyncExitStack() as own:
                await self._open_stream(stack or own)
        return (self._deployment.read_router_bytes() - before) / self._config.open_streams / _BODY_BYTES

    async def _open_stream(self, stack: AsyncExitStack) -> None:
        messages = [{"role": role, "content": secrets.token_hex(_BODY_BYTES // 100)} for role in ("assistant", "user") * 25]
        body = {"model": MODEL, "messages": messages, "stream": True}
        response = await stack.enter_async_context(self._session.post(f"{self._deployment.url}/v1/chat/completions", json=body))
        if b'"delta"' not in (first := await response.content.readany()):
            raise InternalError("a stream did not start", why=first.decode(errors="replace"))

    async def _add_instance(self) -> None:
        await self._deployment.add_instance(self._config.instances)
        await self._wait_for_caches(self._config.instances + 1)
        await asyncio.sleep(self._config.duration / 5)

    async def _wait_for_caches(self, num_instances: int) -> None:
        async def knows_all() -> bool:
            return await self._deployment.probe(f"count-caches {self._config.cache_tokens // BLOCK_TOKENS}") == num_instances

        await wait_until(knows_all, "the router did not learn all caches")

    async def _fetch_metrics(self) -> None:
        if not await self._scrapes_all_pools():
            raise InternalError("some sidecars did not respond to a scrape in time", hint="Run the benchmark on an idle machine.")

    async def _scrapes_all_pools(self) -> bool:
        async with self._session.get(f"{self._deployment.url}/metrics", raise_for_status=True) as response:
            text = await response.read()
        return text.count(b"\nkvferry_replicas_total{") >= self._config.instances * (TP_SIZE + 1)

    async def _count_cpu(self, work: Awaitable[None]) -> float:
        before = await self._deployment.probe("cpu")
        await work
        return await self._deployment.probe("cpu") - before

    async def _find_stall(self, work: Awaitable[None]) -> float:
        await self._deployment.probe("watch-stalls")
        await work
        return await self._deployment.probe("max-stall")
