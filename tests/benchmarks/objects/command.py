"""``python -m tests.benchmarks objects``: measures the object tier against plain concurrent PUTs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import time
from collections.abc import Awaitable, Sequence
from dataclasses import asdict, dataclass, replace
from random import Random
from statistics import median
from typing import cast

import numpy as np
from rich import box
from rich.console import Console
from rich.table import Table

from kvferry.clock import SystemClock
from kvferry.common.values import format_size
from kvferry.errors import ConfigError, InternalError, KvferryError, PeerUnavailableError
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.objects.runs import RUN_BLOCKS, folder_of, name_of
from kvferry.layout import DType, Layout
from kvferry.transfer.receive.windows import Windows
from kvferry.transfer.regions import Bytes
from kvferry.types import OwnerId
from tests.benchmarks.objects.config import BenchObjectsConfig

try:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier
    from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
except ModuleNotFoundError as error:
    raise ConfigError(f"this benchmark needs the package {error.name}", hint="Install kvferry with the object extra.") from error

# One rank of Llama 3 8B at tensor-parallel sizes 8 and 1.
_LAYOUTS = [Layout(layers=32, tensors=2, heads=heads, head_dim=128, dtype=DType.BFLOAT16, block_tokens=16) for heads in (1, 8)]
_NUM_RAW_PUTS = 16
_OWNER = OwnerId("bench/prefill")


@dataclass(frozen=True, slots=True)
class _Row:
    """Median rates in tokens per second."""

    bytes_per_token: int
    raw_put: float
    upload: float
    restore: float


class _Host:
    """A pool with an object tier. It provides the part of ``PoolState`` that the tier uses."""

    def __init__(self, layout: Layout, fingerprint: Fingerprint, bucket: Bucket, seed: int) -> None:
        clock = SystemClock()
        self.store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, lambda _: None)
        self.store_or_none = self.store
        self.arena = np.random.default_rng(seed).integers(0, 256, layout.pool_bytes, dtype=np.uint8)
        self.tier = ObjectTier(self.arena, bucket, clock, state=self, costs=CostModel())

    def serves(self, store: Store) -> bool:
        return store is self.store

    def read(self, keys: Sequence[BlockKey]) -> Bytes:
        layout = self.store.layout
        return self.arena.reshape(layout.layers * layout.tensors, layout.blocks, -1)[:, np.array(self.store.find(keys))]


def run(config: BenchObjectsConfig) -> int:
    """Run the benchmark and return exit status 0. Raises KvferryError if the store fails or returns other data."""
    if not config.object_url:
        raise ConfigError("--object-url is required")
    min_bytes = _LAYOUTS[-1].block_bytes * RUN_BLOCKS
    if config.total < min_bytes:
        raise ConfigError(f"--total must be at least {format_size(min_bytes)}, the size of one object")
    rows = [asyncio.run(_measure(config, layout)) for layout in _LAYOUTS]
    if config.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
        return 0
    table = Table("KV per token", "raw PUTs", "upload", "restore", box=box.SIMPLE, title="tokens/s")
    for row in rows:
        table.add_row(format_size(row.bytes_per_token), *(f"{rate:,.0f}" for rate in (row.raw_put, row.upload, row.restore)))
    Console().print(table)
    return 0


async def _measure(config: BenchObjectsConfig, layout: Layout) -> _Row:
    layout = replace(layout, blocks=config.total // (layout.block_bytes * RUN_BLOCKS) * RUN_BLOCKS)
    bucket = Bucket(config.object_url, SystemClock())
    rounds = [await _run_round(layout, bucket) for _ in range(config.rounds)]
    rates = (layout.blocks * layout.block_tokens / median(seconds) for seconds in zip(*rounds, strict=True))
    return _Row(layout.block_bytes // layout.block_tokens, *rates)


async def _run_round(layout: Layout, bucket: Bucket) -> tuple[float, float, float]:
    """Return the seconds for raw PUTs, for the upload, and for restoring into a second pool."""
    fingerprint = Fingerprint("bench", secrets.token_hex(8), "bfloat16")
    source, destination = (_Host(layout, fingerprint, bucket, seed) for seed in (1, 2))
    keys = [BlockKey((index + 1).to_bytes(16)) for index in range(layout.blocks)]
    names = [name_of(folder_of(layout, fingerprint), [key]) for key in keys[RUN_BLOCKS - 1 :: RUN_BLOCKS]]
    raw_names = [f"{name}-raw" for name in names]
    source.store.seal(_OWNER, source.store.acquire(_OWNER, (), layout.blocks).blocks, keys)
    try:
        seconds = (
            await _time(_put_raw(bucket, raw_names, source.arena)),
            await _time(_upload(source.tier, bucket, layout.blocks)),
            await _time(_restore(destination.tier, keys)),
        )
    finally:
        await source.tier.close()
        await destination.tier.close()
        with contextlib.suppress(KvferryError):  # The bucket logs its errors.
            for name in (*names, *raw_names):
                await bucket.remove(name)
    if not np.array_equal(source.read(keys), destination.read(keys)):
        raise InternalError("the restored blocks differ from the uploaded blocks")
    return seconds


async def _time(work: Awaitable[None]) -> float:
    start = time.perf_counter()
    await work
    return time.perf_counter() - start


async def _put_raw(bucket: Bucket, names: Sequence[str], memory: Bytes) -> None:
    objects = zip(names, np.split(memory, len(names)), strict=True)

    async def put_remaining() -> None:
        for name, content in objects:
            await bucket.write(name, [content.data])

    await asyncio.gather(*(put_remaining() for _ in range(_NUM_RAW_PUTS)))


async def _upload(tier: ObjectTier, bucket: Bucket, num_blocks: int) -> None:
    async with asyncio.TaskGroup() as group:
        uploader = group.create_task(tier.run())
        while bucket.works(*BucketOperation) and ((use := tier.use()) is None or use.written < num_blocks):  # noqa: ASYNC110 - a counter
            await asyncio.sleep(0.005)
        uploader.cancel()
    if not bucket.works(*BucketOperation):
        raise PeerUnavailableError("the object store failed during the upload")


async def _restore(tier: ObjectTier, keys: Sequence[BlockKey]) -> None:
    num_stored = 0
    while num_stored < len(keys):  # One restore has a time limit.
        previous = num_stored
        num_stored = await tier.bring(keys, num_stored)
        if num_stored == previous:
            raise PeerUnavailableError("the object store returned no blocks within the restore timeout")
