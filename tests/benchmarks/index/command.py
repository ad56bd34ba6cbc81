"""``python -m tests.benchmarks index``: measures a sidecar's CPU time to store a prompt and to serve a hit on it.

Every size has the same tiny KV per token, since the ranks copy it and the sidecar only keeps the index. The sizes alternate.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict, dataclass, field
from itertools import product
from math import ceil, lcm
from pathlib import Path
from statistics import median

import numpy as np
from rich import box
from rich.table import Table

from kvferry.bench.interrupts import run_interruptibly
from kvferry.bench.validation import require_values
from kvferry.common.options import to_arguments
from kvferry.common.terminal import create_console
from kvferry.config import DaemonConfig
from kvferry.errors import InternalError, PeerUnavailableError
from kvferry.launch.cluster import Cluster, ProcessSpec, run_directory
from kvferry.layout import FUSED, DType, Layout
from kvferry.types import Eviction
from tests.benchmarks.index.config import BenchIndexConfig
from tests.benchmarks.index.engine import Engine

_HEAD_BYTES = 8
_NUM_STORED_PROMPTS = 4  # The warm-up stores this many, so that every timed prompt evicts another.
_START_SECONDS = 60.0
_POLL_SECONDS = 0.05
_DRAIN_SECONDS = 0.2  # Lets the last release and the work that follows it finish, so that they are counted.


@dataclass(frozen=True, slots=True)
class Row:
    """The sidecar's CPU seconds for one prompt at ``tp_size`` and with the policy ``eviction``, in each round."""

    tp_size: int
    store: list[float] = field(default_factory=list)
    hit: list[float] = field(default_factory=list)
    eviction: str = ""


def run(config: BenchIndexConfig) -> int:
    """Run the benchmark. Raises InternalError if the store misses a prompt or returns other KV than was stored."""
    require_values(tp_sizes=config.tp_sizes, evictions=config.evictions)
    with run_directory(None) as run_dir:
        rows = run_interruptibly(_measure(config, run_dir))
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
        return 0
    relative = "relative"
    title = "Sidecar CPU per prompt in ms: median (range)"
    table = Table("ranks", "eviction", "store", relative, "hit", relative, title=title, box=box.SIMPLE_HEAD)
    for row in rows:
        table.add_row(f"TP{row.tp_size}", row.eviction, *_format(row.store, rows[0].store), *_format(row.hit, rows[0].hit))
    create_console(piped_width=100).print(table)
    return 0


async def _measure(config: BenchIndexConfig, run_dir: Path) -> list[Row]:
    rows = [Row(size, eviction=each.value) for size, each in dict.fromkeys(product(config.tp_sizes, config.evictions))]
    num_blocks = ceil(config.tokens / config.block_tokens)
    num_heads = lcm(*config.tp_sizes)
    rng = np.random.default_rng(0)
    async with AsyncExitStack() as running:
        engines = []
        for size, eviction in ((row.tp_size, Eviction(row.eviction)) for row in rows):
            layout = Layout(
                1, 2, num_heads // size, _HEAD_BYTES, DType.UINT8, config.block_tokens, num_blocks, FUSED, tp_size=size
            )
            engines.append(await running.enter_async_context(_start(layout, eviction, run_dir)))
        for number in range(_NUM_STORED_PROMPTS + config.rounds):
            tokens = rng.integers(100_000, size=num_blocks * config.block_tokens).tolist()
            for row, (engine, pid) in zip(rows, engines, strict=True):
                engine.caches[:] = computed = rng.integers(256, size=engine.caches.shape, dtype=np.uint8)
                store = await _time_request(engine, pid, tokens, config.chunk_tokens)
                engine.caches.fill(0)
                hit = await _time_request(engine, pid, tokens, config.chunk_tokens)
                if not np.array_equal(engine.caches, computed):
                    raise InternalError(f"the store did not return the KV that TP{row.tp_size} had stored")
                if number >= _NUM_STORED_PROMPTS:
                    row.store.append(store)
                    row.hit.append(hit)
    return rows


@asynccontextmanager
async def _start(layout: Layout, eviction: Eviction, run_dir: Path) -> AsyncIterator[tuple[Engine, int]]:
    """Start a sidecar, and yield an engine that is attached to it and the sidecar's PID."""
    name = f"tp{layout.tp_size}-{eviction.value}"
    sidecar = DaemonConfig(
        socket_dir=run_dir / name, store_bytes=_NUM_STORED_PROMPTS * layout.pool_bytes, eviction=eviction, die_with_parent=True
    )
    exits: list[str] = []
    cluster = Cluster([ProcessSpec(name, ("daemon", *to_arguments(sidecar)))], run_dir, exits.append)
    await cluster.start()
    try:
        deadline = time.monotonic() + _START_SECONDS
        while not (sidecar.socket_dir / "control.sock").exists():
            if exits or time.monotonic() > deadline:
                raise PeerUnavailableError("the sidecar did not start", why="; ".join(exits))
            with suppress(TimeoutError):
                await asyncio.wait_for(cluster.failed(), _POLL_SECONDS)
        engine = await asyncio.to_thread(Engine, sidecar.socket_dir, layout, asyncio.get_running_loop())
        try:
            yield engine, cluster.pids[name]
        finally:
            await asyncio.to_thread(engine.close)
    finally:
        await cluster.stop(asyncio.Event())


async def _time_request(engine: Engine, pid: int, tokens: list[int], chunk_tokens: int) -> float:
    clock = ~pid << 3 | 2  # What clock_getcpuclockid(3) returns on Linux. /proc counts only whole ticks of 10 ms.
    before = time.clock_gettime(clock)
    await asyncio.to_thread(engine.serve, tokens, chunk_tokens)
    await asyncio.sleep(_DRAIN_SECONDS)
    return time.clock_gettime(clock) - before


def _format(seconds: list[float], reference: list[float]) -> tuple[str, str]:
    spread = f"{1e3 * median(seconds):.1f} ({1e3 * min(seconds):.1f} to {1e3 * max(seconds):.1f})"
    return spread, f"{median(seconds) / median(reference):.2f}"
