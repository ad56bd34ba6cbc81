"""Writes a pool's KV blocks of one model and layout to disk in the background, and reads them back.

The event loop decides what to write and evict, and the disk's index file is updated in that order. Threads copy, checksum and do
the I/O.

A write first reserves disk space, then copies the block, and finally adds it to the index. A block that leaves the pool during
the write is not indexed, because its memory may have been reused.

If a block enters the pool while it is already on disk, the disk copy is verified, and rewritten only if it is corrupt.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from concurrent.futures import Executor
from enum import IntEnum
from functools import partial
from itertools import takewhile

from kvferry.common import logs
from kvferry.common.pacing import pace
from kvferry.common.waiting import wait_until
from kvferry.errors import OutOfBlocksError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.slots import GROUP_SECONDS, ProgressCallback, SlotBuffers, count_batch_slots, ignore_progress
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.tiers.disk_floors import DiskFloors
from kvferry.kvstore.daemon.tiers.disk_restore import Restore
from kvferry.kvstore.disk.backlog import Backlog
from kvferry.kvstore.disk.files import DiskFiles
from kvferry.kvstore.disk.index import DiskIndex, Keep, SlotBusyError
from kvferry.kvstore.disk.records import Record, tenant_of
from kvferry.kvstore.disk.rows import Slots, list_keys
from kvferry.kvstore.disk.stripes import StripedFiles
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.order.stamps import MIN_STAMP
from kvferry.kvstore.pool.changes import get_journal_position
from kvferry.kvstore.pool.journal import Changes, Removal, Stored
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.kvstore.value_heads import read_version, write_stamp
from kvferry.node import DiskUse
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, DiskWrite, OwnerId

log = logging.getLogger(__name__)

# With a write-back disk tier, the newest blocks, up to this fraction of the pool, are not written to disk yet. Older blocks are
# written, so that the pool always has some that it can evict at once without losing them.
_MAX_DIRTY_FRACTION = 0.75
_MAX_UNSYNCED_ROOTS = 4096
# A deletion yields to the event loop after this many blocks, which take a few milliseconds.
_SLICE = 256
THREADS = 8
"""Number of batches in flight for each directory. Some are copied and checksummed while the others wait for the disk."""
_EVENTS_PER_STEP = 512


class IndexState(IntEnum):
    """How much of the disk index a background thread has loaded. Before the state OPEN, only read-only restores may use it."""

    READING = 0  # Not all index records have been read yet, so a record that was read may still be superseded.
    LINKING = 1
    OPEN = 2


class DiskBlocks:
    """Copies KV blocks between a pool's shared memory, ``arena``, and its disk ``files``.

    Use it only on the event loop. Writes and reads may run concurrently, and raise OSError if the disk fails. The attribute
    ``stored`` shows the blocks in memory and on disk together.

    Args:
        threads: The executor for copies and file I/O.
        has_arena: Returns whether ``arena`` may still be used, which ends when the pool changes its model or KV layout.
        write: The write-through or write-back policy.
        num_threads: The executor's number of threads.
        floors: Timestamps the blocks that are written, and tells from a timestamp whether an erase request has since invalidated
            the block. It is falsy while nothing has been erased.
    """

    def __init__(
        self,
        store: Store,
        arena: Bytes,
        files: DiskFiles | StripedFiles,
        index: DiskIndex,
        threads: Executor,
        has_arena: Callable[[], bool],
        write: DiskWrite = DiskWrite.THROUGH,
        num_threads: int = THREADS,
        floors: DiskFloors | None = None,
    ) -> None:
        self.index = index
        self.state = IndexState.OPEN
        self.store = store
        # Blocks that failed their checksums. They are dropped once the index is fully loaded.
        self.damaged: dict[Record, None] = {}
        self.stored = Tiers(store, index)
        self._written = 0
        self._restored = 0
        self._num_corrupt = 0
        self._next_loss_warning = 1
        self._arena = arena
        self._files = files
        self._threads = threads
        self._num_threads = num_threads
        self._has_arena = has_arena
        self._floors = floors
        self._dirty_fraction = _MAX_DIRTY_FRACTION if write is DiskWrite.BACK else 0.0
        self._backlog = Backlog(0, lambda key: block.parent if (block := store.peek(key)) else None)
        self._num_pool_blocks = -1
        self._follow_growth()
        self._buffers = SlotBuffers(store.layout, files.slot_bytes, count_batch_slots(files.slot_bytes), store.stored_layout)
        self._restores: dict[OwnerId, Restore] = {}
        self._unwritten: set[BlockKey] = set()  # Blocks that have a disk slot, but whose contents are not written yet.
        # The keys of blocks that were cached in memory again while the disk still had a copy. Each copy is due to be checked for
        # corruption instead of being rewritten.
        self._unverified = create_key_map()
        # Disk records that have been removed, but could reappear after a crash because the removal has not been synced yet. Data
        # that a client has deleted could reappear with them. Only the first block of each KV prefix or put_value() entry is
        # tracked.
        self._unsynced: dict[BlockKey, list[Record]] = {}
        index.on_remove = self._note_removal
        self._placing = asyncio.Lock()
        self._slot_unlocked = asyncio.Event()
        self._updates: deque[Callable[[], None]] = deque()  # The pending writes to the index file, in order.
        self._updating = threading.Lock()

    @property
    def num_unapplied(self) -> int:
        """The number of the pool's store and evict events that the index has yet to follow, or 0 while it rescans the pool."""
        return self.store.position - self._backlog.position if self._backlog.position >= 0 else 0

    def use(self) -> DiskUse:
        """Return the disk's used and total slots, and its counts of written, restored and corrupt blocks."""
        num_blocks = len(self.index) - len(self._unwritten)
        return DiskUse(self._written, self._restored, self._num_corrupt, num_blocks, self._files.slots)

    def count_writes(self) -> int:
        """Return how many batches of blocks are ready to be written to disk.

        The result is 0 while blocks are being restored from disk, so that writes wait for those reads.
        """
        self._follow_growth()
        is_behind = self._apply_step()
        if self.state is not IndexState.OPEN or self._restores or not self._has_arena():
            return 0
        return -(-(self._backlog.num_due + len(self._unverified)) // self._buffers.slots) or bool(self._updates) or is_behind

    def list_slots(self, key: BlockKey, min_stamp: int = 0) -> list[int]:
        """Return the disk slots from which the block ``key`` could be restored, either now or after a crash.

        ``key`` must be the first block of a KV prefix or of a byte string that a client has stored. Copies that were written
        before the timestamp ``min_stamp`` are left out.
        """
        records = (self.index.get(key), *self._unsynced.get(key, ()))
        return [record.slot for record in records if record and record.turn >= min_stamp]

    def write_back_all(self) -> None:
        """Make all dirty blocks due for writing, including those that the write-back policy would delay."""
        self._backlog.hold_back_none()

    async def write(self) -> int:
        """Write the next batches of newly cached blocks to disk, and return the number of blocks written.

        A newly cached block may already have a copy on disk. When there is nothing to write, some of those copies are verified
        instead.
        """
        if len(self._unsynced) > _MAX_UNSYNCED_ROOTS:
            await self._sync()
        if self._unverified and not self._backlog.num_due:
            await self._verify_batch()
        async with self._placing:
            await self.catch_up()
            # Placing a group takes milliseconds. Without this pause, all writers would do it in one turn of the event loop.
            await asyncio.sleep(0)
            placed = await self._place_group()
        if not placed:  # Retry any earlier write to the index file that has failed.
            await asyncio.get_running_loop().run_in_executor(self._threads, self._run_updates)
        num_written = 0
        while placed:
            checksums = await asyncio.get_running_loop().run_in_executor(self._threads, self._copy_out, placed)
            num_written += await self._commit([record for _, record in placed[: len(checksums)]], checksums)
            placed = placed[len(checksums) :]
        return num_written

    def keep(self, key: BlockKey, level: Keep) -> None:
        """Set how strongly the prefix that ends at ``key`` is protected from disk eviction.

        If it is protected, its blocks that are only in memory move to the front of the queue of disk writes.
        """
        self.index.keep(key, level)
        if not level:
            return
        self._apply_journal()
        stored = self.store.ask(lambda pool, _: pool.stored())
        missing = dict[BlockKey, Stored]()
        last: BlockKey | None = key
        while last is not None and last not in self.index and last not in missing and (block := stored.get(last)):
            missing[last] = Stored(last, block.parent)
            last = block.parent
        self._backlog.hurry(reversed(missing.values()))

    async def restore(
        self,
        keys: Sequence[BlockKey],
        stored: int,
        owner: OwnerId,
        came: ProgressCallback = ignore_progress,
        namespace: Namespace = NO_NAMESPACE,
    ) -> int:
        """Extend the cached prefix of ``keys`` with blocks from disk, and return its new length in blocks.

        ``stored`` is its current length. The callback ``came`` receives the progress.

        The memory blocks are allocated under the ID ``owner``. To release them before this call ends, call :meth:`abort` first.
        """
        self._apply_journal()
        may_be_outdated = self.state is IndexState.READING
        records = self._find_written(keys[stored:])
        if self._floors and (num_live := self._floors.count_live(records, namespace)) < len(records):
            if self.state is IndexState.OPEN:
                self._forget_erased([each for each in records if not self._floors.count_live((each,), namespace)])
                # These blocks were written to disk without a tenant ID, so the background erase could not match them. This
                # request has revealed that they belong to an erased tenant. Run the background erase again, so that it zeroes
                # their bytes.
                if not records[num_live].tenant:
                    self._floors.sweep_again()
            del records[num_live:]
        if not records:
            return stored
        try:
            held = self.store.acquire(owner, keys[: stored + len(records)], stored + len(records), namespace)
        except OutOfBlocksError:
            return stored
        # Skip the blocks that are already in memory. Other requests may have cached more of this prefix since the caller counted
        # them.
        first = held.cached_blocks
        # The caller found the first ``stored`` blocks of the prefix in memory, but without a lease some have been evicted since.
        # Blocks after that gap would be unusable, so restore nothing.
        if first < stored:
            return first

        def accepts(block: BlockId) -> bool:
            """Return whether a block that was read from disk may be used.

            A KV block always may, because the content under its key never changes. A client's key-value entry can be overwritten,
            so it is refused while the disk index is still loading and may yet reveal a newer version.
            """
            if first or (version := read_version(self._arena, self.store.layout, block)) is None:
                return True
            # Earlier kvferry releases stored values without the put timestamp that is needed to detect stale versions. For such a
            # value, use the time at which it was written to disk.
            if not version.stamp and records[0].turn > MIN_STAMP:
                write_stamp(self._arena, self.store.layout, block, records[0].turn)
            return not may_be_outdated

        records = records[first - stored :]
        restore = Restore(self.store, self._arena, self._files, self._buffers, owner, held.blocks, records, accepts)
        self._restores[owner] = restore
        num_reported = first

        def on_progress() -> None:
            nonlocal num_reported
            self._apply_journal()
            for key in keys[num_reported : restore.num_ready]:
                self._unverified.pop(key)
            num_reported = restore.num_ready
            came(len(held.blocks), restore.num_ready)

        try:
            came(len(held.blocks), first)
            await restore.run(self._threads, 2 * self._num_threads, on_progress)
        finally:
            if self._restores.get(owner) is restore:
                del self._restores[owner]
            self._restored += restore.num_ready - first
        self.damaged.update(dict.fromkeys(restore.damaged))
        if self.state is IndexState.OPEN:
            await self.drop_damaged()
        return restore.num_ready

    async def drop_damaged(self) -> int:
        """Drop the blocks that restores found corrupt, and return their number. The index must be fully loaded."""
        records = list(self.damaged)
        self.damaged = {}
        await self._drop_corrupt(records)
        return len(records)

    def abort(self, owner: OwnerId | None = None) -> None:
        """Stop disk reads from writing to the pool's memory, for the request ``owner`` or, if it is None, for all requests."""
        for each, restore in self._restores.items():
            if owner in (None, each):
                restore.abort()

    async def delete(self, keys: Collection[BlockKey]) -> int:
        """Remove ``keys`` and their descendants from disk unless they are in memory, and return the number removed."""
        await self.catch_up()
        self._apply_journal()
        found = [key async for key in pace(self.index.walk(keys), _SLICE)]
        num_removed = 0
        # Remove descendants before their ancestors. If this call is cancelled, a retry can then still reach the remaining blocks
        # from ``keys``.
        while found:
            stored = self.store.ask(lambda pool, _: pool.stored())
            gone = [record for key in found[-_SLICE:] if key not in stored and (record := self.index.forget(key))]
            del found[-_SLICE:]
            self._unwritten.difference_update(record.key for record in gone)
            num_removed += len(gone)
            if gone or self._updates:
                await self._update(partial(self._files.forget, gone))
            elif found:
                await asyncio.sleep(0)
        if any(key in self._unsynced for key in keys):
            await self._sync()
        return num_removed

    async def drop_erased(self, records: Sequence[Record], slots: Slots | None = None) -> None:
        """Remove the blocks that an erase request covers from the disk. ``records`` are their entries in the disk's index.

        If a block has been cached in memory again since the erase, that new copy is queued for writing to disk. ``slots``
        has further erased blocks, of which no copy will stay in memory. Those are removed in bulk.
        """
        if slots is not None:
            self._unwritten.difference_update(list_keys(self.index.slots.rows[slots]))
            self.index.forget_all(slots)
            self._updates.append(partial(self._files.forget_slots, slots))
        self._forget_erased(records)
        await self._update(lambda: None)
        if len(self._unsynced) > _MAX_UNSYNCED_ROOTS:
            await self._sync()

    async def verify_all(self) -> None:
        """Read every block on disk, one batch at a time, and drop those that fail their checksums."""
        table = self.index.slots
        for start in table.list_chunks():
            slots = table.list_used(start).tolist()
            for first in range(0, len(slots), self._buffers.slots):
                batch = slots[first : first + self._buffers.slots]
                await self._verify([table.read_key(slot) for slot in batch if table.is_used(slot)])

    @contextlib.asynccontextmanager
    async def pause_writes(self) -> AsyncIterator[None]:
        """Wait for the disk writes in flight to finish, and start no new ones until this context exits."""
        async with self._placing:
            await wait_until(lambda: not self.index.is_writing, self._slot_unlocked)
            yield

    async def sync(self) -> None:
        """Make all removals from the disk index durable, and zero the I/O buffers, which may still hold removed blocks."""
        self._apply_journal()
        self._updates.append(self._buffers.clear)
        await self._sync()

    async def catch_up(self) -> None:
        """Update the disk index with the blocks that the pool has cached and evicted, yielding to the event loop between batches.

        Call this before an update that cannot yield, so that a large backlog of events does not stall the loop.
        """
        end = self.store.position
        while self._apply_step() and get_journal_position(self._backlog.position) < end:  # noqa: ASYNC110 - it yields, and waits for nothing
            await asyncio.sleep(0)

    def _find_written(self, keys: Sequence[BlockKey]) -> list[Record]:
        """Return the records of the longest prefix of ``keys`` whose contents are on disk, and mark them as used."""
        if self.state is IndexState.OPEN:
            return list(takewhile(lambda record: record.key not in self._unwritten, self.index.find(keys)))
        return list(filter(None, takewhile(bool, map(self.index.get, keys))))

    def _forget_erased(self, records: Sequence[Record]) -> None:
        if self._floors:
            self._floors.discard_unnamed(records)
        gone = [record for each in records if (record := self.index.forget(each.key))]
        self._unwritten.difference_update(record.key for record in gone)
        self._updates.append(partial(self._files.forget, gone))
        self._apply_journal()
        self._backlog.hurry(Stored(record.key, record.parent) for record in gone if self.store.peek(record.key))

    def _note_removal(self, record: Record) -> None:
        if self._floors and self.state is IndexState.OPEN:
            self._floors.note_removal(record)
        # Until the index file is synced, a crash could undo this removal and bring deleted data back. So if the block is the
        # first of a prefix or of a client's key-value entry, remember that it may still be on disk. That is unnecessary while the
        # index is loading, because loading ends with a sync.
        if record.parent is None and self.state is IndexState.OPEN:
            self._unsynced.setdefault(record.key, []).append(record)

    async def _sync(self) -> None:
        """Sync the disk index file, so that removed blocks cannot reappear after a crash.

        If a removed block's disk slot went to a new block that is not written yet, the file may still list the removed block.
        Such entries are cleared before the sync.
        """
        removed = {key: list(records) for key, records in self._unsynced.items()}
        records = [record for each in removed.values() for record in each]
        left = [each for each in records if (new := self.index.slots[each.slot]) is None or new.key in self._unwritten]
        self._updates.append(partial(self._files.forget, left))
        await self._update(self._files.sync)
        for key, synced in removed.items():
            if self._unsynced.get(key) == synced:
                del self._unsynced[key]

    async def _verify_batch(self) -> None:
        keys = self._unverified.list_oldest(self._buffers.slots)
        for key in keys:
            self._unverified.pop(key)
        await self._verify(keys)

    async def _verify(self, keys: Sequence[BlockKey]) -> None:
        records = [record for key in keys if key not in self._unwritten and (record := self.index.get(key))]

        def find_corrupt() -> list[Record]:
            with self._buffers.borrow() as buffer:
                return [records[place] for place in self._files.read_into(buffer.memory, list(enumerate(records)))]

        await self._drop_corrupt(await asyncio.get_running_loop().run_in_executor(self._threads, find_corrupt))

    async def _drop_corrupt(self, records: Sequence[Record]) -> None:
        """Remove blocks that failed their checksums from the disk index, and queue those still in memory to be written again."""
        self._apply_journal()
        if not (records := [record for record in records if self.index.get(record.key) == record]):
            return
        for record in records:
            self.index.forget(record.key)
        self._num_corrupt += len(records)
        fields = logs.shown(slot=records[0].slot, key=records[0].key.hex(), blocks=len(records))
        log.warning("dropping a corrupt block from disk: %s", fields)
        stored = self.store.ask(lambda pool, _: pool.stored())
        self._backlog.hurry(Stored(record.key, record.parent) for record in records if record.key in stored)
        await self._update(partial(self._files.forget, records))

    async def _place_group(self) -> list[tuple[BlockId, Record]]:
        """Assign and lock disk slots for the next blocks to write.

        If the disk is full, space is taken from the files of other models and layouts before a block of this one is evicted.
        """
        files = self._files
        size = self._buffers.slots
        # Choose how many blocks a writer thread takes at once. It takes few when a burst of writes starts, so that the idle disk
        # gets work quickly. It also takes few when the burst ends, so that all threads finish together.
        num_shared = min(2 * len(self._unwritten) + size * self._num_threads, self._backlog.num_due)
        num_blocks = size * max(1, min(self._buffers.group_batches, num_shared // (size * self._num_threads)))
        while self.count_writes() and self.index.num_free < min(self._backlog.num_due, num_blocks):
            if not isinstance(files, StripedFiles) or not files.can_grow:
                break
            self.index.add_slots(await asyncio.get_running_loop().run_in_executor(self._threads, files.grow))
        waiting = self._backlog.next(0 if self._restores else num_blocks)
        found = self.store.ask(lambda pool, _: [(each, pool.stored().get(each.key)) for each in waiting])
        placed: list[tuple[BlockId, Record]] = []
        for each, block in found:
            try:
                if block is not None and (record := self._place(each, block.namespace)):
                    self.index.lock(record.slot)
                    self._unwritten.add(each.key)
                    placed.append((block.id, record))
            except SlotBusyError:
                if not placed:
                    self._slot_unlocked.clear()
                    await self._slot_unlocked.wait()
                break
            self._backlog.done(each)
        batches = (placed[first : first + size] for first in range(0, len(placed), size))
        # Sort each batch by slot, so that adjacent slots are written in one I/O request.
        return [each for batch in batches for each in sorted(batch, key=lambda each: each[1].slot)]

    def _place(self, block: Stored, namespace: Namespace) -> Record | None:
        """Give a block a disk slot, unless it was erased or deleted.

        A new disk record would have a later timestamp than the erase, which would make the block valid again.
        """
        floors = self._floors
        if floors and floors.is_dead_in_memory(block.key):
            return None
        tenant = tenant_of(get_tenant(namespace))
        if floors is not None and block.parent is None and (stamp := floors.find_put_stamp(block.key, tenant)):
            return self.index.place(block, 0, tenant, stamp, is_backdated=True)
        return self.index.place(block, 0, tenant, 0 if floors is None else floors.stamp())

    def _copy_out(self, placed: Sequence[tuple[BlockId, Record]]) -> list[int]:
        """Write blocks from memory to their disk slots with blocking I/O, and return the checksums of those written.

        It may write only the first blocks: it stops early if the disk is slow, or if a read from disk needs the thread.
        """
        checksums = list[int]()
        deadline = time.monotonic() + GROUP_SECONDS
        with self._buffers.borrow() as buffer:
            while batch := placed[len(checksums) : len(checksums) + self._buffers.slots]:
                checksums += buffer.copy_and_hash(self._arena, [block for block, _ in batch], to_pool=False)
                self._files.write_contents(buffer.memory, [(place, record) for place, (_, record) in enumerate(batch)])
                if self._restores or time.monotonic() > deadline:
                    break
        return checksums

    async def _commit(self, records: Sequence[Record], checksums: Sequence[int]) -> int:
        """Finish writing blocks to disk: save their index records, and unlock their disk slots.

        Blocks that left the memory pool during the write get no record. Return the number of records saved.
        """
        await self.catch_up()
        self._apply_journal()
        written = [
            self.index.set_checksum(record, checksum)
            for record, checksum in zip(records, checksums, strict=True)
            # Skip blocks that were dropped from the disk index during the write. A block that was dropped and then added again is
            # skipped too: its old slot is locked until the write ends, so it must have a different slot now.
            if self.index.slots.find(record.key) == record.slot and self._has_arena()
        ]
        self._unwritten.difference_update(record.key for record in written)
        await self._update(partial(self._files.write_records, written))
        for record in records:
            self.index.unlock(record.slot)
        self._slot_unlocked.set()
        self._written += len(written)
        return len(written)

    def _apply_journal(self) -> None:
        """Bring the disk index up to date with all blocks that the pool has cached and evicted, without yielding to the loop.

        A disk that opens beside a full pool must also list all its blocks. Nothing depends on that, so it is left to the writers.
        """
        while get_journal_position(self._backlog.position) != self.store.position and self._apply_step():
            pass

    def _follow_growth(self) -> None:
        """Derive the number of dirty blocks from the memory that the pool has, which may never reach its full size."""
        if self._num_pool_blocks != self.store.num_usable:
            self._num_pool_blocks = self.store.num_usable
            num_dirty = int(self._num_pool_blocks * self._dirty_fraction)
            self._backlog.hold_back(num_dirty)
            self.store.ask(lambda pool, _: pool.spare_for_copies(num_dirty))

    def _apply_step(self) -> bool:
        """Apply one batch of the pool's store and evict events to the disk index, and return whether more are pending."""
        if self.state is not IndexState.OPEN or self._backlog.position == self.store.position:
            return False
        self._apply_changes(self.store.read_changes(self._backlog.position, _EVENTS_PER_STEP))
        return self._backlog.position != self.store.position

    def _apply_changes(self, changes: Changes) -> None:
        """Update the disk index and the queue of blocks to write from the pool's store and evict events.

        The disk's eviction policy counts a block as used when it enters memory, or leaves memory for lack of room.
        """
        evicted = set[BlockKey]()
        expired = set[BlockKey]()
        # The blocks that were evicted from memory while they were being written to disk. Their memory may have been reused for
        # other blocks during the copy, so their disk copies are discarded below.
        changed = set(self._unwritten if changes.is_snapshot else ())
        on_disk = set[BlockKey]()
        # Fetch the eviction policy's method that classifies a block by how it has been used. The method is read-only, so the loop
        # below can call it without holding the block store's lock.
        find_class = self.store.ask(lambda pool, _: pool.policy.find_class)
        for event in changes.events:
            if isinstance(event, Stored):
                if self.index.use(event.key):
                    self._unverified.put(event.key)
                    on_disk.add(event.key)
                continue
            self._unverified.pop(event.key)
            if event.key in self._unwritten:
                changed.add(event.key)
            if event.why is Removal.ASKED:
                evicted.add(event.key)
            elif event.why is Removal.EXPIRED:
                expired.add(event.key)
            else:
                self.index.release(event.key, find_class(event.key))
        obsolete = [record for key in expired | changed if (record := self.index.forget(key)) is not None]
        obsolete += self.index.forget_from(self._floors.skip_doomed(self.index, evicted) if self._floors else evicted)
        self._backlog.follow(changes, (on_disk - {record.key for record in obsolete}).__contains__)
        if self._backlog.missed >= self._next_loss_warning:
            self._next_loss_warning = 4 * self._backlog.missed
            log.warning("blocks left memory before they were written to disk: %s", logs.shown(total=self._backlog.missed))
        if obsolete:
            self._unwritten.difference_update(record.key for record in obsolete)
            self._updates.append(partial(self._files.forget, obsolete))
            # If this update of the index file fails, the next write retries it and raises the error.
            self._threads.submit(self._run_updates)

    async def _update(self, change: Callable[[], None]) -> None:
        """Run ``change``, a write to the index file, on a thread after all the writes that were queued before it."""
        self._updates.append(change)
        await asyncio.get_running_loop().run_in_executor(self._threads, self._run_updates)

    def _run_updates(self) -> None:
        with self._updating:
            while self._updates:
                self._updates[0]()
                self._updates.popleft()
