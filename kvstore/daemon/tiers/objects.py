"""The shared object-store tier: uploads cached blocks, and restores them when that is faster than recomputing.

Every block is uploaded unless it is evicted first or the bucket already has it. Objects are deleted only if they are corrupt or
on request; expiry is left to the bucket's lifecycle rules. Those go by age, so the objects of a prefix that is used again are
uploaded again if they are missing or old.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import Protocol, TypeVar

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.protocol.extra_keys import may_have_extras
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.erasing.objects import BucketFloors
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.threads import OwnThreads
from kvferry.kvstore.daemon.tiers.costs import Cost, CostModel
from kvferry.kvstore.daemon.tiers.pending_runs import PendingRuns
from kvferry.kvstore.daemon.tiers.slots import BATCH_BYTES, SlotBuffer, fill
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.rechecks import Rechecks
from kvferry.kvstore.objects.runs import (
    REFRESH_SECONDS,
    RUN_BLOCKS,
    TRAILER_BYTES,
    UNKNOWN_ORIGIN,
    Origin,
    Run,
    build_trailer,
    folder_of,
    is_intact,
    locate_extras,
    name_of,
    read_origin,
)
from kvferry.kvstore.objects.sweep import fetch_origin, run_each
from kvferry.kvstore.objects.window import MIN_UPLOADS, UploadWindow
from kvferry.kvstore.order.stamps import SECOND
from kvferry.kvstore.value_heads import VALUES_MODEL, is_head
from kvferry.node import TierUse
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, OwnerId

__all__ = ["ObjectTier"]

log = logging.getLogger(__name__)

R = TypeVar("R")

_POLL_SECONDS = 0.1
# Assumed fixed latency of a restore: two S3 round trips.
_LATENCY_SECONDS = 0.05
# The timeout of a restore from the bucket: half of the budget of all sources. Blocks that arrive before it are kept.
_READ_SECONDS = 2.0
# One S3 connection delivers about 90 MB/s, so reads run in parallel within a memory limit.
_MAX_READ_AT_ONCE = 16
_MAX_READ_BYTES = 128 << 20
# Concurrent restores share these limits, but each may always read one object.
_MAX_TOTAL_READS = 256
_MAX_TOTAL_READ_BYTES = 256 << 20
_MAX_INTERRUPTED = 1024
# Limit copying and checksumming so that the engine keeps the other cores.
_THREADS = 2


class _Owner(Protocol):
    """What the tier needs of its cache pool."""

    costs: CostModel

    @property
    def store_or_none(self) -> Store | None: ...
    def serves(self, store: Store, /) -> bool: ...


class _Pool:
    """The tier's state for one pool generation."""

    def __init__(self, store: Store, arena: Bytes, now: float) -> None:
        layout = store.layout
        self.store = store
        self.folder = folder_of(store.stored_layout, store.fingerprint)
        self.backlog = PendingRuns(store, partial(is_head, arena, layout))
        self.has_only_values = store.fingerprint.model.startswith(VALUES_MODEL)
        self.rechecks = Rechecks(now)
        store.ask(lambda pool, _: pool.spare_for_copies())
        # This buffer only describes how blocks are arranged in downloaded objects.
        self.slots = SlotBuffer(layout, layout.block_bytes, 1, store.stored_layout)
        self.spare_buffers: list[SlotBuffer] = []
        self.window = UploadWindow(layout.block_bytes * RUN_BLOCKS)
        self.written = self.restored = self.damaged = 0  # These counters are in blocks.
        self.read_at_once = min(_MAX_READ_AT_ONCE, max(2, _MAX_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.max_reads = min(_MAX_TOTAL_READS, max(2, _MAX_TOTAL_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.num_reads = 0


class ObjectTier:
    """The object tier of one pool, and a source for ``Restorer``. Event loop only.

    Args:
        floors: The erases to apply, if the pool belongs to a sidecar.
        is_dead: Returns whether a block in memory has been erased.
    """

    def __init__(
        self,
        node: _Owner,
        arena: Bytes,
        bucket: Bucket,
        clock: Clock,
        floors: BucketFloors | None = None,
        is_dead: Callable[[BlockKey], bool] = lambda _: False,
    ) -> None:
        self._floors = floors
        self._is_dead = is_dead
        self._node = node
        self._arena = arena
        self._bucket = bucket
        self._clock = clock
        self._threads = OwnThreads()
        self._thread_slots = asyncio.Semaphore(_THREADS)
        self._pool: _Pool | None = None
        self._interrupted: dict[BlockKey, None] = {}  # The first missing block of each restore that ran out of time.
        self._timed_out_at = -math.inf
        self._numbers = count(1)
        self._cost = Cost()
        if floors is not None:
            floors.order.on_floor.append(self._drop_buffers)

    def use(self) -> TierUse | None:
        """Return the counters, or None before the first worker. A corrupt object counts with all its blocks."""
        pool = self._pool
        return TierUse(pool.written, pool.restored, pool.damaged) if pool is not None else None

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        """Restore the blocks that follow ``keys[:stored]``, and return the new length of the cached prefix."""
        if stored >= len(keys) or (pool := self._current()) is None:
            return stored
        is_repeated = keys[stored] in self._interrupted
        self._interrupted.pop(keys[stored], None)
        keys = keys[: len(keys) // RUN_BLOCKS * RUN_BLOCKS]
        if (min_blocks := self.find_min_blocks(len(keys), stored)) is None:
            return stored
        try:
            if not await self.has_run(pool.folder, keys[:min_blocks]):
                return stored
            return await self._restore(pool, keys, stored, namespace)
        except asyncio.CancelledError:
            num_cached = pool.store.count_prefix(keys)
            if num_cached > stored or not is_repeated:
                self._note_interruption(keys, num_cached)
            raise

    def can_restore_soon(self, key: BlockKey) -> bool:
        """Return whether a restore stopped at this block only for lack of time, so that another one would get further."""
        return key in self._interrupted

    def note_use(self, keys: Sequence[BlockKey]) -> None:
        """Check in the background that the bucket still has the cached part of a prefix."""
        if len(keys) >= RUN_BLOCKS and (pool := self._current()) is not None and not pool.has_only_values:
            pool.rechecks.add(pool.backlog.select_ends(keys))

    def find_min_blocks(self, num_keys: int, stored: int) -> int | None:
        """Return how many of a prefix's blocks the bucket must have for a restore to pay off, or None if none can."""
        computing = self._node.costs.computing()
        if not self._cost.pays(computing) or not self._bucket.works(BucketOperation.HAS, BucketOperation.READ):
            return None
        break_even = max(1, math.ceil(_LATENCY_SECONDS / (computing - self._cost.seconds)))
        min_blocks = -(-(stored + break_even) // RUN_BLOCKS) * RUN_BLOCKS
        return min_blocks if min_blocks <= num_keys else None

    def record_restore(self, store: Store, num_blocks: int, started: float) -> None:
        """Count a restore into ``store`` that has just ended, and update the estimate of the bucket's speed."""
        if (pool := self._current()) is not None and pool.store is store:
            pool.restored += num_blocks
        seconds = self._clock.now() - started
        if not num_blocks:
            # Restores that time out together count as one sample of the bucket's speed.
            if seconds < _READ_SECONDS or started < self._timed_out_at:
                return
            self._timed_out_at = self._clock.now()
        self._cost.took(max(1, num_blocks), max(0.0, seconds - _LATENCY_SECONDS))

    async def has_run(self, folder: str, keys: Sequence[BlockKey]) -> bool:
        """Return whether ``folder`` has the object whose last block is the last of ``keys``.

        Returns False if the bucket fails.
        """
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if await self._bucket.has(name_of(folder, keys)):
                return self._floors is None or await self._floors.catch_up(_READ_SECONDS)
        return False

    async def read_run(self, folder: str, keys: Sequence[BlockKey], block_bytes: int, started: float) -> Bytes | None:
        """Download and verify an object of another layout. Return None if it is missing, corrupt or late, and never delete it."""
        name = name_of(folder, keys)
        seconds = started + _READ_SECONDS - self._clock.now()
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            data = await self._bucket.read(name, seconds) if seconds > 0 and self._bucket.works(BucketOperation.READ) else None
            if data is None or await self._in_thread(lambda: is_intact(data, keys, block_bytes)):
                return data
            log.warning("skipping a corrupt object: %s", shown(name=name))
        return None

    async def count_stored(self, keys: Sequence[BlockKey]) -> int:
        """Estimate by binary search how many leading blocks the bucket has. A slow or failing bucket gives a lower bound."""
        low = 0
        high = len(keys) // RUN_BLOCKS
        pool = self._current()
        with contextlib.suppress(KvferryError, TimeoutError):
            async with asyncio.timeout(_READ_SECONDS):
                while pool is not None and low < high and self._bucket.works(BucketOperation.HAS):
                    middle = (low + high + 1) // 2
                    exists = await self._bucket.has(name_of(pool.folder, keys[: middle * RUN_BLOCKS]))
                    low, high = (middle, high) if exists else (low, middle - 1)
        return low * RUN_BLOCKS

    async def delete(self, keys: Sequence[BlockKey], first_block: int) -> int:
        """Delete a prefix's objects from the one with ``first_block`` on, and return their blocks. Raises KvferryError."""
        if (pool := self._current()) is None:
            return 0
        has_extras = may_have_extras(pool.store.fingerprint)
        first_end = first_block // RUN_BLOCKS * RUN_BLOCKS + RUN_BLOCKS - 1
        # SGLang's HiCache stores a prefix in batches, so its objects can end at any page.
        ends = keys[first_block:] if has_extras else keys[first_end::RUN_BLOCKS]
        existed: list[bool | None] = []

        async def delete_runs(end: BlockKey) -> None:
            existed.append(await self._bucket.remove_existing(name_of(pool.folder, [end])))
            for name in await self._bucket.list_names(locate_extras(pool.folder, end)) if has_extras else ():
                await self._bucket.remove(name)
                existed.append(True)

        # Delete from the end of the prefix, so that the rest can still be found if the deletion fails.
        await run_each(delete_runs, ends[::-1])
        if None in existed and True not in existed and not await self._bucket.may_read():
            why = "it accepted the deletion, but answers 403 to reads"
            raise PeerUnavailableError("cannot tell whether the object store had the prefix", why=why, hint="Grant s3:GetObject.")
        return existed.count(True) * RUN_BLOCKS

    async def run(self) -> None:
        """Upload cached blocks until cancelled."""
        while True:
            if (pool := self._current()) is not None:
                await self._upload_backlog(pool)
            await asyncio.sleep(_POLL_SECONDS)

    async def flush(self) -> None:
        """Wait until the pool's complete runs are uploaded, or until the bucket fails."""
        while (pool := self._current()) is not None and self._bucket.works(BucketOperation.INSPECT, BucketOperation.WRITE):
            if not await self._find_due(pool, 1):
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def close(self) -> None:
        """Wait for the threads that access the arena. Call this after :meth:`run` has ended."""
        self._bucket.close()
        await asyncio.to_thread(self._threads.shutdown)

    async def _restore(self, pool: _Pool, keys: Sequence[BlockKey], stored: int, namespace: Namespace) -> int:
        if not self._node.serves(pool.store):  # A new generation may own the arena by now.
            return stored
        owner = OwnerId(f"objects-{next(self._numbers)}/restoring")
        started = self._clock.now()
        deadline = started + _READ_SECONDS
        try:
            read = partial(self._read, pool, keys, deadline=deadline, tenant=hash_tenant(namespace))
            restored = await fill(pool.store, self._arena, owner, keys, stored, read, namespace=namespace)
        except KvferryError:  # A bucket error counts as a miss. The bucket client has logged it.
            return stored
        finally:
            pool.store.release(owner, wanted=True)
        self.record_restore(pool.store, len(restored), started)
        # The comparison with the deadline has a margin, because a timer may fire slightly early.
        if restored and self._clock.now() >= deadline - _LATENCY_SECONDS:
            self._note_interruption(keys, restored.stop)
        return restored.stop

    def _note_interruption(self, keys: Sequence[BlockKey], num_cached: int) -> None:
        if num_cached < len(keys):
            self._interrupted[keys[num_cached]] = None
        if len(self._interrupted) > _MAX_INTERRUPTED:
            del self._interrupted[next(iter(self._interrupted))]

    async def _find_due(self, pool: _Pool, max_runs: int, skip: Collection[BlockKey] = ()) -> list[Run]:
        """Return the runs to upload next: new ones, and then those that are to be checked again."""
        if pool.has_only_values:
            return []
        await pool.backlog.catch_up()
        while True:
            runs = pool.backlog.list_oldest(max_runs, skip)
            if not (ends := pool.rechecks.take(max_runs - len(runs), self._clock.now())):
                return runs
            pool.backlog.requeue(ends)

    def _current(self) -> _Pool | None:
        """Return the state for the current pool generation, or None if there is none."""
        store = self._node.store_or_none
        if store is not None and (self._pool is None or self._pool.store is not store):
            self._pool = _Pool(store, self._arena, self._clock.now())
        return self._pool if store is not None else None

    async def _upload_backlog(self, pool: _Pool) -> None:
        """Keep the upload window full until the backlog is empty, the bucket fails or the pool generation ends."""
        uploads: dict[BlockKey, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while self._node.store_or_none is pool.store and self._bucket.works(BucketOperation.INSPECT, BucketOperation.WRITE):
                # Throttle uploads during a restore, because a request is waiting for its downloads.
                max_uploads = MIN_UPLOADS if pool.num_reads else pool.window.size
                for run in await self._find_due(pool, max_uploads - len(uploads), skip=uploads):
                    uploads[run[-1].key] = group.create_task(self._upload(pool, run))
                if not uploads:
                    break
                await asyncio.wait(uploads.values(), timeout=_POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                uploads = {key: task for key, task in uploads.items() if not task.done()}
        del pool.spare_buffers[MIN_UPLOADS:]

    async def _upload(self, pool: _Pool, run: Run) -> None:
        """Upload a run unless it exists and is recent. After a failure, it stays in the backlog."""
        name = name_of(pool.folder, [run[-1].key])
        try:
            if await self._is_uploaded(pool, run, name) or await self._write(pool, run, name):
                pool.backlog.remove(run)
                return
        except KvferryError:  # The bucket client has logged the failed upload.
            pool.window.record_failure()
        await asyncio.sleep(_POLL_SECONDS)  # Pause before a failed upload is retried.

    async def _is_uploaded(self, pool: _Pool, run: Run, name: str) -> bool:
        """Return whether the bucket has a run that is neither erased nor about to expire."""
        found = await self._bucket.inspect(name)
        if found is None or time.time() - found.modified_at > REFRESH_SECONDS:
            return False
        if not (floor := self._find_floor(pool, self._describe_origin(pool, run).tenant)):
            return True
        origin = await fetch_origin(self._bucket, found)
        return origin is not None and origin.stamp >= floor

    async def _write(self, pool: _Pool, run: Run, name: str) -> bool:
        """Copy a run out of the arena and store it. Return False if it changed before the copy was complete, or is erased."""
        floors = self._floors
        if floors is not None and not floors.is_current:
            return False
        keys = [stored.key for stored in run]
        blocks = [block for block in pool.store.find(keys) if block is not None]
        if len(blocks) < len(run) or any(map(self._is_dead, keys)):
            return False
        origin = self._describe_origin(pool, run)
        with pool.backlog.watching(run) as is_unchanged:
            buffer, records = await self._in_thread(lambda: _gather(self._arena, run, blocks, pool, origin))
            await pool.backlog.catch_up()
        if self._node.store_or_none is not pool.store or not is_unchanged() or self._is_dead(keys[0]):
            return False
        started = self._clock.now()
        with floors.uploading(name, origin) if floors else contextlib.nullcontext():
            await self._bucket.write(name, (buffer.memory.data, records))
        pool.window.record_success(self._clock.now() - started)
        pool.spare_buffers.append(buffer)
        pool.rechecks.record_upload()
        pool.written += len(run)
        return True

    def _describe_origin(self, pool: _Pool, run: Run) -> Origin:
        blocks = [block for each in run if (block := pool.store.peek(each.key)) is not None]
        if self._floors is None or not blocks:
            return UNKNOWN_ORIGIN
        tenant = hash_tenant(max(block.namespace for block in blocks))  # max() skips the blocks that have no namespace yet.
        stamp = self._floors.order.clock.stamp()
        age = self._clock.now() - min(block.stored_at for block in blocks)
        # Rounding must not give live blocks a timestamp before the last erase, which would mark their object as erased.
        return Origin(tenant, max(stamp - int(age * SECOND), self._find_floor(pool, tenant)))

    def _find_floor(self, pool: _Pool, tenant: int) -> int:
        return 0 if self._floors is None else self._floors.order.floors.find_stamp(pool.store.weights, tenant)

    def _drop_buffers(self) -> None:
        """Free the buffers, which may still hold erased blocks."""
        if self._pool is not None:
            self._pool.spare_buffers.clear()

    async def _read(
        self, pool: _Pool, keys: Sequence[BlockKey], first: int, deadline: float, tenant: int
    ) -> AsyncGenerator[tuple[SlotBuffer, int]]:
        """Yield (buffer, number of blocks) for ``keys[first:]`` with read-ahead, until a run is missing, corrupt or late."""
        size = pool.store.layout.block_bytes
        skip = first % RUN_BLOCKS
        runs = deque(keys[at : at + RUN_BLOCKS] for at in range(first - skip, len(keys), RUN_BLOCKS))
        reading: deque[asyncio.Task[Bytes | None]] = deque()

        async def read_next() -> Bytes | None:
            """Start as many reads as the limits allow, and return the result of the first."""
            while runs and (not reading or (len(reading) < pool.read_at_once and pool.num_reads < pool.max_reads)):
                reading.append(asyncio.create_task(self._get(pool, runs.popleft(), deadline, tenant)))
                pool.num_reads += 1
            try:
                return await reading.popleft()
            finally:
                pool.num_reads -= 1

        batch = max(1, BATCH_BYTES // size)
        num_damaged = pool.damaged
        try:
            while (runs or reading) and (memory := await read_next()) is not None:
                for place in range(skip, RUN_BLOCKS, batch):
                    yield pool.slots.over(memory[place * size :]), min(batch, RUN_BLOCKS - place)
                    await asyncio.sleep(0)  # Let other tasks run.
                skip = 0
            # Uploads skip objects that exist, so delete the later corrupt ones too. One put can then replace them all.
            while (runs or reading) and pool.damaged > num_damaged and self._clock.now() < deadline:
                await read_next()
        finally:
            pool.num_reads -= len(reading)
            for task in reading:
                task.cancel()
            await asyncio.gather(*reading, return_exceptions=True)

    async def _get(self, pool: _Pool, keys: Sequence[BlockKey], deadline: float, tenant: int) -> Bytes | None:
        """Download and verify a run for a request of ``tenant``. Return None if it is missing, corrupt, erased or late."""
        name = name_of(pool.folder, keys)
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if (data := await self._bucket.read(name, deadline - self._clock.now())) is None:
                return None
            if await self._in_thread(lambda: is_intact(data, keys, pool.store.layout.block_bytes)):
                origin = read_origin(data[-TRAILER_BYTES:].tobytes())
                if origin.stamp >= self._find_floor(pool, origin.tenant or tenant):
                    return data
            else:
                log.warning("deleting a corrupt object: %s", shown(name=name))
                pool.damaged += len(keys)
            await self._bucket.remove(name)
        return None

    async def _in_thread(self, work: Callable[[], R]) -> R:
        async with self._thread_slots:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)


def _gather(arena: Bytes, run: Run, blocks: Sequence[BlockId], pool: _Pool, origin: Origin) -> tuple[SlotBuffer, bytes]:
    """Copy blocks from the arena into a buffer, and return it with their checksum records."""
    try:
        # Take a buffer only on the thread, so that uploads that wait for a thread use no memory.
        buffer = pool.spare_buffers.pop()
    except IndexError:
        buffer = SlotBuffer(pool.store.layout, pool.store.layout.block_bytes, RUN_BLOCKS, pool.store.stored_layout)
    buffer.fill(arena, blocks)
    return buffer, build_trailer(run, buffer.memory, origin)
