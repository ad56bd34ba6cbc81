"""Uploads a pool's cached blocks to the object store, unless they are already there or a request has erased them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from kvferry.common.supervisor import report_failure
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.tiers.object_pool import CurrentStore, ObjectPool, name_run
from kvferry.kvstore.objects.bucket import BucketOperation
from kvferry.kvstore.objects.runs import (
    REFRESH_SECONDS,
    RUN_BLOCKS,
    UNKNOWN_ORIGIN,
    Origin,
    Run,
    build_trailer,
    count_blocks,
    name_tail_run,
    split_tail,
)
from kvferry.kvstore.objects.sweep import fetch_origin
from kvferry.kvstore.objects.window import MIN_UPLOADS
from kvferry.kvstore.order.stamps import MIN_STAMP
from kvferry.types import BlockId

_POLL_SECONDS = 0.1


@dataclass(eq=False)
class Uploader:
    """Works through a pool's queue of blocks to upload. Event loop only.

    Args:
        is_dead: Returns whether a block in memory has been erased.
        find_unnamed_tenant: Returns the ID of a block's tenant if memory does not record it.
    """

    state: CurrentStore
    is_dead: Callable[[BlockKey], bool]
    find_unnamed_tenant: Callable[[BlockKey], int]

    async def pause(self) -> None:
        """Sleep until the upload queue is due to be checked again."""
        await asyncio.sleep(_POLL_SECONDS)

    async def find_due(self, pool: ObjectPool, max_runs: int, skip: Collection[BlockKey] = ()) -> list[Run]:
        """Return the blocks of up to ``max_runs`` objects to upload next.

        Newly cached blocks come first. They are followed by recently used prefixes, whose objects are uploaded again if they have
        gone from the bucket or are about to expire.
        """
        if pool.store.has_only_values:
            return []
        await pool.backlog.catch_up()
        while True:
            runs = pool.backlog.list_oldest(max_runs, skip)
            if not (ends := pool.rechecks.take(max_runs - len(runs), pool.clock.now())):
                return runs
            pool.backlog.requeue(ends)

    async def upload_backlog(self, pool: ObjectPool) -> None:
        """Upload queued blocks concurrently until none is left, the bucket fails, or the pool changes its model or layout."""
        uploads: dict[BlockKey, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while self.state.store_or_none is pool.store and pool.bucket.works(BucketOperation.INSPECT, BucketOperation.WRITE):
                # Throttle uploads during a restore, because a request is waiting for its downloads.
                max_uploads = MIN_UPLOADS if pool.num_reads else pool.window.size
                for run in await self.find_due(pool, max_uploads - len(uploads), skip=uploads):
                    uploads[run[-1].key] = group.create_task(self._upload(pool, run))
                if not uploads:
                    break
                await asyncio.wait(uploads.values(), timeout=_POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                uploads = {key: task for key, task in uploads.items() if not task.done()}
        del pool.spare_buffers[MIN_UPLOADS:]

    async def _upload(self, pool: ObjectPool, run: Run) -> None:
        """Upload one queued sequence of blocks, unless the bucket has a recent copy. After a failure, it stays queued."""
        objects = _name_objects(pool, run)
        try:
            if await self._are_uploaded(pool, objects) or await self._write_all(pool, objects):
                pool.backlog.remove(run[-1].key)
                return
        except KvferryError:  # The bucket client has logged the failed upload.
            pool.window.record_failure()
        except Exception as error:  # noqa: BLE001 - The other uploads go on.
            report_failure("uploads to the bucket", error)
        # The upload has failed and stays queued. Pause, so that retrying it does not become a busy loop.
        await self.pause()

    async def _are_uploaded(self, pool: ObjectPool, objects: dict[str, Run]) -> bool:
        for name, run in objects.items():
            if not await self._is_uploaded(pool, run, name):
                return False
        return True

    async def _write_all(self, pool: ObjectPool, objects: dict[str, Run]) -> bool:
        """Upload ``objects``, overwriting any that the bucket already has, and return whether all uploads succeeded.

        A hybrid model's sliding window or recurrent state can span several objects. Another sidecar may have uploaded the same
        blocks but divided them among objects differently, so mixing its objects with ours could leave blocks missing.
        """
        for name, run in objects.items():
            if not await self._write(pool, run, name):
                return False
        return True

    async def _is_uploaded(self, pool: ObjectPool, run: Run, name: str) -> bool:
        """Return whether the bucket has a copy of this object that is neither erased nor about to expire."""
        found = await pool.bucket.inspect(name)
        if found is None or time.time() - found.modified_at > REFRESH_SECONDS:
            return False
        # Check the size too. An object's name depends only on its last block, so another sidecar may have uploaded a shorter
        # object under the same name, without the first blocks of ``run``.
        if count_blocks(found.nbytes, pool.store.layout.block_bytes) < len(run):
            return False
        if not (floor := pool.find_floor(self._describe_origin(pool, run).tenant)):
            return True
        origin = await fetch_origin(pool.bucket, found)
        return origin is not None and origin.stamp >= floor

    async def _write(self, pool: ObjectPool, run: Run, name: str) -> bool:
        """Copy the consecutive KV blocks ``run`` out of the pool, and upload them as one object called ``name``.

        Return False, without uploading, if a block was evicted before the copy finished, or if a request to erase data may cover
        it.
        """
        floors = pool.floors
        if floors is not None and not floors.ledger.is_current:
            return False
        keys = [stored.key for stored in run]
        blocks = [block for block in pool.store.find(keys) if block is not None]
        if len(blocks) < len(run) or any(map(self.is_dead, keys)):
            return False
        origin = self._describe_origin(pool, run)
        with pool.backlog.watching(run) as is_unchanged:
            buffer, records = await pool.threads.run(lambda: _gather(pool, run, blocks, origin))
            await pool.backlog.catch_up()
        if self.state.store_or_none is not pool.store or not is_unchanged() or self.is_dead(keys[0]):
            return False
        started = pool.clock.now()
        with floors.uploading(name, origin) if floors else contextlib.nullcontext():
            await pool.bucket.write(name, (buffer.memory[: len(run) * pool.store.layout.block_bytes].data, records))
        pool.window.record_success(pool.clock.now() - started)
        pool.spare_buffers.append(buffer)
        pool.rechecks.record_upload()
        pool.written += len(run)
        return True

    def _describe_origin(self, pool: ObjectPool, run: Run) -> Origin:
        blocks = [block for each in run if (block := pool.store.peek(each.key)) is not None]
        if pool.floors is None or not blocks:
            return UNKNOWN_ORIGIN
        # Find the object's tenant from its blocks' namespaces. They are all equal, except that some may still be "", so max()
        # returns the real one.
        tenant = hash_tenant(max(block.namespace for block in blocks)) or self.find_unnamed_tenant(run[0].key)
        # The time at which the blocks were cached would not do: a sidecar that has yet to learn of an erase may have just copied
        # them. So date them by the latest erase that they have survived here, and any later one covers them.
        return Origin(tenant, max(MIN_STAMP, pool.floors.order.floors.find_cutoff(pool.store.weights, tenant)))


def _name_objects(pool: ObjectPool, run: Run) -> dict[str, Run]:
    """Divide the consecutive blocks in ``run`` into objects to upload, and return each object's blocks by its name.

    Ordinary KV blocks go into one object. A hybrid model's sliding-window KV or recurrent state may need several.
    """
    if pool.backlog.is_tail(run[-1].key) and (boundary := run[0].parent):
        return {name_tail_run(pool.folder, boundary, index): part for index, part in enumerate(split_tail(run))}
    return {name_run(pool, [block.key for block in run]): run}


def _gather(pool: ObjectPool, run: Run, blocks: Sequence[BlockId], origin: Origin) -> tuple[SlotBuffer, bytes]:
    """Copy blocks from the pool's memory into a buffer, and return it with their checksum records."""
    try:
        # Take a buffer only on the thread, so that uploads that wait for a thread use no memory.
        buffer = pool.spare_buffers.pop()
    except IndexError:
        buffer = SlotBuffer(pool.store.layout, pool.store.layout.block_bytes, RUN_BLOCKS, pool.store.stored_layout)
    buffer.fill(pool.arena, blocks)
    return buffer, build_trailer(run, buffer.memory[: len(run) * pool.store.layout.block_bytes], origin)
