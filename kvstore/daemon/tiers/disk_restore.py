"""Runs one restore from disk. Threads read, verify and copy batches of blocks, and the event loop caches them in order.

A thread reads into a private buffer, and never copies to the pool's memory after :meth:`Restore.abort` has returned. A caller
aborts the restore before it frees the blocks, so a late read never lands in memory that has been reused.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from itertools import islice, takewhile

from kvferry.common.waiting import ignore_outcome
from kvferry.kvstore.daemon.blocks.slots import GROUP_SECONDS, SlotBuffers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.disk.files import DiskFiles
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.disk.stripes import StripedFiles
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, OwnerId


@dataclass(eq=False)
class Restore:
    """One read of a prefix's missing blocks from disk into the pool's memory.

    Args:
        held: The pool's block IDs for the whole prefix: first the blocks that are already cached, and then those to fill.
        records: The disk index entry of each block to fill.
        accepts: Called with the first block that was read, before it is cached. If it returns False, nothing is restored.

    Attributes:
        num_ready: The number of leading blocks of the prefix that are cached so far.
        corrupt: The index entry whose checksum mismatch ended the restore, if any.
        damaged: The index entries of all blocks with a checksum mismatch. Checking continues after the first, so that all corrupt
            blocks can be dropped now and rewritten when the prefix is next stored.
    """

    store: Store
    arena: Bytes
    files: DiskFiles | StripedFiles
    buffers: SlotBuffers
    owner: OwnerId
    held: Sequence[BlockId]
    records: Sequence[Record]
    accepts: Callable[[BlockId], bool] = lambda _: True

    def __post_init__(self) -> None:
        self.num_ready = len(self.held) - len(self.records)
        self.corrupt: Record | None = None
        self.damaged: list[Record] = []
        self._blocks = list(zip(self.held[self.num_ready :], self.records, strict=True))
        self._copying = threading.Condition()
        self._num_copying = 0
        self._is_aborted = False

    async def run(self, threads: Executor, max_batches: int, on_progress: Callable[[], None]) -> None:
        """Read the blocks until done or aborted, keeping ``max_batches`` batches or a few more in flight.

        Raises OSError if the disk fails.
        """
        size = self.buffers.slots
        group_batches = self.buffers.group_batches
        batches = (self._blocks[first : first + size] for first in range(0, len(self._blocks), size))
        reads = ((batch, threads.submit(self._load, batch)) for batch in batches)
        reading = deque(islice(reads, max_batches + group_batches - 1))
        try:
            while reading:
                intact: list[tuple[BlockId, Record]] = []
                for failed in await _collect([read for _, read in islice(reading, group_batches)]):
                    batch, _ = reading.popleft()
                    if not self._is_held() or (batch[0] is self._blocks[0] and not self.accepts(batch[0][0])):
                        return
                    reading.extend(islice(reads, 1))
                    intact += [] if self.damaged else batch[: min(failed, default=len(batch))]
                    self.damaged += (batch[index][1] for index in failed)
                self.corrupt = next(iter(self.damaged), None)
                if intact:
                    self.store.seal_copies(self.owner, [block for block, _ in intact], [record.key for _, record in intact])
                    self.num_ready += len(intact)
                    on_progress()
        finally:
            self.abort()

    def abort(self) -> None:
        """Stop writing to the pool's memory. It waits for the memory copies in progress, but never for the disk."""
        with self._copying:
            self._is_aborted = True
            self._copying.wait_for(lambda: not self._num_copying)

    def _is_held(self) -> bool:
        return not self._is_aborted and self.store.blocks_of(self.owner) == self.held

    def _load(self, batch: Sequence[tuple[BlockId, Record]]) -> list[int]:
        """Read a batch into the pool's memory on this thread, and return the sorted indices of its corrupt blocks."""
        if self._is_aborted:
            return []
        # Sort by slot, so that adjacent slots are read in one I/O request.
        order = sorted(range(len(batch)), key=lambda index: batch[index][1].slot)
        with self.buffers.borrow() as buffer:
            self.files.read_contents(buffer.memory, [(place, batch[index][1]) for place, index in enumerate(order)])
            with self._copying:
                if not self._is_held():
                    return []
                self._num_copying += 1
            try:
                checksums = buffer.copy_and_hash(self.arena, [batch[index][0] for index in order], to_pool=True)
                corrupt = [index for index, found in zip(order, checksums, strict=True) if found != batch[index][1].checksum]
                if corrupt:  # After a power failure, a slot can have its earlier contents, which may have been erased since.
                    buffer.memory.fill(0)
                    buffer.empty(self.arena, [batch[index][0] for index in corrupt])
            finally:
                with self._copying:
                    self._num_copying -= 1
                    self._copying.notify()
        return sorted(corrupt)


async def _collect(reads: Sequence[Future[list[int]]]) -> list[list[int]]:
    """Wait for the first of the disk ``reads``, and return the results up to the first unfinished or failed one.

    The later reads also get a short time to finish, so that one wake-up of the event loop can handle them all. If the very first
    read fails, its error is raised.
    """
    last = asyncio.wrap_future(reads[-1])
    last.add_done_callback(ignore_outcome)  # The original future keeps the error, and raises it when its result is collected.
    await asyncio.wait([last], timeout=GROUP_SECONDS)
    first = reads[0].result() if reads[0].done() else await asyncio.wrap_future(reads[0])
    return [first, *(read.result() for read in takewhile(lambda read: read.done() and not read.exception(), reads[1:]))]
