"""``python -m tests.benchmarks security``: compares a plaintext and a secured cluster, request by request."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median

import aiohttp
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.interrupts import run_interruptibly
from tests.benchmarks.security.cluster import Timing, start, time_request
from tests.benchmarks.security.config import BenchSecurityConfig
from tests.benchmarks.security.engine import LAYOUT, TOKEN_BYTES

Round = list[tuple[Timing, Timing]]
"""Pairs of consecutive requests: to the plaintext cluster, and to the secured one."""

_NUM_WARMUP = 4
_SHORT_PER_LONG = 4
# Lets one cluster release its blocks before the other is timed.
_PAUSE_SECONDS = 0.003


@dataclass(frozen=True, slots=True)
class Row:
    """One metric. ``cost`` is the median over all pairs of requests, and ``costs_by_round`` shows how much it varies."""

    metric: str
    plaintext: float
    secured: float
    cost: float
    cost_unit: str
    costs_by_round: list[float]


def run(config: BenchSecurityConfig) -> int:
    """Run the benchmark and return 0. Raises KvferryError if a cluster does not start or a request fails."""
    with Console(stderr=True).status("measuring", refresh_per_second=1):
        rows = summarize(*run_interruptibly(_measure(config)), config.tokens * TOKEN_BYTES)
    if config.json:
        print(json.dumps({"path": config.path, "rows": [asdict(row) for row in rows]}))
        return 0
    title = f"Cost of mTLS, HTTPS and API keys over {config.path}, medians"
    table = Table("", "plaintext", "secured", "cost", "by round", title=title, box=box.SIMPLE_HEAD)
    for row in rows:
        spread = f"{min(row.costs_by_round):+.2f} to {max(row.costs_by_round):+.2f}"
        table.add_row(row.metric, f"{row.plaintext:.2f}", f"{row.secured:.2f}", f"{row.cost:+.2f} {row.cost_unit}", spread)
    Console().print(table)
    return 0


def summarize(short: Sequence[Round], long: Sequence[Round], nbytes: int) -> list[Row]:
    """Return the latencies of the ``short`` requests, and the throughput of the ``long`` ones, which hand off ``nbytes``."""
    return [
        _compare("TTFT, ms", short, lambda timing: 1e3 * timing.first_token, "ms"),
        _compare("second token, ms", short, lambda timing: 1e3 * timing.second_token, "ms"),
        _compare("hand-off, GB/s", long, lambda timing: nbytes / timing.second_token / 1e9, "%"),
    ]


def _compare(metric: str, rounds: Sequence[Round], read: Callable[[Timing], float], unit: str) -> Row:
    def compute_cost(pairs: Round) -> float:
        return median(100 * (1 - read(on) / read(off)) if unit == "%" else read(on) - read(off) for off, on in pairs)

    pairs = [pair for each in rounds for pair in each]
    plaintext, secured = (median(map(read, timings)) for timings in zip(*pairs, strict=True))
    return Row(metric, plaintext, secured, compute_cost(pairs), unit, list(map(compute_cost, rounds)))


async def _measure(config: BenchSecurityConfig) -> tuple[list[Round], list[Round]]:
    short = []
    long = []
    for number in range(config.rounds):
        order = (True, False) if number % 2 else (False, True)
        async with contextlib.AsyncExitStack() as stack:
            clients = {each: await stack.enter_async_context(start(config, is_secure=each)) for each in order}
            short.append(await _time_pairs(clients, LAYOUT.block_tokens, _SHORT_PER_LONG * config.requests))
            long.append(await _time_pairs(clients, config.tokens, config.requests))
    return short, long


async def _time_pairs(clients: Mapping[bool, aiohttp.ClientSession], num_tokens: int, num_pairs: int) -> Round:
    """Alternate strictly between the clusters, so that every request finds equally cold CPU caches."""
    pairs = []
    for _ in range(_NUM_WARMUP + num_pairs):
        timings = {}
        for is_secure, client in clients.items():
            timings[is_secure] = await time_request(client, num_tokens)
            await asyncio.sleep(_PAUSE_SECONDS)
        pairs.append((timings[False], timings[True]))
    return pairs[_NUM_WARMUP:]
