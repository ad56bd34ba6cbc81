"""``kvferry bench eviction``: compares each eviction policy's hit ratio on a trace with FIFO and Belady's optimum."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial

from rich import box
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from kvferry.bench.eviction.config import BenchEvictionConfig
from kvferry.bench.eviction.replay import clairvoyant_hits, fifo_hits, pool_hits
from kvferry.errors import ConfigError
from kvferry.kvstore.eviction import policy_of
from kvferry.sim.traces import BLOCK_TOKENS, TraceRequest, load_trace
from kvferry.types import Eviction

__all__ = ["Row", "run"]


@dataclass(frozen=True, slots=True)
class Row:
    """The block hit ratio of a pool of ``blocks`` blocks. ``policy`` is an eviction policy, "fifo" or "clairvoyant" (Belady)."""

    blocks: int
    policy: str
    hit_ratio: float


def run(config: BenchEvictionConfig) -> int:
    """Replay the trace and return exit status 0.

    Raises:
        ConfigError: The trace is unreadable or empty.
        InvalidRequestError: The trace is malformed.
    """
    trace = load_trace(config.trace)
    num_requested = sum(len(request.keys) for request in trace)
    if not num_requested:
        raise ConfigError(f"the trace {config.trace} contains no blocks")
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    rows = []
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        # A pool that holds the whole trace never evicts, so allocating a larger one would only waste memory.
        runs = [
            (blocks, name, hits)
            for blocks in dict.fromkeys(config.blocks)
            for name, hits in _build_replays(trace, min(blocks, num_requested), config.ttl).items()
        ]
        for blocks, name, hits in progress.track(runs, description="replaying"):
            rows.append(Row(blocks, name, hits() / num_requested))
    if config.json:
        print(json.dumps({"requests": len(trace), "asked": num_requested, "rows": [asdict(row) for row in rows]}))
    else:
        _show(rows, f"Hit ratio, % ({len(trace):,} requests, {num_requested:,} blocks)")
    return 0


def _build_replays(trace: Sequence[TraceRequest], blocks: int, ttl: float) -> dict[str, Callable[[], int]]:
    pools = {policy.value: partial(pool_hits, trace, blocks, policy_of(policy, blocks, ttl, BLOCK_TOKENS)) for policy in Eviction}
    return {**pools, "fifo": partial(fifo_hits, trace, blocks), "clairvoyant": partial(clairvoyant_hits, trace, blocks)}


def _show(rows: Sequence[Row], title: str) -> None:
    table = Table(title=title, box=box.SIMPLE_HEAD, pad_edge=False)
    for name in ("blocks", *dict.fromkeys(row.policy for row in rows)):
        table.add_column(name, justify="right", no_wrap=True)
    for blocks in dict.fromkeys(row.blocks for row in rows):
        table.add_row(f"{blocks:,}", *(f"{100 * row.hit_ratio:.1f}" for row in rows if row.blocks == blocks))
    console = Console()
    console.print(table)
