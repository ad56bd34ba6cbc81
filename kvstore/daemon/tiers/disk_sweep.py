"""Removes the records and bytes of erased blocks from a disk tier while that tier keeps serving."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np

from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.daemon.tiers.disk_floors import DiskFloors
from kvferry.kvstore.daemon.tiers.disk_threads import DiskThreads
from kvferry.kvstore.disk.closed_formats import Tally, sweep_formats
from kvferry.kvstore.disk.dead_records import Cutoffs, select_erased, select_removed_values
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.rows import TENANT, TURN, Rows, Slots, has_parent
from kvferry.kvstore.disk.stripes import Drive, StripedFiles
from kvferry.kvstore.disk.zeroing import count_zeroed_at_once

T = TypeVar("T")

# Removing this many disk records blocks the event loop for a few milliseconds. It takes longer for the first block of a prefix or
# value, and for a block that stays in memory, so such a block counts as _SLOW_WEIGHT.
_SLICE = 2048
_SLOW_WEIGHT = 8


@dataclass(eq=False)
class OpenSweep:
    """One pass that removes erased blocks from an open disk tier. It raises OSError if a disk fails. Event loop only."""

    blocks: DiskBlocks
    floors: DiskFloors
    files: StripedFiles
    drives: Mapping[Path, Drive]
    threads: DiskThreads
    cutoffs: Cutoffs

    @property
    def _is_whole(self) -> bool:
        return len(self.files.directories) == len(self.drives)

    async def run(self) -> Tally:
        """Remove erased blocks from the disk files of the current model and layout, and then from those of all others.

        Return the counts of erased and remaining blocks for the progress report. The erased count leaves out the current model's
        files, whose blocks were already counted one by one as they were removed from the disk index.
        """
        active = Tally()
        if self.blocks.store.has_only_values or not all(floor.scope.marker for floor in self.cutoffs):
            await self._drop_dead(active)
            await self._zero_free_slots()
            await self._zero_torn_slots()
        # Pause disk writes while erased blocks are removed from the files of other models and layouts. A write to a full disk
        # makes room by truncating those files, which must not happen while the removal reads and changes them.
        async with self.blocks.pause_writes():
            working = {directory: self.drives[directory] for directory in self.files.directories}
            sweep = partial(sweep_formats, working, self.files.paths, self.cutoffs, is_whole=self._is_whole)
            tally = await self._run_on_thread(sweep)
        tally.left += active.left
        return tally

    async def _drop_dead(self, tally: Tally) -> None:
        table = self.blocks.index.slots
        slots, turns = await self._run_on_thread(partial(self._find_dead, table, tally))
        while len(slots):
            num_done = await self._drop_some(slots[:_SLICE], turns[:_SLICE])
            slots = slots[num_done:]
            turns = turns[num_done:]

    async def _drop_some(self, slots: Slots, turns: Rows) -> int:
        """Remove the records of some first ``slots``, if their write times are still ``turns``. Return how many are done."""
        table = self.blocks.index.slots
        rows = table.rows[slots]
        survives = self.floors.select_surviving_copies(rows)
        weights = np.where(survives | ~has_parent(rows), _SLOW_WEIGHT, 1)
        num_done = int(np.count_nonzero(weights.cumsum() <= _SLICE))
        is_due = rows[:, TURN] == turns
        is_due[num_done:] = False
        records = list(map(table.read, table.select_used(slots[is_due & survives]).tolist()))
        others = table.select_used(slots[is_due & ~survives])
        self.floors.note_removals(table.rows, others[has_parent(table.rows[others])])
        await self.blocks.drop_erased(records, others)
        return num_done

    def _find_dead(self, table: RecordTable, tally: Tally) -> tuple[Slots, Rows]:
        """Return the disk slots whose blocks a bulk deletion covers, and the time at which each slot was written.

        The times let the caller detect that a slot has since been reused for another block.
        """
        weights = self.blocks.store.weights
        slots = table.list_used(0, len(table))
        turns = table.rows[slots, TURN]
        is_dead = select_erased(table.rows, slots, self.cutoffs, weights)
        if self.blocks.store.has_only_values:
            is_dead |= select_removed_values(table.rows, slots, self.cutoffs, is_whole=self._is_whole)
        tally.count_left(weights, table.rows[slots[~is_dead], TENANT])
        return slots[is_dead], turns[is_dead]

    async def _zero_free_slots(self) -> None:
        """Zero the free disk slots that have not been zeroed since their last use, which may have been by an erased block.

        A slot that is reused meanwhile is skipped, because the new block overwrites it.
        """
        blocks = self.blocks
        table = blocks.index.slots
        step = count_zeroed_at_once(self.files.slot_bytes)
        async with blocks.pause_writes():
            await blocks.sync()
        for allocated in self.files.scan_allocated():
            free = table.select_unzeroed(allocated)
            for first in range(0, len(free), step):
                async with blocks.pause_writes():
                    batch = table.select_empty(free[first : first + step])
                    await self._run_on_thread(partial(self.files.zero, batch))
                    table.mark_zeroed(batch)
            await asyncio.sleep(0)
        await self._run_on_thread(self.files.sync_contents)

    async def _zero_torn_slots(self) -> None:
        """After a power failure, zero the slots that fail their checksums, because their bytes may be an erased block's."""
        if await self._run_on_thread(self.files.may_be_torn):
            await self.blocks.verify_all()
            await self._zero_free_slots()
            await self._run_on_thread(self.files.mark_intact)

    async def _run_on_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self.threads, partial(self.threads.run_untimed, work))
