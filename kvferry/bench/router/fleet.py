"""Measures kvferry's router with a large fleet. It runs as a process of its own, so that its memory is the router's."""

from __future__ import annotations

import asyncio
import json
import math
import re
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

import uvloop

from kvferry.bench.router.engine import build_announcement
from kvferry.clock import SystemClock
from kvferry.config import RouterConfig
from kvferry.errors import InternalError
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.node import NodeInfo
from kvferry.router.app import Router
from kvferry.types import Role

_NUM_JOINS = 9
_TTL_SECONDS = 3600.0
_START_SECONDS = 120.0
_IDLE_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class FleetResult:
    """The router's cost with ``instances`` vLLM instances. All times are CPU times.

    Attributes:
        join_ms: Median from the announcement of one more instance until it is ready.
        idle_cores: CPU seconds per second for health checks and directory polling.
        peak_mb: Peak resident memory of the process.
    """

    instances: int
    join_ms: float
    idle_cores: float
    peak_mb: float


async def _measure(url: str, num_instances: int) -> FleetResult:
    router = Router(RouterConfig(), EmbeddedDirectory(SystemClock()))
    try:
        await _announce_fleet(router, url, num_instances)
        idle_cores = await _measure_idle(router, num_instances)
        joins = [await _time_join(router, url, num_instances + number) for number in range(_NUM_JOINS)]
    finally:
        await router.close()
    return FleetResult(num_instances, 1e3 * median(joins), idle_cores, _read_peak_mb())


def describe_node(url: str, number: int) -> NodeInfo:
    """Return a sidecar's announcement. Two of every three instances prefill."""
    role = Role.PREFILL if number % 3 else Role.DECODE
    return build_announcement(f"bench-{number}", role, f"{url}/{number}", url.removeprefix("http://"))


async def _announce_fleet(router: Router, url: str, num_instances: int) -> None:
    for number in range(num_instances):
        await router.cluster.directory.announce(describe_node(url, number), _TTL_SECONDS)


async def _measure_idle(router: Router, num_instances: int) -> float:
    """Run the router's background work until all instances are ready, then return the cores that it uses and stop it."""
    records = router.cluster.registry.records
    watching = asyncio.create_task(router.watch_cluster())
    try:
        async with asyncio.timeout(_START_SECONDS):
            while sum(record.is_ready for record in records.values()) < num_instances:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.1)
        cpu = time.process_time()
        wall = time.monotonic()
        await asyncio.sleep(_IDLE_SECONDS)
        return (time.process_time() - cpu) / (time.monotonic() - wall)
    finally:
        watching.cancel()
        await asyncio.wait([watching])


async def _time_join(router: Router, url: str, number: int) -> float:
    await _announce_fleet(router, url, number)  # Renewals arrive as new objects, which cost more to compare.
    await asyncio.sleep(0.01)  # Lets overdue timers run before the measurement.
    cluster = router.cluster
    node = describe_node(url, number)
    before = time.process_time()
    await cluster.directory.announce(node, _TTL_SECONDS)
    cluster.apply_listing(await cluster.directory.nodes(), router.backend)
    for pair in cluster.registry.take_due(-math.inf):  # Only first probes are due that early.
        await router.backend.probe(pair)
        cluster.registry.record_probe(pair, None, cluster.clock.now())
    seconds = time.process_time() - before
    if not cluster.registry.records[f"{url}/{number}"].is_ready:
        raise InternalError("a new instance did not become ready")
    return seconds


def _read_peak_mb() -> float:
    return int(re.findall(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6


if __name__ == "__main__":  # Arguments: the result file, the mock engine's URL, and the number of instances.
    Path(sys.argv[1]).write_text(json.dumps(asdict(uvloop.run(_measure(sys.argv[2], int(sys.argv[3]))))))
