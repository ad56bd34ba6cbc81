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
from typing import NamedTuple, Protocol, TypeVar

from kvferry.clock import Clock
from kvferry.common.logs import shown
from kvferry.common.protocol.extra_keys import is_extra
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
    count_blocks,
    folder_of,
    is_intact,
    name_of,
    name_short_run,
    name_tail_run,
    read_keys,
    read_origin,
    split_tail,
)
from kvferry.kvstore.objects.search import BucketSearch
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
# The timeout of a restore from the bucket. It is half the time that a request waits for the disk, peers and the bucket together.
# Blocks that arrive before it are kept.
_READ_SECONDS = 2.0
# One S3 connection delivers about 90 MB/s, so reads run in parallel within a memory limit.
_MAX_READ_AT_ONCE = 16
_MAX_READ_BYTES = 128 << 20
# These limits on the number and bytes of downloads in flight apply to all of a pool's restores together. Even when they are
# reached, each restore may keep one download in flight, so that none is starved.
_MAX_TOTAL_READS = 256
_MAX_TOTAL_READ_BYTES = 256 << 20
_MAX_INTERRUPTED = 1024
# The most threads that copy and checksum objects at once. It is low to leave the CPU cores to the inference engine.
_THREADS = 2


class _Owner(Protocol):
    """What the tier needs of its cache pool."""

    costs: CostModel

    @property
    def store_or_none(self) -> Store | None: ...
    def serves(self, store: Store, /) -> bool: ...


class _Download(NamedTuple):
    """A downloaded object whose checksums are verified. ``memory`` starts with the contents of the blocks ``keys``."""

    keys: Sequence[BlockKey]
    memory: Bytes


class _Pool:
    """The object tier's state for one model and layout of the pool."""

    def __init__(self, store: Store, arena: Bytes, bucket: Bucket, now: float) -> None:
        layout = store.layout
        self.store = store
        self.folder = folder_of(store.stored_layout, store.fingerprint)
        self.search = BucketSearch(bucket, self.folder, store.fingerprint, layout.block_bytes)
        self.backlog = PendingRuns(store, partial(is_head, arena, layout))
        self.has_only_values = store.fingerprint.model.startswith(VALUES_MODEL)
        self.rechecks = Rechecks(now)
        store.ask(lambda pool, _: pool.spare_for_copies())
        # This buffer holds no data. It is the template whose block layout is applied to the bytes of each downloaded object.
        self.slots = SlotBuffer(layout, layout.block_bytes, 1, store.stored_layout)
        self.spare_buffers: list[SlotBuffer] = []
        self.window = UploadWindow(layout.block_bytes * RUN_BLOCKS)
        self.written = self.restored = self.damaged = 0  # The numbers of blocks that were uploaded, restored and found corrupt.
        self.read_at_once = min(_MAX_READ_AT_ONCE, max(2, _MAX_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.max_reads = min(_MAX_TOTAL_READS, max(2, _MAX_TOTAL_READ_BYTES // (layout.block_bytes * RUN_BLOCKS)))
        self.num_reads = 0


class ObjectTier:
    """Uploads one pool's cached blocks to the object store, and restores them on a cache miss. Event loop only.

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
        # The block keys at which restores from the bucket ran out of time. The bucket may well have those blocks, so a client
        # that is willing to wait gets another restore from there instead of a miss.
        self._interrupted: dict[BlockKey, None] = {}
        self._timed_out_at = -math.inf
        self._numbers = count(1)
        self._cost = Cost()
        if floors is not None:
            floors.order.on_floor.append(self._drop_buffers)

    def use(self) -> TierUse | None:
        """Return the numbers of uploaded, restored and corrupt blocks, or None before the first worker has attached.

        All blocks of a corrupt object count as corrupt.
        """
        pool = self._pool
        return TierUse(pool.written, pool.restored, pool.damaged) if pool is not None else None

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        """Restore the blocks that follow ``keys[:stored]``, and return the new length of the cached prefix."""
        if stored >= len(keys) or (pool := self._current()) is None:
            return stored
        is_repeated = keys[stored] in self._interrupted
        self._interrupted.pop(keys[stored], None)
        if not pool.search.has_short_runs:
            keys = keys[: len(keys) // RUN_BLOCKS * RUN_BLOCKS]
        try:
            if not (names := await self._plan_restore(pool, keys, stored)):
                return stored
            return await self._restore(pool, keys, stored, namespace, names)
        except asyncio.CancelledError:
            num_cached = pool.store.count_prefix(keys)
            if num_cached > stored or not is_repeated:
                self._note_interruption(keys, num_cached)
            raise

    def can_restore_soon(self, key: BlockKey) -> bool:
        """Return whether a restore stopped at this block only for lack of time, so that another one would get further."""
        return key in self._interrupted

    def note_use(self, keys: Sequence[BlockKey]) -> None:
        """Note that a prefix was used, and schedule a check that the bucket still has the objects of its blocks in memory.

        Objects that are missing or about to expire are then uploaded again.
        """
        pool = self._current()
        if pool is not None and not pool.has_only_values and len(keys) >= (1 if pool.search.has_batches else RUN_BLOCKS):
            pool.rechecks.add(pool.backlog.select_ends(keys))

    def note_tail(self, boundary: BlockKey, keys: Sequence[BlockKey]) -> None:
        """Queue a complete tail that has just been stored or read for upload, unless the bucket has it.

        A tail is the sliding-window KV or recurrent state that a hybrid model needs to resume at the end of a prefix.
        ``boundary`` is that prefix's last key.
        """
        if keys and (pool := self._current()) is not None:
            pool.backlog.add_tail(boundary, keys)

    def find_min_blocks(self, num_keys: int, stored: int) -> int | None:
        """Return how many leading blocks of a prefix the bucket must have for a restore to be faster than recomputing.

        Return None if even the whole prefix would not be enough, or the bucket is failing.
        """
        if (break_even := self._find_break_even()) is None:
            return None
        min_blocks = -(-(stored + break_even) // RUN_BLOCKS) * RUN_BLOCKS
        return min_blocks if min_blocks <= num_keys else None

    def record_restore(self, store: Store, num_blocks: int, started: float) -> None:
        """Count a restore into ``store`` that has just ended, and update the estimate of the bucket's speed."""
        if (pool := self._current()) is not None and pool.store is store:
            pool.restored += num_blocks
        seconds = self._clock.now() - started
        if not num_blocks:
            # A restore that got no block says something about the bucket's speed only if it timed out. Count overlapping timeouts
            # once, so that a single stall does not dominate the estimate.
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
                return await self._learn_erases()
        return False

    async def read_run(self, folder: str, keys: Sequence[BlockKey], block_bytes: int, started: float) -> Bytes | None:
        """Download and verify an object in ``folder``, which has another KV layout than this pool, such as a single rank's.

        Return None if the object is missing or corrupt, or the read times out. A corrupt object is not deleted.
        """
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
        if (pool := self._current()) is None:
            return 0
        num_stored = 0
        with contextlib.suppress(KvferryError, TimeoutError):
            async with asyncio.timeout(_READ_SECONDS):
                while self._bucket.works(BucketOperation.HAS):
                    max_runs = (len(keys) - num_stored) // RUN_BLOCKS
                    while max_runs:
                        num_runs = (max_runs + 1) // 2
                        end = num_stored + num_runs * RUN_BLOCKS
                        if await self._bucket.has(name_of(pool.folder, [keys[end - 1]])):
                            num_stored = end
                            max_runs -= num_runs
                        else:
                            max_runs = num_runs - 1
                    if not pool.search.has_short_runs or not (found := await pool.search.find_run(keys, num_stored)):
                        break
                    num_stored = found.end
        return num_stored

    async def delete(self, keys: Sequence[BlockKey], first_block: int) -> int:
        """Delete the objects that hold a prefix's blocks from index ``first_block`` on, and return their number of blocks.

        Raises KvferryError if the bucket fails.
        """
        if (pool := self._current()) is None:
            return 0
        search = pool.search
        existed: list[bool | None] = []
        other_blocks: list[int] = []

        async def delete_runs(index: int) -> None:
            if search.has_batches or (index + 1) % RUN_BLOCKS == 0:
                existed.append(await self._bucket.remove_existing(name_of(pool.folder, [keys[index]])))
            for found in reversed(await search.list_dependents(keys[index])):
                await self._bucket.remove(found.name)
                other_blocks.append(count_blocks(found.nbytes, pool.store.layout.block_bytes))

        ends = [index for index in range(first_block, len(keys)) if search.has_short_runs or (index + 1) % RUN_BLOCKS == 0]
        # Delete from the end of the prefix, so that the rest can still be found if the deletion fails.
        await run_each(delete_runs, ends[::-1])
        num_blocks = existed.count(True) * RUN_BLOCKS + sum(other_blocks)
        if None in existed and not num_blocks and not await self._bucket.may_read():
            why = "it accepted the deletion, but answers 403 to reads"
            raise PeerUnavailableError("cannot tell whether the object store had the prefix", why=why, hint="Grant s3:GetObject.")
        return num_blocks

    async def run(self) -> None:
        """Upload cached blocks until cancelled."""
        while True:
            if (pool := self._current()) is not None:
                await self._upload_backlog(pool)
            await asyncio.sleep(_POLL_SECONDS)

    async def flush(self) -> None:
        """Wait until all blocks that are queued for upload are in the bucket, or until the bucket fails."""
        while (pool := self._current()) is not None and self._bucket.works(BucketOperation.INSPECT, BucketOperation.WRITE):
            if not await self._find_due(pool, 1):
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def close(self) -> None:
        """Wait for the threads that access the pool's memory. Call this after :meth:`run` has ended."""
        self._bucket.close()
        await asyncio.to_thread(self._threads.shutdown)

    def _find_break_even(self) -> int | None:
        """Return the fewest blocks that are faster to restore than to compute, or None if the bucket is too slow or failing."""
        computing = self._node.costs.computing()
        if not self._cost.pays(computing) or not self._bucket.works(BucketOperation.HAS, BucketOperation.READ):
            return None
        return max(1, math.ceil(_LATENCY_SECONDS / (computing - self._cost.seconds)))

    async def _learn_erases(self) -> bool:
        """Read the bucket's list of erases unless the local copy is recent, and return whether that copy is now current."""
        return self._floors is None or await self._floors.catch_up(_READ_SECONDS)

    async def _plan_restore(self, pool: _Pool, keys: Sequence[BlockKey], stored: int) -> list[str]:
        """Return the objects to read for the blocks after ``keys[:stored]``, or none if recomputing would be faster."""
        if not pool.search.has_short_runs:
            min_blocks = self.find_min_blocks(len(keys), stored)
            if min_blocks is None or not await self.has_run(pool.folder, keys[:min_blocks]):
                return []
            return _name_full_runs(pool, keys, stored - stored % RUN_BLOCKS)
        # Restore only if that is faster than recomputing. A hybrid model's sliding window or recurrent state is always worth
        # restoring, because without it the engine must recompute the whole prefix.
        if not (is_extra(keys[0]) or pool.backlog.is_tail(keys[0])):
            break_even = self._find_break_even()
            if break_even is None or len(keys) - stored < break_even:
                return []
        names = await self._search(pool, keys, stored)
        return names if names and await self._learn_erases() else []

    async def _search(self, pool: _Pool, keys: Sequence[BlockKey], stored: int) -> list[str]:
        """Search the bucket, and return the names of the objects that are likely to have the blocks after ``keys[:stored]``.

        This is for pools whose objects may hold fewer than RUN_BLOCKS blocks, so that the keys alone do not tell where each ends.
        """
        if not self._bucket.works(BucketOperation.HAS, BucketOperation.READ):
            return []
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if pool.backlog.is_tail(keys[0]):
                boundary = pool.store.ask(lambda blocks, _: blocks.tree.anchors.get(keys[0]))
                names = await pool.search.find_tail(boundary, len(keys)) if boundary else []
                # Earlier releases uploaded a hybrid model's sliding window or recurrent state like an ordinary prefix, in objects
                # of exactly RUN_BLOCKS blocks. If nothing was found and ``keys`` would fill such objects exactly, go on to the
                # ordinary search.
                if names or len(keys) % RUN_BLOCKS:
                    return names
            if found := await pool.search.find_run(keys, stored):
                return [found.name, *_name_full_runs(pool, keys, found.end)]
        return []

    async def _restore(self, pool: _Pool, keys: Sequence[BlockKey], stored: int, namespace: Namespace, names: list[str]) -> int:
        """Restore blocks from the bucket's objects ``names``, and return the new length of the cached prefix.

        If objects can have fewer than RUN_BLOCKS blocks, their names cannot all be derived in advance. The bucket is then
        searched after each read for objects that continue the prefix.
        """
        store = pool.store
        started = self._clock.now()
        deadline = started + _READ_SECONDS
        num_restored = 0
        # Stop if the worker has detached, or the pool's memory has been given to another model or layout.
        while names and self._node.serves(store):
            owner = OwnerId(f"objects-{next(self._numbers)}/restoring")
            read = partial(self._read, pool, keys, names, deadline=deadline, tenant=hash_tenant(namespace))
            names = []
            try:
                restored = await fill(store, self._arena, owner, keys, stored, read, namespace=namespace)
                num_restored += len(restored)
                has_advanced = restored.stop > stored
                stored = restored.stop
                if has_advanced and pool.search.has_short_runs and not pool.backlog.is_tail(keys[0]):
                    # Count again, because memory may already have the blocks that follow the restored ones.
                    stored = store.count_prefix(keys)
                    if self._clock.now() < deadline:
                        names = await self._search(pool, keys, stored)
            except KvferryError:  # A bucket error counts as a miss. The bucket client has logged it.
                return stored
            finally:
                store.release(owner, wanted=True)
        self.record_restore(store, num_restored, started)
        # The comparison with the deadline has a margin, because a timer may fire slightly early.
        if num_restored and self._clock.now() >= deadline - _LATENCY_SECONDS:
            self._note_interruption(keys, stored)
        return stored

    def _note_interruption(self, keys: Sequence[BlockKey], num_cached: int) -> None:
        if num_cached < len(keys):
            self._interrupted[keys[num_cached]] = None
        if len(self._interrupted) > _MAX_INTERRUPTED:
            del self._interrupted[next(iter(self._interrupted))]

    async def _find_due(self, pool: _Pool, max_runs: int, skip: Collection[BlockKey] = ()) -> list[Run]:
        """Return the objects to upload next: new ones, and then those whose existence is due to be checked."""
        if pool.has_only_values:
            return []
        await pool.backlog.catch_up()
        while True:
            runs = pool.backlog.list_oldest(max_runs, skip)
            if not (ends := pool.rechecks.take(max_runs - len(runs), self._clock.now())):
                return runs
            pool.backlog.requeue(ends)

    def _current(self) -> _Pool | None:
        """Return the object tier's state for the pool's current model and layout, or None if no worker has set them."""
        store = self._node.store_or_none
        if store is not None and (self._pool is None or self._pool.store is not store):
            self._pool = _Pool(store, self._arena, self._bucket, self._clock.now())
        return self._pool if store is not None else None

    async def _upload_backlog(self, pool: _Pool) -> None:
        """Upload queued blocks concurrently until none is left, the bucket fails, or the pool changes its model or layout."""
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
        """Upload one queued sequence of blocks, unless the bucket has a recent copy. After a failure, it stays queued."""
        objects = _name_objects(pool, run)
        try:
            if await self._are_uploaded(pool, objects) or await self._write_all(pool, objects):
                pool.backlog.remove(run)
                return
        except KvferryError:  # The bucket client has logged the failed upload.
            pool.window.record_failure()
        await asyncio.sleep(_POLL_SECONDS)  # Pause before a failed upload is retried.

    async def _are_uploaded(self, pool: _Pool, objects: dict[str, Run]) -> bool:
        for name, run in objects.items():
            if not await self._is_uploaded(pool, run, name):
                return False
        return True

    async def _write_all(self, pool: _Pool, objects: dict[str, Run]) -> bool:
        """Upload all of ``objects``, and return whether that worked.

        Objects that already exist are overwritten. Another sidecar may have divided the same sliding window or recurrent state
        into objects differently, so a mix of its objects and these might not cover all blocks.
        """
        for name, run in objects.items():
            if not await self._write(pool, run, name):
                return False
        return True

    async def _is_uploaded(self, pool: _Pool, run: Run, name: str) -> bool:
        """Return whether the bucket has a copy of this object that is neither erased nor about to expire."""
        found = await self._bucket.inspect(name)
        if found is None or time.time() - found.modified_at > REFRESH_SECONDS:
            return False
        # Check the size too. An object's name depends only on its last block, so another sidecar may have uploaded a shorter
        # object under the same name, without the first blocks of ``run``.
        if count_blocks(found.nbytes, pool.store.layout.block_bytes) < len(run):
            return False
        if not (floor := self._find_floor(pool, self._describe_origin(pool, run).tenant)):
            return True
        origin = await fetch_origin(self._bucket, found)
        return origin is not None and origin.stamp >= floor

    async def _write(self, pool: _Pool, run: Run, name: str) -> bool:
        """Copy the blocks of ``run`` out of the pool's memory, and upload them as one object.

        Return False if one was evicted before the copy was complete, or may have been erased.
        """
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
            await self._bucket.write(name, (buffer.memory[: len(run) * pool.store.layout.block_bytes].data, records))
        pool.window.record_success(self._clock.now() - started)
        pool.spare_buffers.append(buffer)
        pool.rechecks.record_upload()
        pool.written += len(run)
        return True

    def _describe_origin(self, pool: _Pool, run: Run) -> Origin:
        blocks = [block for each in run if (block := pool.store.peek(each.key)) is not None]
        if self._floors is None or not blocks:
            return UNKNOWN_ORIGIN
        # Each block has either the prefix's namespace or, if it has not been given one yet, "". max() picks the non-empty one.
        tenant = hash_tenant(max(block.namespace for block in blocks))
        stamp = self._floors.order.clock.stamp()
        age = self._clock.now() - min(block.stored_at for block in blocks)
        # An erase deletes the objects whose timestamp is before its own. Give this object the time at which its oldest block was
        # stored, but no less than that of the latest erase of its tenant or model. These blocks are known not to be erased, and a
        # rounding error in their age could otherwise date them before that erase.
        return Origin(tenant, max(stamp - int(age * SECOND), self._find_floor(pool, tenant)))

    def _find_floor(self, pool: _Pool, tenant: int) -> int:
        return 0 if self._floors is None else self._floors.order.floors.find_stamp(pool.store.weights, tenant)

    def _drop_buffers(self) -> None:
        """Free the spare upload buffers after an erase, because they may still hold erased blocks."""
        if self._pool is not None:
            self._pool.spare_buffers.clear()

    async def _read(
        self, pool: _Pool, keys: Sequence[BlockKey], names: Sequence[str], first: int, deadline: float, tenant: int
    ) -> AsyncGenerator[tuple[SlotBuffer, int]]:
        """Yield (buffer, number of blocks) for ``keys[first:]``, until an object in ``names`` is missing, corrupt or late."""
        size = pool.store.layout.block_bytes
        runs = deque(names)
        reading: deque[asyncio.Task[_Download | None]] = deque()

        async def read_next() -> _Download | None:
            """Start as many downloads as the limits allow, then wait for the oldest one and return its result."""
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
            while first < len(keys) and (runs or reading) and (download := await read_next()) is not None:
                for places in _match_blocks(download.keys, keys[first : first + RUN_BLOCKS], batch):
                    yield pool.slots.over(download.memory[places.start * size :]), len(places)
                    first += len(places)
                    await asyncio.sleep(0)  # Let other tasks run.
            # If an object was corrupt, still download the prefix's remaining objects, because each download verifies its object
            # and deletes it if it is corrupt. The engine will recompute these blocks, but the uploader skips objects that exist,
            # so it would not replace a corrupt one that was left in the bucket.
            while (runs or reading) and pool.damaged > num_damaged and self._clock.now() < deadline:
                await read_next()
        finally:
            pool.num_reads -= len(reading)
            for task in reading:
                task.cancel()
            await asyncio.gather(*reading, return_exceptions=True)

    async def _get(self, pool: _Pool, name: str, deadline: float, tenant: int) -> _Download | None:
        """Download and verify one object of blocks for ``tenant``. Return None if it is missing, corrupt, erased or too slow."""
        block_bytes = pool.store.layout.block_bytes
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if (data := await self._bucket.read(name, deadline - self._clock.now())) is None:
                return None
            trailer = data[-TRAILER_BYTES:].tobytes()
            keys = read_keys(trailer)
            if await self._in_thread(lambda: is_intact(data, keys, block_bytes)) and _fits_name(pool, keys, name):
                origin = read_origin(trailer)
                if origin.stamp >= self._find_floor(pool, origin.tenant or tenant):
                    return _Download(keys, data)
            else:
                log.warning("deleting a corrupt object: %s", shown(name=name))
                # Count the object's blocks as corrupt. If truncation has cut off its list of keys, assume a full object of
                # RUN_BLOCKS blocks.
                pool.damaged += len(keys) or RUN_BLOCKS
            await self._bucket.remove(name)
        return None

    async def _in_thread(self, work: Callable[[], R]) -> R:
        async with self._thread_slots:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)


def _name_full_runs(pool: _Pool, keys: Sequence[BlockKey], first: int) -> list[str]:
    """Return the names of the objects that would hold ``keys[first:]`` in complete groups of RUN_BLOCKS blocks.

    The result is empty if no object of this pool can start at index ``first``.
    """
    if first % RUN_BLOCKS and not pool.search.has_batches:
        return []
    return [name_of(pool.folder, [last]) for last in keys[first + RUN_BLOCKS - 1 :: RUN_BLOCKS]]


def _name_run(pool: _Pool, keys: Sequence[BlockKey]) -> str:
    return name_of(pool.folder, keys) if len(keys) == RUN_BLOCKS else name_short_run(pool.folder, keys[-1])


def _name_objects(pool: _Pool, run: Run) -> dict[str, Run]:
    """Return the name and blocks of each object to upload for a queued sequence of blocks.

    Only a hybrid model's sliding window or recurrent state can take more than one object.
    """
    if pool.backlog.is_tail(run[-1].key) and (boundary := run[0].parent):
        return {name_tail_run(pool.folder, boundary, index): part for index, part in enumerate(split_tail(run))}
    return {_name_run(pool, [block.key for block in run]): run}


def _fits_name(pool: _Pool, keys: Sequence[BlockKey], name: str) -> bool:
    """Return whether the block keys found in a downloaded object match the object's name.

    Objects of a sliding window or recurrent state always pass, because they are named after the prefix that they follow.
    """
    return pool.backlog.is_tail(keys[-1]) or name == _name_run(pool, keys)


def _match_blocks(found: Sequence[BlockKey], wanted: Sequence[BlockKey], max_blocks: int) -> list[range]:
    """Return where the leading keys of ``wanted`` are in ``found``, as ranges of at most ``max_blocks`` indices."""
    ranges: list[range] = []
    for key in wanted:
        if key not in found:
            break
        place = found.index(key)
        if ranges and ranges[-1].stop == place and len(ranges[-1]) < max_blocks:
            ranges[-1] = range(ranges[-1].start, place + 1)
        else:
            ranges.append(range(place, place + 1))
    return ranges


def _gather(arena: Bytes, run: Run, blocks: Sequence[BlockId], pool: _Pool, origin: Origin) -> tuple[SlotBuffer, bytes]:
    """Copy blocks from the pool's memory into a buffer, and return it with their checksum records."""
    try:
        # Take a buffer only on the thread, so that uploads that wait for a thread use no memory.
        buffer = pool.spare_buffers.pop()
    except IndexError:
        buffer = SlotBuffer(pool.store.layout, pool.store.layout.block_bytes, RUN_BLOCKS, pool.store.stored_layout)
    buffer.fill(arena, blocks)
    return buffer, build_trailer(run, buffer.memory[: len(run) * pool.store.layout.block_bytes], origin)
