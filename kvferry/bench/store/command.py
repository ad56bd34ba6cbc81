"""Runs the stores in alternating rounds, verifies every byte, and prints the medians."""

from __future__ import annotations

import json
import math
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from statistics import median

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.store.config import BenchStoreConfig, Peer
from kvferry.bench.store.contenders import Contender, Kvferry, KvferryMooncake, Mooncake, Redis
from kvferry.common.values import format_size
from kvferry.errors import InternalError
from kvferry.workers.device.pages import Bytes

__all__ = ["StoreRow", "run"]

_WARM_UP_ROUNDS = 2  # enough to touch all of a store's memory
_PEERS: dict[Peer, Callable[[ExitStack, Bytes], Contender]] = {
    Peer.MOONCAKE: partial(Mooncake, is_local=False),
    Peer.MOONCAKE_LOCAL: partial(Mooncake, is_local=True),
    Peer.REDIS: Redis,
    Peer.KVFERRY_MOONCAKE: KvferryMooncake,
}


@dataclass(frozen=True, slots=True)
class StoreRow:
    """Each store's median throughput in GB/s (10⁹ bytes) for one operation and block size."""

    op: str
    block_bytes: int
    gbps: dict[str, float]


def run(config: BenchStoreConfig) -> int:
    """Run the benchmark. Raises ConfigError if a peer is not installed, and InternalError if a store returns wrong data."""
    rows = [row for size in config.sizes for row in _measure(config, size)]
    if config.json:
        print(json.dumps([asdict(row) for row in rows], indent=2))
        return 0
    table = Table("op", "block", *rows[0].gbps, box=box.SIMPLE, caption="GB/s (kvferry's speed-up)")
    for row in rows:
        ours, *others = row.gbps.values()
        table.add_row(
            row.op, format_size(row.block_bytes), f"{ours:.2f}", *(f"{each:.2f} ({ours / each:.1f}x)" for each in others)
        )
    Console().print(table)
    return 0


def _measure(config: BenchStoreConfig, size: int) -> list[StoreRow]:
    num_blocks = math.ceil(config.total / size / config.batch) * config.batch
    data = np.random.default_rng(0).integers(0, 256, (num_blocks, size), np.uint8)
    buffer = data.copy()
    batches = [slice(first, first + config.batch) for first in range(0, num_blocks, config.batch)]
    rates: dict[str, dict[str, list[float]]] = {"put": defaultdict(list), "get": defaultdict(list)}
    with ExitStack() as stack:
        stores: dict[str, Contender] = {"kvferry": Kvferry(stack, buffer)}
        for peer in config.against:
            stores[peer.value] = _PEERS[peer](stack, buffer)
        for number in range(_WARM_UP_ROUNDS + config.rounds):
            keys = [f"{number}-{block}" for block in range(num_blocks)]
            buffer[:, 0] = data[:, 0] = number % 255 + 1  # An earlier round's block must not pass for this one's.
            for name, store in stores.items():
                for op, call in ("put", store.put), ("get", store.get):
                    if op == "get":
                        buffer.fill(0)
                    started = time.perf_counter()
                    for rows in batches:
                        call(keys[rows], rows)
                    rates[op][name].append(data.nbytes / (time.perf_counter() - started) / 1e9)
                if not all(map(np.array_equal, buffer, data)):
                    raise InternalError(f"{name} returned other data than was stored")
                store.clear()
    return [StoreRow(op, size, {name: median(each[_WARM_UP_ROUNDS:]) for name, each in rates[op].items()}) for op in rates]
