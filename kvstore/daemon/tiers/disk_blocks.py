"""Writes one pool generation's blocks to disk in the background and restores them.

File I/O runs on threads. Only the event loop writes to the arena, a few megabytes at a time and while the destination blocks are
still held, so a restore never overwrites a reallocated block.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from concurrent.futures import Executor
from typing import TypeVar

from kvferry import logs
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.tiers.slots import BATCH_BYTES, ProgressCallback, SlotBuffer, fill, ignore_progress
from kvferry.kvstore.disk.backlog import Backlog
from kvferry.kvstore.disk.files import DiskFiles
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.records import Record, tenant_of
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool import prompts
from kvferry.kvstore.pool.journal import Removal, Removed
from kvferry.node import DiskUse
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, DiskWrite, OwnerId

__all__ = ["THREADS", "DiskBlocks"]

log = logging.getLogger(__name__)

R = TypeVar("R")

# Fraction of the pool that may be dirty under write-back. The rest can be evicted at once without losing data.
_MAX_DIRTY_FRACTION = 0.75
_STOP_SECONDS = 1.0
THREADS = 2
"""Number of concurrent disk reads. One thread verifies checksums while the other waits for I/O."""


class DiskBlocks:
    """Moves blocks between ``arena`` and ``files``. Run one method at a time; each raises OSError if the disk fails.

    ``stored`` is the combined view of memory and disk.

    Args:
        threads: Executor for file I/O.
        has_arena: Returns whether ``store`` still owns the arena.
        write: Write-through or write-back policy.
    """

    def __init__(
        self,
        store: Store,
        arena: Bytes,
        files: DiskFiles,
        index: DiskIndex,
        threads: Executor,
        has_arena: Callable[[], bool],
        write: DiskWrite = DiskWrite.THROUGH,
    ) -> None:
        self.index = index
        self.stored = Tiers(store, index)
        self._written = 0
        self._restored = 0
        self._num_corrupt = 0
        self._store = store
        self._arena = arena
        self._files = files
        self._threads = threads
        self._has_arena = has_arena
        self._backlog = Backlog(int(store.layout.blocks * _MAX_DIRTY_FRACTION) if write is DiskWrite.BACK else 0)
        self._batch = max(1, BATCH_BYTES // files.slot_bytes)
        # The event loop empties one buffer while the threads fill the others.
        self._buffers = [SlotBuffer(store.layout, files.slot_bytes, self._batch) for _ in range(THREADS + 1)]
        self._reading: list[asyncio.Future[int]] = []  # reads started by the last restore

    def use(self) -> DiskUse:
        """Return the occupancy and counters."""
        return DiskUse(self._written, self._restored, self._num_corrupt, len(self.index), self._files.slots)

    async def write(self) -> int:
        """Write one batch of newly cached blocks and return its size."""
        await self.buffers_free()
        await self._delete_records(self._apply_journal())
        waiting = self._backlog.next(self._batch)
        found = self._store.ask(lambda pool, _: [pool.stored().get(each.key) for each in waiting])
        blocks = [(block.id, tenant_of(get_tenant(block.namespace))) for block in found if block is not None]
        if not waiting or len(blocks) < len(waiting):  # A block was just evicted; the next call sees that in the journal.
            return 0
        checksums = await self._in_thread(lambda: self._gather([block for block, _ in blocks]))
        if not self._has_arena():
            return 0
        obsolete = self._apply_journal()
        placed = []
        for place, (block, (_, tenant), checksum) in enumerate(zip(waiting, blocks, checksums, strict=True)):
            if self._backlog.unchanged(block):
                self._backlog.done(block)
                record = self.index.place(block, checksum, tenant)
                if record is not None:
                    placed.append((place, record))
        await self._in_thread(lambda: self._write(obsolete, placed))
        self._written += len(placed)
        return len(placed)

    async def restore(
        self,
        keys: Sequence[BlockKey],
        stored: int,
        owner: OwnerId,
        came: ProgressCallback = ignore_progress,
        namespace: Namespace = NO_NAMESPACE,
    ) -> int:
        """Restore the blocks that follow ``keys[:stored]``, and return the new length of the cached prefix.

        ``owner`` holds the blocks, and releasing it aborts the restore. ``came`` is called after each batch.
        """
        obsolete = self._apply_journal()  # Update the files last: during an await, a new generation could take the arena.
        records = self.index.find(keys[stored:])
        try:
            if not records:
                return stored
            restored = await fill(
                self._store,
                self._arena,
                owner,
                keys[: stored + len(records)],
                stored,
                lambda done: self._read(records[done - stored :]),
                came,
                namespace,
            )
        finally:
            await self._delete_records(obsolete)
        self._restored += len(restored)
        return restored.stop

    async def evict(self, digits: str) -> int:
        """Evict a prefix from memory and disk, except for shared and held blocks. Return the number evicted.

        Raises:
            InvalidRequestError: The hex ``digits`` match more than one key.
            ConfigError: The prefix has a hard pin.
        """
        obsolete = self._apply_journal()
        try:
            first, on_disk_alone = await self._in_thread(lambda: self._find_evictable(digits))
            if first is None:
                return 0
            blocks = self._store.ask(lambda pool, _: pool.evict((first,)))
            gone = self._store.ask(lambda pool, _: self.index.forget_from((first,), pool.stored()))
            obsolete += gone
            return blocks + sum(record.key in on_disk_alone for record in gone)
        finally:
            await self._delete_records(obsolete)

    async def delete(self, keys: Collection[BlockKey]) -> int:
        """Remove ``keys`` and their descendants from disk unless they are in memory, and return the number removed."""
        obsolete = self._apply_journal()
        gone = self._store.ask(lambda pool, _: self.index.forget_from(keys, pool.stored()))
        await self._delete_records(obsolete + gone)
        return len(gone)

    def _find_evictable(self, digits: str) -> tuple[BlockKey | None, Collection[BlockKey]]:
        """Return the prefix's first unshared key, and the keys that are only on disk. Takes seconds per million blocks."""
        records, stored = self.index.records(), self._store.ask(lambda pool, _: prompts.copied(pool))
        return prompts.evictable({**records, **stored}, digits), records.keys() - stored.keys()

    async def _read(self, records: Sequence[Record]) -> AsyncGenerator[tuple[SlotBuffer, int]]:
        """Yield (buffer, number of blocks) with read-ahead, stopping at the first corrupt block."""
        await self.buffers_free()
        parts = [records[first : first + self._batch] for first in range(0, len(records), self._batch)]
        ahead = len(self._buffers) - 1
        reading = self._reading = [self._start(number, part) for number, part in enumerate(parts[:ahead])]
        for number, part in enumerate(parts):
            num_valid = await reading[number]
            reading += [self._start(number + ahead, next_part) for next_part in parts[number + ahead : number + ahead + 1]]
            if num_valid:
                yield self._buffers[number % len(self._buffers)], num_valid
            if num_valid < len(part):
                self._drop(part[num_valid])
                return

    async def buffers_free(self) -> None:
        """Wait for reads that an aborted restore left in flight, so that the buffers can be reused."""
        await asyncio.gather(*self._reading, return_exceptions=True)

    def _start(self, number: int, part: Sequence[Record]) -> asyncio.Future[int]:
        memory = self._buffers[number % len(self._buffers)].memory
        return self._in_thread(lambda: self._files.read(memory, part))

    def _drop(self, record: Record) -> None:
        self.index.forget(record.key)
        self._num_corrupt += 1
        log.warning("dropping a corrupt block from disk: %s", logs.shown(slot=record.slot, key=record.key.hex()))

    async def _delete_records(self, obsolete: Sequence[Record]) -> None:
        if obsolete:
            forgetting, task = self._in_thread(lambda: self._files.forget(obsolete)), asyncio.current_task()
            if task is not None and task.cancelling():  # A hung disk must not block shutdown.
                await asyncio.wait({forgetting}, timeout=_STOP_SECONDS)
            else:
                await forgetting

    def _apply_journal(self) -> list[Record]:
        """Apply the pool's journal to the index. Insertions and capacity evictions count as uses.

        Returns:
            Records of expired or explicitly evicted blocks. Remove them from the files before their slots are reused.
        """
        changes = self._store.changes(self._backlog.position)
        evicted, expired = set[BlockKey](), set[BlockKey]()
        for event in changes.events:
            if isinstance(event, Removed) and event.why is Removal.ASKED:
                evicted.add(event.key)
            elif isinstance(event, Removed) and event.why is Removal.EXPIRED:
                expired.add(event.key)
            else:
                self.index.use(event.key)
        obsolete = [record for key in expired if (record := self.index.forget(key)) is not None]
        obsolete += self.index.forget_from(evicted)
        self._backlog.follow(changes, self.index.__contains__)
        return obsolete

    def _write(self, obsolete: Sequence[Record], placed: Sequence[tuple[int, Record]]) -> None:
        self._files.forget(obsolete)
        self._files.write(self._buffers[0].memory, placed)

    def _gather(self, blocks: Sequence[BlockId]) -> list[int]:
        """Copy blocks from the arena into the first buffer and return their checksums."""
        self._buffers[0].fill(self._arena, blocks)
        return [self._files.checksum(self._buffers[0].memory, place) for place in range(len(blocks))]

    def _in_thread(self, work: Callable[[], R]) -> asyncio.Future[R]:
        return asyncio.get_running_loop().run_in_executor(self._threads, work)
