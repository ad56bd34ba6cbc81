"""``kvferry bench disk``: compares the disk tier's throughput with raw sequential I/O on the same disk."""

from __future__ import annotations

import asyncio
import contextlib
import json
import mmap
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from statistics import median
from typing import cast

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.disk.config import BenchDiskConfig
from kvferry.clock import SystemClock
from kvferry.errors import ConfigError, InternalError
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.pools.store import GrantNumbers, Store, Windows
from kvferry.kvstore.daemon.tiers.disk_blocks import THREADS, DiskBlocks
from kvferry.kvstore.disk.files import Bytes, DiskFiles, open_direct
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.records import describe
from kvferry.layout import DType, Layout
from kvferry.options import format_size
from kvferry.types import BlockId, OwnerId

__all__ = ["DiskRow", "run"]

# The demo model's layout: 60 pages of 12 KiB per block.
_LAYOUT = Layout(layers=30, tensors=2, heads=3, head_dim=64, dtype=DType.FLOAT32, block_tokens=16)
_FINGERPRINT = Fingerprint("bench", "", "float32")
_RAW_REQUEST_BYTES = 4 << 20
_OWNER = OwnerId("bench/prefill")


@dataclass(frozen=True, slots=True)
class DiskRow:
    """Median throughput in GB/s (10⁹ bytes) of the disk tier (``gbps``) and of raw 4 MiB requests (``bare_gbps``)."""

    op: str
    blocks: int
    gbps: float
    bare_gbps: float


def run(config: BenchDiskConfig) -> int:
    """Run the disk benchmark and return exit status 0.

    Raises:
        ConfigError: An option is invalid or the directory cannot be used.
        InternalError: The data read back differs from the data written.
    """
    layout = _LAYOUT.sized(config.total)
    if not layout.blocks:
        raise ConfigError(f"--total must be at least {format_size(layout.block_bytes)}, the size of one block")
    try:
        with tempfile.TemporaryDirectory(prefix="kvferry-bench-", dir=config.disk_dir) as folder:
            rows = asyncio.run(_measure(layout, Path(folder), config.rounds))
    except OSError as error:
        hint = "Set --disk-dir to a writable directory with free space for three times --total."
        raise ConfigError(f"cannot run the disk benchmark in {config.disk_dir}", why=str(error), hint=hint) from error
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
    else:
        _show(rows)
    return 0


async def _measure(layout: Layout, folder: Path, rounds: int) -> list[DiskRow]:
    """Alternate raw I/O and the disk tier for ``rounds`` rounds, and return a write row and a read row."""
    arena = np.random.default_rng(1).integers(0, 256, layout.pool_bytes, dtype=np.uint8)
    store = Store(layout, _FINGERPRINT, GrantNumbers(Random(1)), SystemClock(), cast("Windows", None), 0, lambda _: None)
    files = DiskFiles(folder, describe(layout, _FINGERPRINT), layout.block_bytes, 2 * layout.pool_bytes)
    seconds: dict[str, list[float]] = {"write": [], "read": [], "raw write": [], "raw read": []}
    with contextlib.closing(files), ThreadPoolExecutor(THREADS) as threads:
        for number in range(rounds):
            blocks = DiskBlocks(store, arena, files, DiskIndex(files.slots), threads, lambda: True)
            seconds["raw write"].append(_time_raw_io(folder / "raw", layout.pool_bytes, os.pwrite))
            keys = [BlockKey((number + 1).to_bytes(8) + index.to_bytes(8)) for index in range(layout.blocks)]
            store.seal(_OWNER, store.acquire(_OWNER, (), layout.blocks).blocks, keys)
            written = _copy_blocks(layout, arena, store.blocks_of(_OWNER))
            seconds["write"].append(await _time(_write(blocks, layout.blocks)))
            store.release(_OWNER)
            store.acquire(_OWNER, (), layout.blocks)  # Evicts every cached block from memory.
            store.release(_OWNER)
            seconds["raw read"].append(
                _time_raw_io(folder / "raw", layout.pool_bytes, lambda fd, data, at: os.preadv(fd, [data], at))
            )
            arena[:] = 0
            seconds["read"].append(await _time(blocks.restore(keys, 0, _OWNER)))
            if not np.array_equal(_copy_blocks(layout, arena, store.blocks_of(_OWNER)), written):
                raise InternalError("the blocks read from disk differ from the blocks written")
            store.release(_OWNER)
    rates = {what: layout.pool_bytes / median(times) / 1e9 for what, times in seconds.items()}
    return [DiskRow(op, layout.blocks, rates[op], rates[f"raw {op}"]) for op in ("write", "read")]


async def _time(work: Awaitable[object]) -> float:
    start = time.perf_counter()
    await work
    return time.perf_counter() - start


async def _write(blocks: DiskBlocks, remaining: int) -> None:
    while remaining:
        remaining -= await blocks.write()


def _copy_blocks(layout: Layout, arena: Bytes, blocks: Sequence[BlockId]) -> Bytes:
    """Return a copy of the contents of ``blocks``, in the given order."""
    return arena.reshape(layout.layers * layout.tensors, layout.blocks, -1)[:, list(blocks)]


def _time_raw_io(path: Path, nbytes: int, move: Callable[[int, memoryview, int], int]) -> float:
    """Return the seconds that ``move`` takes to read or write ``nbytes`` in large sequential requests."""
    data = memoryview(mmap.mmap(-1, _RAW_REQUEST_BYTES))
    fd, _ = open_direct(path)
    try:
        os.posix_fallocate(fd, 0, nbytes + _RAW_REQUEST_BYTES)
        start = time.perf_counter()
        for offset in range(0, nbytes, _RAW_REQUEST_BYTES):
            move(fd, data, offset)
        return (time.perf_counter() - start) * nbytes / (-(-nbytes // _RAW_REQUEST_BYTES) * _RAW_REQUEST_BYTES)
    finally:
        os.close(fd)


def _show(rows: Sequence[DiskRow]) -> None:
    table = Table("", "disk tier, GB/s", "raw I/O, GB/s", "ratio", box=box.SIMPLE)
    for row in rows:
        table.add_row(row.op, f"{row.gbps:.2f}", f"{row.bare_gbps:.2f}", f"{row.gbps / row.bare_gbps:.2f}")
    Console().print(table)
