"""Reads the KV shards that earlier releases stored for each rank, on disk or in objects, into whole blocks.

It never modifies the stored shards.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from kvferry.common.logs import shown
from kvferry.errors import LayoutMismatchError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.shards.plan import plan_slot, plan_slots
from kvferry.kvstore.daemon.tiers.slots import SlotBuffer
from kvferry.kvstore.disk.inactive import InactiveFormat
from kvferry.kvstore.objects.runs import folder_of
from kvferry.layout import Layout
from kvferry.node import ShardFormat
from kvferry.transfer import native
from kvferry.transfer.plan import Plan
from kvferry.transfer.regions import Bytes

__all__ = ["Rank", "Ranks"]

log = logging.getLogger(__name__)

R = TypeVar("R")

# Requests skip the per-rank disk files while a call to them has been running for this long, which means that a disk hangs or
# large indexes are loading.
_DISK_SECONDS = 2.0


class Rank:
    """Where one rank of an earlier release stored its heads of each block: under ``folder`` in the bucket, and on ``disk``."""

    def __init__(self, shard: ShardFormat, whole: Layout, plan: Plan | None = None) -> None:
        self.layout = shard.layout
        self.fingerprint = shard.fingerprint
        self.folder = folder_of(shard.layout, shard.fingerprint)
        self.disk: InactiveFormat | None = None
        self._plan = plan or plan_slot(shard.layout, whole)
        self._whole_bytes = whole.block_bytes

    def place(self, slots: Bytes, slot_bytes: int, whole: Bytes, num_blocks: int) -> int:
        """Copy this rank's KV heads of ``num_blocks`` blocks from ``slots`` into ``whole``, and return ``num_blocks``."""
        plan = self._plan
        blocks = np.arange(num_blocks)
        sources = np.add.outer(blocks * slot_bytes, plan.src_offsets).ravel()
        targets = np.add.outer(blocks * self._whole_bytes, plan.dst_offsets).ravel()
        native.copy(whole, slots, targets, sources, np.tile(plan.lengths, num_blocks))
        return num_blocks

    def read_disk(self, disk: InactiveFormat, keys: Sequence[BlockKey], whole: Bytes) -> int:
        """Read this rank's KV shards of the blocks ``keys`` from disk into ``whole``, the buffer for the blocks of all ranks.

        Return the number of leading blocks whose shards were intact.
        """
        # An anonymous mapping is page-aligned, as O_DIRECT requires.
        slots = np.frombuffer(mmap.mmap(-1, len(keys) * disk.slot_bytes), np.uint8)
        return self.place(slots, disk.slot_bytes, whole, disk.read(slots, keys))


class Ranks:
    """The ranks whose separately stored KV shards add up to the blocks of ``store``. Event loop only.

    Each item of ``groups`` lists the ranks that hold copies of the same heads.
    """

    def __init__(self, store: Store, shards: Sequence[ShardFormat], directories: Sequence[Path]) -> None:
        self.store = store
        self.shards = shards
        try:
            groups = plan_slots(ShardFormat(store.stored_layout, store.fingerprint), shards)
        except LayoutMismatchError as error:
            log.warning("blocks that single ranks stored cannot be converted: %s", shown(error=error))
            groups = []
        self.groups = [[Rank(shard, store.stored_layout, plan) for shard, plan in group] for group in groups]
        self.fingerprints = {shard.fingerprint for group in groups for shard, _ in group}
        # This buffer holds no data. It only supplies the layout for copying assembled blocks into the pool.
        self.slots = SlotBuffer(store.layout, store.layout.block_bytes, 1, store.stored_layout)
        self._disk_calls: dict[asyncio.Future[Any], float] = {}  # The start time of each outstanding disk call, oldest first.
        self._opening = self.call_disk(partial(self._open_disks, directories)) if groups and directories else None

    def call_disk(self, work: Callable[[], R]) -> asyncio.Future[R]:
        """Run the disk access ``work`` on a thread.

        Its duration counts toward detecting a hung disk until the thread ends, even if the returned future is cancelled.
        """
        call = in_own_thread(work)
        self._disk_calls[call] = asyncio.get_running_loop().time()
        call.add_done_callback(self._disk_calls.pop)
        return asyncio.shield(call)

    async def can_use_disks(self) -> bool:
        """Return whether any rank has disk files from an earlier release that can be read now.

        This waits briefly for the files to open. It returns False if that, or an earlier disk read, is taking too long.
        """
        now = asyncio.get_running_loop().time()
        seconds = next(iter(self._disk_calls.values()), now) + _DISK_SECONDS - now
        if self._opening is None or seconds <= 0:
            return False
        if not self._opening.done():
            await asyncio.wait({self._opening}, timeout=seconds)
        return self._opening.done() and any(rank.disk for group in self.groups for rank in group)

    def _open_disks(self, directories: Sequence[Path]) -> None:
        for group in self.groups:
            for rank in group:
                rank.disk = InactiveFormat(directories, rank.layout, rank.fingerprint)
