"""The shared object-store tier: uploads cached blocks, and restores them when that is faster than recomputing.

Every block is uploaded unless it is evicted first or the bucket already has it. Objects are deleted only if they are corrupt or
on request; expiry is left to the bucket's lifecycle rules. Those go by age, so the objects of a prefix that is used again are
uploaded again if they are missing or old.

This module decides what to restore. ``object_uploads.py`` and ``object_downloads.py`` move the bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from itertools import count

from kvferry.clock import Clock
from kvferry.common.bounded import BoundedDict
from kvferry.common.protocol.extra_keys import is_extra
from kvferry.common.supervisor import restarting
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.slots import fill
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.objects import BucketFloors
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.tiers.costs import Cost, CostModel
from kvferry.kvstore.daemon.tiers.object_downloads import read_objects
from kvferry.kvstore.daemon.tiers.object_pool import CopyThreads, CurrentStore, ObjectPool, name_full_runs
from kvferry.kvstore.daemon.tiers.object_uploads import Uploader
from kvferry.kvstore.disk.records import NO_TENANT
from kvferry.kvstore.objects.bucket import Bucket, BucketOperation
from kvferry.kvstore.objects.runs import (
    RUN_BLOCKS,
    count_blocks,
    name_of,
)
from kvferry.kvstore.objects.sweep import run_each
from kvferry.node import TierUse
from kvferry.transfer.regions import Bytes
from kvferry.types import OwnerId

log = logging.getLogger(__name__)

# Assumed fixed latency of a restore: two S3 round trips.
_LATENCY_SECONDS = 0.05
# The timeout of a restore from the bucket. It is half the time that a request waits for the disk, peers and the bucket together.
# Blocks that arrive before it are kept.
_READ_SECONDS = 2.0
_MAX_INTERRUPTED = 1024


@dataclass(eq=False)
class ObjectTier:
    """Uploads one pool's cached blocks to the object store, and restores them on a cache miss. Event loop only.

    Args:
        floors: Applies the sidecar's erases, such as that of a tenant's data, to the bucket. None outside a sidecar.
        is_dead: Returns whether a block has been erased although it is still in memory.
        find_unnamed_tenant: Returns the ID of a block's tenant if memory does not record it.
    """

    arena: Bytes
    bucket: Bucket
    clock: Clock
    floors: BucketFloors | None = None
    is_dead: Callable[[BlockKey], bool] = lambda _: False
    find_unnamed_tenant: Callable[[BlockKey], int] = lambda _: NO_TENANT
    _: KW_ONLY
    state: CurrentStore
    costs: CostModel

    def __post_init__(self) -> None:
        self._threads = CopyThreads()
        self._uploader = Uploader(self.state, self.is_dead, self.find_unnamed_tenant)
        self._pool: ObjectPool | None = None
        # For each prefix whose download from the bucket timed out, the key of the block at which it stopped. The bucket may still
        # have that block, so a client that is willing to wait gets another attempt instead of a miss.
        self._interrupted = BoundedDict[BlockKey, None](_MAX_INTERRUPTED)
        self._timed_out_at = -math.inf
        self._numbers = count(1)
        self._cost = Cost()
        if self.floors is not None:
            self.floors.order.on_floor.append(self._drop_buffers)

    def use(self) -> TierUse | None:
        """Return the numbers of uploaded, restored and corrupt blocks, or None before the first worker has attached.

        All blocks of a corrupt object count as corrupt.
        """
        pool = self._pool
        return TierUse(pool.written, pool.restored, pool.damaged) if pool is not None else None

    def count_pending(self) -> int:
        """Return the number of objects that are queued for upload."""
        return self._pool.backlog.num_runs if self._pool is not None else 0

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
        """Return whether ``key`` was the next block to download when a restore timed out, so that a retry may get it."""
        return key in self._interrupted

    def note_use(self, keys: Sequence[BlockKey]) -> None:
        """Note that a prefix was used, and schedule a check that the bucket still has the objects of its blocks in memory.

        Objects that are missing or about to expire are then uploaded again.
        """
        pool = self._current()
        if pool is not None and not pool.store.has_only_values and len(keys) >= (1 if pool.search.has_batches else RUN_BLOCKS):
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
        seconds = self.clock.now() - started
        if not num_blocks:
            # A restore that returned no blocks updates the estimate of the bucket's speed only if it timed out, since a plain
            # miss says nothing about speed. Of several concurrent restores that time out, only the first counts, so that one
            # stall does not dominate the estimate.
            if seconds < _READ_SECONDS or started < self._timed_out_at:
                return
            self._timed_out_at = self.clock.now()
        self._cost.took(max(1, num_blocks), max(0.0, seconds - _LATENCY_SECONDS))

    async def has_run(self, folder: str, keys: Sequence[BlockKey]) -> bool:
        """Return whether the bucket has an object under the path ``folder`` that ends with the block ``keys[-1]``.

        A bucket error gives False.
        """
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if await self.bucket.has(name_of(folder, keys)):
                return await self._learn_erases()
        return False

    async def count_stored(self, keys: Sequence[BlockKey]) -> int:
        """Estimate by binary search how many leading blocks the bucket has. A slow or failing bucket gives a lower bound."""
        if (pool := self._current()) is None:
            return 0
        num_stored = 0
        with contextlib.suppress(KvferryError, TimeoutError):
            async with asyncio.timeout(_READ_SECONDS):
                while self.bucket.works(BucketOperation.HAS):
                    max_runs = (len(keys) - num_stored) // RUN_BLOCKS
                    while max_runs:
                        num_runs = (max_runs + 1) // 2
                        end = num_stored + num_runs * RUN_BLOCKS
                        if await self.bucket.has(name_of(pool.folder, [keys[end - 1]])):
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
                existed.append(await self.bucket.remove_existing(name_of(pool.folder, [keys[index]])))
            for found in reversed(await search.list_dependents(keys[index])):
                await self.bucket.remove(found.name)
                other_blocks.append(count_blocks(found.nbytes, pool.store.layout.block_bytes))

        ends = [index for index in range(first_block, len(keys)) if search.has_short_runs or (index + 1) % RUN_BLOCKS == 0]
        # Delete from the end of the prefix, so that the rest can still be found if the deletion fails.
        await run_each(delete_runs, ends[::-1])
        num_blocks = existed.count(True) * RUN_BLOCKS + sum(other_blocks)
        if None in existed and not num_blocks and not await self.bucket.may_read():
            why = "it accepted the deletion, but answers 403 to reads"
            raise PeerUnavailableError("cannot tell whether the object store had the prefix", why=why, hint="Grant s3:GetObject.")
        return num_blocks

    @restarting("uploads to the bucket")
    async def run(self) -> None:
        """Upload cached blocks until cancelled."""
        while True:
            if (pool := self._current()) is not None:
                await self._uploader.upload_backlog(pool)
            await self._uploader.pause()

    async def flush(self) -> None:
        """Wait until all blocks that are queued for upload are in the bucket, or until the bucket fails."""
        while (pool := self._current()) is not None and self.bucket.works(BucketOperation.INSPECT, BucketOperation.WRITE):
            if not await self._uploader.find_due(pool, 1):
                return
            await self._uploader.pause()

    async def close(self) -> None:
        """Wait for the threads that access the pool's memory. Call this after :meth:`run` has ended."""
        self.bucket.close()
        await self._threads.close()

    def _find_break_even(self) -> int | None:
        """Return the fewest blocks that are faster to restore than to compute, or None if the bucket is too slow or failing."""
        computing = self.costs.computing()
        if not self._cost.pays(computing) or not self.bucket.works(BucketOperation.HAS, BucketOperation.READ):
            return None
        return max(1, math.ceil(_LATENCY_SECONDS / (computing - self._cost.seconds)))

    async def _learn_erases(self) -> bool:
        """Reread the operators' erase requests from the bucket if the cached list is old. Return whether it is current."""
        return self.floors is None or await self.floors.ledger.catch_up(_READ_SECONDS)

    async def _plan_restore(self, pool: ObjectPool, keys: Sequence[BlockKey], stored: int) -> list[str]:
        """Return the objects to read for the blocks after ``keys[:stored]``, or none if recomputing would be faster."""
        if not pool.search.has_short_runs:
            min_blocks = self.find_min_blocks(len(keys), stored)
            if min_blocks is None or not await self.has_run(pool.folder, keys[:min_blocks]):
                return []
            return name_full_runs(pool, keys, stored - stored % RUN_BLOCKS)
        # Restore only if that is faster than recomputing. A hybrid model's sliding window or recurrent state is always worth
        # restoring, because without it the engine must recompute the whole prefix.
        if not (is_extra(keys[0]) or pool.backlog.is_tail(keys[0])):
            break_even = self._find_break_even()
            if break_even is None or len(keys) - stored < break_even:
                return []
        names = await self._search(pool, keys, stored)
        return names if names and await self._learn_erases() else []

    async def _search(self, pool: ObjectPool, keys: Sequence[BlockKey], stored: int) -> list[str]:
        """Return the names of the bucket's objects that probably hold a prompt's blocks after the first ``stored`` of ``keys``.

        An object is named after its last block. If all objects held the same number of blocks, the names would follow from
        ``keys``. Some pools also upload shorter objects, so the bucket must be searched.
        """
        if not self.bucket.works(BucketOperation.HAS, BucketOperation.READ):
            return []
        with contextlib.suppress(KvferryError):  # A bucket error counts as a miss. The bucket client has logged it.
            if pool.backlog.is_tail(keys[0]):
                boundary = pool.store.ask(lambda blocks, _: blocks.tree.anchors.get(keys[0]))
                names = await pool.search.find_tail(boundary, len(keys)) if boundary else []
                # A hybrid model's sliding window or recurrent state that was not found may have been stored by an earlier kvferry
                # release. Those releases stored it like ordinary KV, in objects of a fixed size (RUN_BLOCKS blocks). So if it
                # fills a whole number of such objects, go on to search for it as ordinary KV.
                if names or len(keys) % RUN_BLOCKS:
                    return names
            if found := await pool.search.find_run(keys, stored):
                return [found.name, *name_full_runs(pool, keys, found.end)]
        return []

    async def _restore(
        self, pool: ObjectPool, keys: Sequence[BlockKey], stored: int, namespace: Namespace, names: list[str]
    ) -> int:
        """Download the objects ``names`` into the pool, and return how many leading blocks of ``keys`` are now cached.

        If the number of blocks per object varies, not all object names can be computed in advance. The bucket is then searched
        after each download for objects that continue the prefix.
        """
        store = pool.store
        started = self.clock.now()
        deadline = started + _READ_SECONDS
        num_restored = 0
        # Stop if the worker has detached, or the pool's memory has been given to another model or layout.
        while names and self.state.serves(store):
            owner = OwnerId(f"objects-{next(self._numbers)}/restoring")
            read = partial(read_objects, pool, keys, names, deadline=deadline, tenant=hash_tenant(namespace))
            names = []
            try:
                restored = await fill(store, self.arena, owner, keys, stored, read, namespace=namespace)
                num_restored += len(restored)
                has_advanced = restored.stop > stored
                stored = restored.stop
                if has_advanced and pool.search.has_short_runs and not pool.backlog.is_tail(keys[0]):
                    # Recount the cached prefix before searching the bucket for more. The restored blocks may have filled a gap,
                    # after which further blocks were already in memory.
                    stored = store.count_prefix(keys)
                    if self.clock.now() < deadline:
                        names = await self._search(pool, keys, stored)
            except KvferryError:  # A bucket error counts as a miss. The bucket client has logged it.
                return stored
            finally:
                store.release(owner, wanted=True)
        self.record_restore(store, num_restored, started)
        # If the restore made progress but ran out of time, remember where it stopped, so that a waiting client can retry from
        # there. Allow a margin before the deadline, because a timer may fire slightly early.
        if num_restored and self.clock.now() >= deadline - _LATENCY_SECONDS:
            self._note_interruption(keys, stored)
        return stored

    def _note_interruption(self, keys: Sequence[BlockKey], num_cached: int) -> None:
        if num_cached < len(keys):
            self._interrupted[keys[num_cached]] = None

    def _current(self) -> ObjectPool | None:
        """Return the object tier's state for the pool's current model and layout, or None if no worker has set them."""
        store = self.state.store_or_none
        if store is not None and (self._pool is None or self._pool.store is not store):
            self._pool = ObjectPool(store, self.arena, self.bucket, self.clock, self._threads, self.floors)
        return self._pool if store is not None else None

    def _drop_buffers(self) -> None:
        """Free the spare upload buffers after an erase, because they may still hold erased blocks."""
        if self._pool is not None:
            self._pool.spare_buffers.clear()
