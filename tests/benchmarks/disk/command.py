"""``python -m tests.benchmarks disk``: compares a sidecar's disk tier with raw direct I/O on the same file system."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

import grpc
import numpy as np
import xxhash
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.bench.interrupts import run_interruptibly
from kvferry.common.values import format_size
from kvferry.control import Acquire, Acquired, Empty, OpenPool, PoolPurpose, Seal
from kvferry.errors import ConfigError, InternalError
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.slots import allocate_buffer
from kvferry.kvstore.daemon.tiers.disk_blocks import THREADS
from kvferry.kvstore.disk.files import Bytes, measure_slot, open_direct
from kvferry.kvstore.disk.records import RECORD_BYTES
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials
from kvferry.types import BlockId, OwnerId, Role
from kvferry.workers.attachment import attach_memory, request_pool
from kvferry.workers.session.embedded import EmbeddedSidecar
from tests.benchmarks.disk.config import BenchDiskConfig
from tests.benchmarks.disk.index import measure_index

R = TypeVar("R")

# The demo model's layout: 60 pages of 12 KiB per block.
_LAYOUT = Layout(layers=30, tensors=2, heads=3, head_dim=64, dtype=DType.FLOAT32, block_tokens=16)
_FINGERPRINT = Fingerprint("bench", "", "float32")
_RAW_REQUEST_BYTES = 4 << 20
_OWNER = OwnerId("bench/prefill")
_CALL_SECONDS = 60.0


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
            has_index = config.index_blocks > 0
            index = asdict(run_interruptibly(measure_index(Path(folder), config.index_blocks))) if has_index else None
            rows = run_interruptibly(_measure(layout, Path(folder), config.rounds))
    except OSError as error:
        hint = "Set --disk-dir to a writable directory with free space for twice --total."
        raise ConfigError(f"cannot run the disk benchmark in {config.disk_dir}", why=str(error), hint=hint) from error
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows], "index": index}))
    else:
        _show(rows)
        if index:
            print("index:", ", ".join(f"{name} {round(value, 2)}" for name, value in index.items()))
    return 0


async def _measure(layout: Layout, folder: Path, rounds: int) -> list[DiskRow]:
    """Alternate raw I/O and the sidecar, and return a write row and a read row.

    A first round is not counted. It fills both files, so that the others overwrite allocated space, as a full tier does.
    """
    seconds: dict[str, list[float]] = {"write": [], "read": [], "raw write": [], "raw read": []}
    with contextlib.closing(_RawFile(folder / "raw", layout.pool_bytes)) as raw:
        async with _attach(layout, folder / "tier") as worker:
            for number in range(1 + rounds):
                keys = tuple(BlockKey((number + 1).to_bytes(8) + index.to_bytes(8)) for index in range(layout.blocks))
                seconds["raw write"].append(raw.time(os.pwritev))
                blocks = (await worker.acquire()).blocks
                worker.pages[:, :, :8] += 1  # An earlier round's block must not pass for this one's.
                written = worker.hash(blocks)
                seconds["write"].append(await worker.time_write(blocks, keys))
                await worker.acquire()  # Evicts every cached block from memory.
                await worker.release()
                np.invert(worker.pages, out=worker.pages)
                seconds["raw read"].append(raw.time(os.preadv))
                started = time.perf_counter()
                blocks = await worker.restore(keys)
                seconds["read"].append(time.perf_counter() - started)
                if worker.hash(blocks) != written:
                    raise InternalError("the blocks read from disk differ from the blocks written")
                await worker.release()
    rates = {what: layout.pool_bytes / median(times[1:]) / 1e9 for what, times in seconds.items()}
    return [DiskRow(op, layout.blocks, rates[op], rates[f"raw {op}"]) for op in ("write", "read")]


class _Worker:
    """Uses all blocks of a sidecar's pool at once. ``pages`` is the pool, as [page of a block, block, byte]."""

    def __init__(self, channel: grpc.aio.Channel, control: grpc.aio.Channel, layout: Layout, arena: Bytes) -> None:
        self.pages = arena[: layout.pool_bytes].reshape(layout.layers * layout.tensors, layout.blocks, -1)
        self._channel = channel
        self._control = control
        self._num_blocks = layout.blocks
        rng = np.random.default_rng(1)
        for page in self.pages:
            page[:] = rng.integers(0, 256, page.shape, np.uint8)

    async def acquire(self, keys: tuple[BlockKey, ...] = ()) -> Acquired:
        return await self._call(api.ACQUIRE, Acquire(_OWNER, keys, self._num_blocks))

    async def release(self) -> None:
        await self._call(api.RELEASE, _OWNER)

    def hash(self, blocks: Sequence[BlockId]) -> list[int]:
        return [xxhash.xxh3_64_intdigest(self.pages[:, block].tobytes()) for block in blocks]

    async def time_write(self, blocks: tuple[BlockId, ...], keys: tuple[BlockKey, ...]) -> float:
        """Seal and release the blocks, and return the seconds until the sidecar reports that all are on disk."""
        before = await self._count_written()
        started = time.perf_counter()
        await self._call(api.SEAL, Seal(_OWNER, blocks, keys))
        await self.release()
        while (num_written := await self._count_written() - before) < len(blocks):
            # Poll rarely until the end is near, because each poll takes CPU time from the sidecar.
            elapsed = time.perf_counter() - started
            await asyncio.sleep(min(0.1, elapsed * (len(blocks) / num_written - 1) / 2) if num_written else 0.01)
        return time.perf_counter() - started

    async def restore(self, keys: tuple[BlockKey, ...]) -> tuple[BlockId, ...]:
        """Acquire the blocks. One call restores only for a few seconds, so a slow disk needs several."""
        before = 0
        while (held := await self.acquire(keys)).cached_blocks < len(keys):
            if held.cached_blocks <= before:
                raise InternalError(f"the sidecar restored only {held.cached_blocks} of {len(keys)} blocks")
            before = held.cached_blocks
            await self.release()
        return held.blocks

    async def _count_written(self) -> int:
        """Wait until the tier is open, and return its count of written blocks. Raises OSError if it is out of service."""
        while True:
            status = await rpc.call(self._control, api.GET_STATUS, Empty(), _CALL_SECONDS, "the sidecar")
            if status.disk_error:
                raise OSError(status.disk_error)
            if status.disk is not None:
                return status.disk.written
            await asyncio.sleep(0.01)

    async def _call(self, method: rpc.Rpc[Any, R], request: object) -> R:
        return await rpc.call(self._channel, method, request, _CALL_SECONDS, "the sidecar")


@contextlib.asynccontextmanager
async def _attach(layout: Layout, disk_dir: Path) -> AsyncIterator[_Worker]:
    """Start a sidecar whose pool and disk tier each hold the layout's blocks, and attach to it."""
    use_local_credentials(PeerRole.ADMIN)
    disk_bytes = layout.blocks * (measure_slot(layout.block_bytes) + RECORD_BYTES)
    options = {"store_bytes": layout.pool_bytes, "disk_bytes": disk_bytes}
    async with contextlib.AsyncExitStack() as stack:
        listen = f"unix:{stack.enter_context(tempfile.TemporaryDirectory(prefix='kvferry-', dir='/tmp'))}/api.sock"
        sidecar = EmbeddedSidecar({**options, "disk_dir": disk_dir, "listen": listen})
        stack.push_async_callback(sidecar.stop)
        await sidecar.start()
        pool = await request_pool(sidecar.socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0))
        pool_dir = sidecar.socket_dir / pool.name
        channel = await stack.enter_async_context(rpc.connect(f"unix:{pool_dir / 'control.sock'}"))
        info = WorkerInfo(Role.STORE, "127.0.0.1:1", "bench", "", layout.block_tokens, layout, _FINGERPRINT)
        session = await stack.enter_async_context(contextlib.aclosing(rpc.stream(channel, api.ATTACH, info, None, "the sidecar")))
        attached = await anext(session)
        arena = await asyncio.to_thread(attach_memory, pool_dir, attached, _CALL_SECONDS)
        stack.callback(arena.close)
        yield _Worker(channel, await stack.enter_async_context(rpc.connect(pool.control)), attached.layout, arena.array)


class _RawFile:
    """Moves a preallocated file in 4 MiB requests, with as many in flight as the tier has and with the same kind of buffers."""

    def __init__(self, path: Path, nbytes: int) -> None:
        self._nbytes = nbytes
        self._buffers = [allocate_buffer(_RAW_REQUEST_BYTES) for _ in range(THREADS)]
        for buffer in self._buffers:
            buffer[:] = np.random.default_rng(2).integers(0, 256, len(buffer), np.uint8)
        self._fd, _ = open_direct(path)
        try:
            os.posix_fallocate(self._fd, 0, nbytes)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def time(self, move: Callable[[int, Sequence[memoryview], int], int]) -> float:
        """Return the seconds that ``move`` takes to read or write the whole file."""
        offsets = iter(range(0, self._nbytes, _RAW_REQUEST_BYTES))

        def work(buffer: Bytes) -> None:
            for offset in offsets:
                move(self._fd, [buffer[: self._nbytes - offset].data], offset)

        with ThreadPoolExecutor(THREADS) as threads:
            started = time.perf_counter()
            list(threads.map(work, self._buffers))
            return time.perf_counter() - started


def _show(rows: Sequence[DiskRow]) -> None:
    table = Table("", "disk tier, GB/s", "raw I/O, GB/s", "ratio", box=box.SIMPLE)
    for row in rows:
        table.add_row(row.op, f"{row.gbps:.2f}", f"{row.bare_gbps:.2f}", f"{row.gbps / row.bare_gbps:.2f}")
    Console().print(table)
