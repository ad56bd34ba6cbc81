"""``python -m tests.benchmarks eviction``: compares each eviction policy's hit ratio on a trace with FIFO and Belady's optimum.

It also compares the hit ratios that an adaptive pool predicts for half and twice its size with replays at those sizes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from itertools import product

from rich import box
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from kvferry.errors import ConfigError
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.sim.traces import BLOCK_TOKENS, TraceRequest, load_timed_trace
from kvferry.types import Eviction
from tests.benchmarks.eviction.config import BenchEvictionConfig
from tests.benchmarks.eviction.replay import clairvoyant_hits, fifo_hits, pool_hits, replay

_CHECKED_FACTORS = (0.5, 2.0)


@dataclass(frozen=True, slots=True)
class Row:
    """The block hit ratio of a pool of ``blocks`` blocks. ``policy`` is an eviction policy, "fifo" or "clairvoyant" (Belady)."""

    blocks: int
    policy: str
    hit_ratio: float


@dataclass(frozen=True, slots=True)
class Prediction:
    """The hit ratio at ``size_factor`` times ``blocks``, as an adaptive pool of ``blocks`` blocks predicts it and as replayed."""

    blocks: int
    size_factor: float
    predicted: float
    replayed: float


def run(config: BenchEvictionConfig) -> int:
    """Replay the trace and return exit status 0.

    Raises:
        ConfigError: The trace is unreadable or empty.
        InvalidRequestError: The trace is malformed.
    """
    trace, _ = load_timed_trace(config.trace)
    num_requested = sum(len(request.keys) for request in trace)
    if not num_requested:
        raise ConfigError(f"the trace {config.trace} contains no blocks")
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    rows = []
    predictions = []

    @cache
    def replay_adaptive(blocks: int) -> tuple[int, dict[float, float]]:
        """Return the hits, and the predicted hit ratios by size factor."""
        blocks = min(blocks, 2 * num_requested)  # Even half of this never evicts.
        pool = BlockPool(blocks, policy_of(Eviction.ADAPTIVE, blocks, config.ttl))
        return replay(trace, pool), {each.size_factor: each.hit_ratio for each in pool.predictor.predict()}

    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        # A pool that holds the whole trace never evicts, so allocating a larger one would only waste memory.
        runs = [
            (blocks, name, hits)
            for blocks in dict.fromkeys(config.blocks)
            for name, hits in _build_replays(trace, min(blocks, num_requested), config.ttl).items()
        ]
        for blocks, name, hits in progress.track(runs, description="replaying"):
            rows.append(Row(blocks, name, (replay_adaptive(blocks)[0] if name == "adaptive" else hits()) / num_requested))
        for blocks, factor in progress.track(
            list(product(dict.fromkeys(config.blocks), _CHECKED_FACTORS)), description="checking"
        ):
            replayed = replay_adaptive(max(int(factor * blocks), 1))[0] / num_requested
            predictions.append(Prediction(blocks, factor, replay_adaptive(blocks)[1][factor], replayed))
    if config.json:
        results = {"rows": list(map(asdict, rows)), "predictions": list(map(asdict, predictions))}
        print(json.dumps({"requests": len(trace), "asked": num_requested, **results}))
    else:
        _show(rows, f"Hit ratio, % ({len(trace):,} requests, {num_requested:,} blocks)")
        _show_predictions(predictions)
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


def _show_predictions(predictions: Sequence[Prediction]) -> None:
    table = Table(title="Hit ratio at other sizes, % (adaptive)", box=box.SIMPLE_HEAD, pad_edge=False)
    for name in ("blocks", "size factor", "predicted", "replayed"):
        table.add_column(name, justify="right", no_wrap=True)
    for each in predictions:
        table.add_row(f"{each.blocks:,}", f"{each.size_factor:g}", f"{100 * each.predicted:.1f}", f"{100 * each.replayed:.1f}")
    Console().print(table)
