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
from kvferry.common.waiting import shield
from kvferry.errors import LayoutMismatchError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.shards.plan import plan_slot, plan_slots
from kvferry.kvstore.disk.inactive import InactiveFormat
from kvferry.kvstore.objects.runs import folder_of
from kvferry.layout import Layout
from kvferry.node import ShardFormat
from kvferry.transfer import native
from kvferry.transfer.plan import Plan
from kvferry.transfer.regions import Bytes

log = logging.getLogger(__name__)

R = TypeVar("R")

# Requests skip the per-rank disk files while a call to them has been running for this long, which means that a disk hangs or
# large indexes are loading.
_DISK_SECONDS = 2.0


class Rank:
    """Reads one tensor-parallel rank's KV heads from the data of earlier kvferry releases, which stored ranks separately.

    Attributes:
        folder: The rank's folder in the object store.
        disk: The rank's files on the local disk, or None.
    """

    def __init__(self, shard: ShardFormat, whole: Layout, plan: Plan | None = None) -> None:
        self.layout = shard.layout
        self.fingerprint = shard.fingerprint
        self.folder = folder_of(shard.layout, shard.fingerprint)
        self.disk: InactiveFormat | None = None
        self._plan = plan or plan_slot(shard.layout, whole)
        self._whole_bytes = whole.block_bytes

    def place(self, slots: Bytes, slot_bytes: int, whole: Bytes, num_blocks: int) -> int:
        """Copy this rank's KV heads into their positions in ``whole``, a buffer of blocks that have the heads of all ranks.

        ``slots`` has the rank's part of ``num_blocks`` blocks as read from storage, one every ``slot_bytes`` bytes. Return
        ``num_blocks``.
        """
        plan = self._plan
        blocks = np.arange(num_blocks)
        sources = np.add.outer(blocks * slot_bytes, plan.src_offsets).ravel()
        targets = np.add.outer(blocks * self._whole_bytes, plan.dst_offsets).ravel()
        native.copy(whole, slots, targets, sources, np.tile(plan.lengths, num_blocks))
        return num_blocks

    def read_disk(self, disk: InactiveFormat, keys: Sequence[BlockKey], whole: Bytes) -> int:
        """Read this tensor-parallel rank's part of each block in ``keys`` from disk.

        The parts go into the buffer ``whole``, where those of all ranks are joined into complete blocks. Return the number of
        leading blocks whose parts were intact.
        """
        # An anonymous mapping is page-aligned, as O_DIRECT requires.
        slots = np.frombuffer(mmap.mmap(-1, len(keys) * disk.slot_bytes), np.uint8)
        return self.place(slots, disk.slot_bytes, whole, disk.read(slots, keys))


class Ranks:
    """Gives access to KV that earlier releases stored as one shard per rank, to assemble whole blocks for ``store``.

    Use it only on the event loop.

    Attributes:
        groups: The ranks, grouped so that those in one group hold copies of the same KV heads.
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
        # Shards that ranks stored separately are joined into whole blocks, which are then copied into the pool. This buffer only
        # describes the memory layout of those joined blocks, and holds no data itself.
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
        return shield(call)

    async def can_use_disks(self) -> bool:
        """Return whether any of the per-rank KV files that earlier kvferry releases left on disk can be read now.

        This waits briefly for the files to open. It returns False if opening them, or a pending read, is taking too long.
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
