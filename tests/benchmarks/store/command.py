"""Runs the stores in alternating rounds, verifies every byte, and prints the medians."""

from __future__ import annotations

import json
import math
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from functools import partial
from statistics import median

import numpy as np
from rich import box
from rich.console import Console
from rich.progress import track
from rich.table import Table

from kvferry.bench.validation import require_memory, require_values
from kvferry.common.values import format_size
from kvferry.errors import InternalError
from kvferry.workers.device.pages import Bytes
from tests.benchmarks.store.config import BenchStoreConfig, Peer
from tests.benchmarks.store.contenders import Contender, Kvferry, KvferryMooncake, KvferryMooncakePeer, Mooncake, Redis
from tests.benchmarks.store.prefixes import run_prefixes

_WARM_UP_ROUNDS = 2  # enough to touch all of a store's memory
_PEERS: dict[Peer, Callable[[ExitStack, Bytes], Contender]] = {
    Peer.MOONCAKE: partial(Mooncake, is_local=False),
    Peer.MOONCAKE_LOCAL: partial(Mooncake, is_local=True),
    Peer.REDIS: Redis,
    Peer.KVFERRY_MOONCAKE: KvferryMooncake,
    Peer.KVFERRY_MOONCAKE_PEER: KvferryMooncakePeer,
}


@dataclass(frozen=True, slots=True)
class StoreRow:
    """Each store's median throughput in GB/s (10⁹ bytes) for one operation and block size.

    An operation that moves no data has ``microseconds`` per key instead, for the stores with Mooncake's API.
    """

    op: str
    block_bytes: int
    gbps: dict[str, float]
    microseconds: dict[str, float] = field(default_factory=dict)


def run(config: BenchStoreConfig) -> int:
    """Run the benchmark. Raises ConfigError if a peer is not installed, and InternalError if a store returns wrong data."""
    if config.paths:
        return run_prefixes(config)
    require_values(sizes=config.sizes)
    round_bytes = max(_count_blocks(config, size) * size for size in config.sizes)
    num_copies = 2 + 2 * (1 + len(config.against))  # The data and the buffer hold one round each, and every store holds two.
    require_memory(num_copies * round_bytes, "Lower --total, --sizes or --batch.")
    rows = []
    for size in track(config.sizes, "measuring", console=Console(stderr=True), transient=True, auto_refresh=False):
        rows += _measure(config, size)
    if config.json:
        print(json.dumps([asdict(row) for row in rows], indent=2))
        return 0
    caption = "GB/s (kvferry's speed-up), or time per key" if config.against else "GB/s"
    table = Table("op", "block", *rows[0].gbps, box=box.SIMPLE, caption=caption)
    for row in rows:
        if row.gbps:
            ours, *others = row.gbps.values()
            cells = [f"{ours:.2f}", *(f"{each:.2f} ({ours / each:.1f}x)" for each in others)]
        else:
            cells = [f"{row.microseconds[name]:.1f} µs" if name in row.microseconds else "" for name in rows[0].gbps]
        table.add_row(row.op, format_size(row.block_bytes), *cells)
    Console().print(table)
    return 0


def _count_blocks(config: BenchStoreConfig, size: int) -> int:
    return math.ceil(config.total / size / config.batch) * config.batch


def _measure(config: BenchStoreConfig, size: int) -> list[StoreRow]:
    num_blocks = _count_blocks(config, size)
    data = np.random.default_rng(0).integers(0, 256, (num_blocks, size), np.uint8)
    buffer = data.copy()
    batches = [slice(first, first + config.batch) for first in range(0, num_blocks, config.batch)]
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        stores: dict[str, Contender] = {"kvferry": Kvferry(stack, buffer)}
        for peer in config.against:
            stores[peer.value] = _PEERS[peer](stack, buffer)
        for number in range(_WARM_UP_ROUNDS + config.rounds):
            keys = [f"{number}-{block}" for block in range(num_blocks)]
            buffer[:, 0] = data[:, 0] = number % 255 + 1  # An earlier round's block must not pass for this one's.
            for name, store in stores.items():
                seconds["put"][name].append(_time_per_key(store.put, keys, batches))
                buffer.fill(0)
                if isinstance(store, KvferryMooncakePeer):
                    store.wait_for_directory()
                seconds["get"][name].append(_time_per_key(store.get, keys, batches))
                if not all(map(np.array_equal, buffer, data)):
                    raise InternalError(f"{name} returned other data than was stored")
                if config.all_calls and isinstance(store, Mooncake):
                    for op, elapsed in _time_other_calls(store, keys, batches).items():
                        seconds[op][name].append(elapsed)
                else:
                    store.clear()
    return [_summarize(op, size, by_store) for op, by_store in seconds.items()]


def _time_other_calls(store: Mooncake, keys: list[str], batches: list[slice]) -> dict[str, float]:
    """Return the seconds per key of Mooncake's other calls, which leave the store empty. Single calls use the first batch."""
    return {
        "exists": _time_per_key(store.find, keys, batches),
        "absent": _time_per_key(store.miss, keys, batches),
        "one exists": _time_per_key(store.find_singly, keys, batches[:1]),
        "one absent": _time_per_key(store.miss_singly, keys, batches[:1]),
        "one size": _time_per_key(store.measure_singly, keys, batches[:1]),
        "one get": _time_per_key(store.get_singly, keys, batches[:1]),
        "remove": _time_per_key(store.remove, keys, batches[:1]),
        "one put": _time_per_key(store.put_singly, keys, batches[:1]),
        "put again": _time_per_key(store.put_singly, keys, batches[:1]),
        "remove all": _time_per_key(lambda *_: store.clear(), keys, [slice(None)]),
    }


def _time_per_key(call: Callable[[list[str], slice], None], keys: list[str], batches: list[slice]) -> float:
    started = time.perf_counter()
    for rows in batches:
        call(keys[rows], rows)
    elapsed = time.perf_counter() - started
    return elapsed / sum(len(keys[rows]) for rows in batches)


def _summarize(op: str, size: int, seconds: dict[str, list[float]]) -> StoreRow:
    medians = {name: median(each[_WARM_UP_ROUNDS:]) for name, each in seconds.items()}
    if op in ("put", "get"):
        return StoreRow(op, size, {name: size / each / 1e9 for name, each in medians.items()})
    return StoreRow(op, size, {}, {name: each * 1e6 for name, each in medians.items()})
