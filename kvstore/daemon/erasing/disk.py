"""Applies floors to a disk tier: hides dead records at once, and then removes them and their bytes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.tiers.disk_threads import DiskThreads
from kvferry.kvstore.disk.closed_formats import Tally, sweep_formats
from kvferry.kvstore.disk.dead_records import Cutoffs, select_erased, select_removed_values
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.disk.rows import TENANT, TURN, Rows, Slots
from kvferry.kvstore.disk.stripes import Drive, StripedFiles
from kvferry.kvstore.disk.zeroing import count_zeroed_at_once
from kvferry.kvstore.value_heads import VALUES_MODEL

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.pools.cache import CachePool
    from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks

T = TypeVar("T")

_SLICE = 256  # A few milliseconds on the event loop.


class DiskFloors:
    """The sidecar's floors as they apply to the records of ``store``. Event loop only.

    Attributes:
        stamp: Returns a new reading of the fleet's clock.
    """

    def __init__(self, node: CachePool, store: Store, eraser: Eraser) -> None:
        self.stamp = node.order.clock.stamp
        self._node = node
        self._store = store
        self._eraser = eraser
        self._floors = node.order.floors
        self._last_head: dict[BlockKey, BlockKey] = {}  # of the block that was checked last

    def __bool__(self) -> bool:
        return bool(self._floors)

    def count_live(self, records: Sequence[Record], namespace: Namespace = NO_NAMESPACE) -> int:
        """Return how many leading records of a chain are alive. A request's namespace stands in for a missing tenant."""
        cutoffs: dict[int, int] = {}
        for index, record in enumerate(records):
            if record.tenant not in cutoffs:
                root = None if record.parent else record.key
                tenant = record.tenant or hash_tenant(namespace)
                cutoffs[record.tenant] = self._floors.find_cutoff(self._store.weights, tenant, root)
            if record.turn < cutoffs[record.tenant]:
                return index
        return len(records)

    def is_dead_in_memory(self, key: BlockKey) -> bool:
        if self._node.is_dead(key):
            return True
        return self._store.fingerprint.model.startswith(VALUES_MODEL) and self._node.is_dead(self._find_head(key))

    def find_put_stamp(self, key: BlockKey, tenant: int) -> int:
        """Return the stamp for the record of a live value's head, or 0 for another block.

        It is that of the put, so that a floor or change that arrives after the write still applies to the record.
        """
        version = self._node.gate.read_version(key) if self._node.store_or_none is self._store else None
        if version is None or not version.stamp:
            return 0
        return max(version.stamp, self._floors.find_cutoff(self._store.weights, tenant, key))

    def note_removal(self, record: Record) -> None:
        if not self.count_live((record,)):
            self._eraser.count(self._store.weights, record.tenant, 1)

    def sweep_again(self) -> None:
        self._eraser.repeat()

    def discard_unnamed(self, records: Sequence[Record]) -> None:
        """Evict the blocks of dead records from memory if only the disk knows their tenant, as after the restore of a pin."""
        keys = [each.key for each in records if each.tenant and (block := self._store.peek(each.key)) and not block.namespace]
        if keys and self._node.store_or_none is self._store:
            self._node.discard(keys)

    def _find_head(self, key: BlockKey) -> BlockKey:
        """Return the head of a value's block, which alone shows whether the value is dead."""
        head = key
        for _ in range(self._store.layout.blocks):
            head = self._last_head.get(head, head)
            if (block := self._store.peek(head)) is None or block.parent is None:
                break
            head = block.parent
        self._last_head = {key: head}
        return head


class OpenSweep:
    """One sweep of a tier that is serving. It raises OSError if a disk fails. Event loop only."""

    def __init__(
        self, blocks: DiskBlocks, files: StripedFiles, drives: Mapping[Path, Drive], threads: DiskThreads, cutoffs: Cutoffs
    ) -> None:
        self._blocks = blocks
        self._files = files
        self._drives = {directory: drives[directory] for directory in files.directories}
        self._is_whole = len(self._drives) == len(drives)
        self._threads = threads
        self._cutoffs = cutoffs
        self._has_values = blocks.store.fingerprint.model.startswith(VALUES_MODEL)

    async def run(self) -> Tally:
        """Sweep the active format and then the others. Only the erased blocks of the others are counted."""
        active = Tally()
        if self._has_values or not all(floor.scope.marker for floor in self._cutoffs):
            await self._drop_dead(active)
            await self._zero_free_slots()
        async with self._blocks.pause_writes():  # They take their space from the other formats.
            sweep = partial(sweep_formats, self._drives, self._files.paths, self._cutoffs, is_whole=self._is_whole)
            tally = await self._run_on_thread(sweep)
        tally.left += active.left
        return tally

    async def _drop_dead(self, tally: Tally) -> None:
        table = self._blocks.index.slots
        slots, turns = await self._run_on_thread(partial(self._find_dead, table, tally))
        for first in range(0, len(slots), _SLICE):
            found = zip(slots[first : first + _SLICE].tolist(), turns[first : first + _SLICE].tolist(), strict=True)
            records = [record for slot, turn in found if (record := table[slot]) and record.turn == turn]
            await self._blocks.drop_erased(records)

    def _find_dead(self, table: RecordTable, tally: Tally) -> tuple[Slots, Rows]:
        """Return the dead slots with their turns, which show whether the event loop has reused a slot since."""
        weights = self._blocks.store.weights
        slots = table.list_used(0, len(table))
        turns = table.rows[slots, TURN]
        is_dead = select_erased(table.rows, slots, self._cutoffs, weights)
        if self._has_values:
            is_dead |= select_removed_values(table.rows, slots, self._cutoffs, is_whole=self._is_whole)
        tally.count_left(weights, table.rows[slots[~is_dead], TENANT])
        return slots[is_dead], turns[is_dead]

    async def _zero_free_slots(self) -> None:
        """Zero every free slot, since nothing records whose block it held. A slot that is taken meanwhile is overwritten."""
        blocks = self._blocks
        table = blocks.index.slots
        step = count_zeroed_at_once(self._files.slot_bytes)
        async with blocks.pause_writes():
            await blocks.sync()
        for allocated in self._files.scan_allocated():
            free = table.select_empty(allocated)
            for batch in np.split(free, range(step, len(free), step)):
                async with blocks.pause_writes():
                    await self._run_on_thread(partial(self._files.zero, table.select_empty(batch)))
        await self._run_on_thread(self._files.sync_contents)

    async def _run_on_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, partial(self._threads.run_untimed, work))
