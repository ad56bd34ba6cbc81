"""The state, threads and object names that the object tier's uploads and downloads share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from kvferry.clock import Clock
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.objects import BucketFloors
from kvferry.kvstore.daemon.threads import OwnThreads
from kvferry.kvstore.daemon.tiers.pending_runs import PendingRuns
from kvferry.kvstore.objects.bucket import Bucket
from kvferry.kvstore.objects.rechecks import Rechecks
from kvferry.kvstore.objects.runs import (
    RUN_BLOCKS,
    folder_of,
    name_of,
    name_short_run,
)
from kvferry.kvstore.objects.search import BucketSearch
from kvferry.kvstore.objects.window import UploadWindow
from kvferry.kvstore.value_heads import is_head
from kvferry.transfer.regions import Bytes

R = TypeVar("R")

# One S3 connection delivers about 90 MB/s, so reads run in parallel within a memory limit.
_MAX_READ_AT_ONCE = 16
_MAX_READ_BYTES = 128 << 20
# These limits on the number and bytes of downloads in flight apply to all of a pool's restores together. Even when they are
# reached, each restore may keep one download in flight, so that none is starved.
_MAX_TOTAL_READS = 256
_MAX_TOTAL_READ_BYTES = 256 << 20
# The most threads that copy and checksum objects at once. It is low to leave the CPU cores to the inference engine.
_THREADS = 2


class CurrentStore(Protocol):
    """The part of ``PoolState`` that the object tier uses."""

    @property
    def store_or_none(self) -> Store | None: ...
    def serves(self, store: Store, /) -> bool: ...


class ObjectPool:
    """The state for uploading a pool's blocks to object storage and restoring them. It covers one model and KV layout."""

    def __init__(
        self, store: Store, arena: Bytes, bucket: Bucket, clock: Clock, threads: CopyThreads, floors: BucketFloors | None
    ) -> None:
        layout = store.layout
        self.store = store
        self.arena = arena
        self.bucket = bucket
        self.clock = clock
        self.threads = threads
        self.floors = floors
        self.folder = folder_of(store.stored_layout, store.fingerprint)
        self.search = BucketSearch(bucket, self.folder, store.fingerprint, layout.block_bytes)
        self.backlog = PendingRuns(store, partial(is_head, arena, layout))
        self.rechecks = Rechecks(clock.now())
        store.ask(lambda pool, _: pool.spare_for_copies())
        # Holds the precomputed offsets for copying blocks from a downloaded object into the pool. All downloads reuse these
        # offsets, each with its own memory.
        self.slots = SlotBuffer(layout, layout.block_bytes, 1, store.stored_layout)
        self.spare_buffers: list[SlotBuffer] = []
        self.window = UploadWindow(layout.block_bytes * RUN_BLOCKS)
        self.written = self.restored = self.damaged = 0  # The numbers of blocks that were uploaded, restored and found corrupt.
        self.read_at_once = min(_MAX_READ_AT_ONCE, max(2, _MAX_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.max_reads = min(_MAX_TOTAL_READS, max(2, _MAX_TOTAL_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.num_reads = 0

    def find_floor(self, tenant: int) -> int:
        """Return the timestamp of the latest request to erase this tenant's or this model's data, or 0 if there was none.

        Objects in the bucket that have an older timestamp count as deleted.
        """
        return 0 if self.floors is None else self.floors.order.floors.find_stamp(self.store.weights, tenant)


class CopyThreads:
    """Copies and checksums objects on a few threads, so that the event loop is not blocked."""

    def __init__(self) -> None:
        self._threads = OwnThreads()
        self._slots = asyncio.Semaphore(_THREADS)

    async def run(self, work: Callable[[], R]) -> R:
        async with self._slots:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def close(self) -> None:
        await asyncio.to_thread(self._threads.shutdown)


def name_full_runs(pool: ObjectPool, keys: Sequence[BlockKey], first: int) -> list[str]:
    """Return the names under which the object store would hold the blocks ``keys[first:]``, if all objects are full.

    A full object holds RUN_BLOCKS consecutive blocks, so a shorter remainder is left out. The result is empty if no object can
    start at index ``first``. With SGLang an object can start at any block, and otherwise only at a multiple of RUN_BLOCKS.
    """
    if first % RUN_BLOCKS and not pool.search.has_batches:
        return []
    return [name_of(pool.folder, [last]) for last in keys[first + RUN_BLOCKS - 1 :: RUN_BLOCKS]]


def name_run(pool: ObjectPool, keys: Sequence[BlockKey]) -> str:
    return name_of(pool.folder, keys) if len(keys) == RUN_BLOCKS else name_short_run(pool.folder, keys[-1])
