"""Copies KV blocks between a memory pool and slots, the contiguous form in which disks and object stores keep them.

A restore may lose its destination blocks while it waits for data. ``fill`` therefore checks that they are still reserved and
copies into them without yielding the event loop, so that it never overwrites reallocated blocks.
"""

from __future__ import annotations

import contextlib
import mmap
import threading
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from copy import copy
from dataclasses import replace
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from kvferry.errors import OutOfBlocksError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.layout import Axis, Layout
from kvferry.transfer import native
from kvferry.transfer.plan import Offsets, Plan, plan
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, OwnerId

BATCH_BYTES = 4 << 20
"""The target size in bytes of one batch of blocks that is copied between the pool's memory and a disk or object buffer."""
GROUP_SECONDS = 0.05
"""The longest time for which finished batches of disk I/O wait for further ones before the event loop handles them.

Handling several batches at once saves wake-ups of the loop, and this limit bounds the delay on a slow disk.
"""
# The most blocks in one batch of disk I/O. It bounds the event loop's time per batch when blocks are small.
_MAX_BATCH_SLOTS = 256
_MAX_GROUP_BATCHES = 8
_HUGE_PAGE_BYTES = 2 << 20

_Words = npt.NDArray[np.uint64]
ProgressCallback = Callable[[int, int], None]
"""A callback for a restore's progress, which is called at the start and after each batch of blocks.

Its arguments are the number of blocks allocated for the prefix, and how many of them, from the first on, hold valid KV so far.
"""


class SlotBuffer:
    """A page-aligned staging buffer for disk and object I/O, with room for ``slots`` blocks of ``slot_bytes`` bytes each.

    In the pool's memory, whose KV layout is ``layout``, a block's pages are usually scattered. Here each block is contiguous, so
    it takes one aligned I/O request, as O_DIRECT requires. ``stored`` is the layout that gives the order of the tensor axes in
    this buffer, and defaults to ``layout``.
    """

    def __init__(self, layout: Layout, slot_bytes: int, slots: int, stored: Layout | None = None) -> None:
        self.memory: Bytes = allocate_buffer(slots * slot_bytes)
        runs, steps = _plan_first_block(layout, stored or layout)
        # Sort the copies by their offset in the buffer, because a checksum covers a block's bytes in their stored order.
        order = np.argsort(runs.dst_offsets)
        self._first_offsets, self._block_steps, offsets, lengths = (
            np.broadcast_to(each, order.shape)[order].astype(np.uint64)
            for each in (runs.src_offsets, steps, runs.dst_offsets, runs.lengths)
        )

        @lru_cache(2)
        def locate_slots(count: int) -> tuple[_Words, _Words, _Words]:
            """Return ``(offsets, lengths, ends)`` for the byte ranges that make up the buffer's first ``count`` blocks.

            A block is copied as several ranges, because its pages are scattered in the pool. ``ends[i]`` is the number of ranges
            up to and including those of block ``i``.
            """
            starts = np.arange(count) * slot_bytes
            ends = np.arange(1, count + 1) * len(order)
            return np.add.outer(starts.view(np.uint64), offsets).ravel(), np.tile(lengths, count), ends.view(np.uint64)

        self._locate_slots = locate_slots

    def fill(self, pool: Bytes, blocks: Sequence[BlockId]) -> None:
        """Gather the scattered pages of ``blocks`` from ``pool`` into the start of this buffer, one block after another."""
        pool_offsets, slot_offsets, lengths, _ = self._locate(blocks)
        native.copy(self.memory, pool, slot_offsets, pool_offsets, lengths)

    def empty(self, pool: Bytes, blocks: Sequence[BlockId]) -> None:
        """Scatter the blocks at the start of this buffer into the pages of ``blocks`` in ``pool``."""
        native.copy(pool, self.memory, *self._locate(blocks)[:3])

    def copy_and_hash(self, pool: Bytes, blocks: Sequence[BlockId], *, to_pool: bool) -> list[int]:
        """Copy ``blocks`` from ``pool`` into this buffer, or the other way if ``to_pool`` is set, and return their checksums.

        The C++ implementation copies and hashes in one pass.
        """
        pool_offsets, slot_offsets, lengths, ends = self._locate(blocks)
        sides = (pool, self.memory, pool_offsets, slot_offsets) if to_pool else (self.memory, pool, slot_offsets, pool_offsets)
        if native.copy_and_hash is not None:
            return native.copy_and_hash(*sides, lengths, ends)
        native.copy(*sides, lengths)
        return native.checksums(self.memory, slot_offsets, lengths, ends)

    def over(self, memory: Bytes) -> SlotBuffer:
        """Return a SlotBuffer that interprets ``memory`` with this one's block size and layout, without copying the bytes."""
        other = copy(self)
        other.memory = memory
        return other

    def _locate(self, blocks: Sequence[BlockId]) -> tuple[_Words, _Words, _Words, _Words]:
        """Return the pool offsets, buffer offsets and lengths of the byte ranges to copy for ``blocks``.

        The fourth array has, for each block, the index after its last range.
        """
        pool_offsets = np.array(blocks, np.uint64)[:, None] * self._block_steps + self._first_offsets
        return pool_offsets.ravel(), *self._locate_slots(len(blocks))


class SlotBuffers:
    """A pool of buffers that I/O threads borrow. It grows as needed, and each buffer holds one batch of ``slots`` blocks.

    Attributes:
        group_batches: How many batches the event loop handles per wake-up. A wake-up costs as much as copying one batch.
    """

    def __init__(self, layout: Layout, slot_bytes: int, slots: int, stored: Layout | None = None) -> None:
        self.slots = slots
        self.group_batches = max(1, min(_MAX_GROUP_BATCHES, _MAX_BATCH_SLOTS // slots))
        self._first = SlotBuffer(layout, slot_bytes, slots, stored)
        self._free = [self._first]
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def borrow(self) -> Iterator[SlotBuffer]:
        with self._lock:
            buffer = self._free.pop() if self._free else self._first.over(allocate_buffer(len(self._first.memory)))
        try:
            yield buffer
        finally:
            with self._lock:
                self._free.append(buffer)

    def clear(self) -> None:
        """Zero the I/O buffers that no thread is using, because they may still contain the bytes of erased blocks."""
        with self._lock:
            for buffer in self._free:
                buffer.memory.fill(0)


def count_batch_slots(slot_bytes: int) -> int:
    """Return how many blocks of ``slot_bytes`` bytes each are read or written in one batch of disk I/O."""
    return max(1, min(BATCH_BYTES // slot_bytes, _MAX_BATCH_SLOTS))


def allocate_buffer(nbytes: int) -> Bytes:
    """Return page-aligned memory, in huge pages if it is large. Direct I/O then needs far fewer DMA segments."""
    if nbytes < _HUGE_PAGE_BYTES // 2:
        return np.frombuffer(mmap.mmap(-1, nbytes), np.uint8)
    # The extra space allows aligning the buffer to a huge page. It is never touched, and so takes no memory.
    mapping = mmap.mmap(-1, nbytes + 2 * _HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # The kernel may lack transparent huge pages.
        mapping.madvise(mmap.MADV_HUGEPAGE)
    memory = np.frombuffer(mapping, np.uint8)
    return memory[-memory.ctypes.data % _HUGE_PAGE_BYTES :][:nbytes]


def _plan_first_block(layout: Layout, stored: Layout) -> tuple[Plan, Offsets | int]:
    """Plan the memory copies that gather the scattered pages of the pool's block 0 into a contiguous buffer.

    Also return the stride in bytes between blocks. Adding N strides to the source offsets gives the plan for block N.
    """
    if layout.layer_dims:
        offsets, strides, sizes = np.array(layout.locate_pages(), np.int64).T
        return Plan(offsets, np.cumsum(sizes) - sizes, sizes), strides
    # Plan as if the model had no sliding-window layers. The planner would otherwise skip the pages outside a window, but a stored
    # block needs all of its pages.
    pool = replace(layout, windows=())
    order = (Axis.BLOCK, *(axis for axis in stored.order if axis is not Axis.BLOCK))
    return plan(pool, (BlockId(0),), replace(pool, blocks=1, order=order), (BlockId(0),)), layout.strides[Axis.BLOCK]


def ignore_progress(held: int, there: int) -> None:
    """Do nothing. This is the progress callback for restores whose caller does not need progress reports."""


async def fill(
    store: Store,
    arena: Bytes,
    owner: OwnerId,
    keys: Sequence[BlockKey],
    stored: int,
    read: Callable[[int], AsyncGenerator[tuple[SlotBuffer, int]]],
    namespace: Namespace = NO_NAMESPACE,
) -> range:
    """Extend a cached prefix with blocks from a slower tier. Return the range of indices in ``keys`` that was added.

    Args:
        owner: The ID under which the pool's blocks are reserved. Releasing that reservation stops the copying.
        stored: How many of the prefix's block ``keys`` are already cached.
        read: Takes the index of the first missing block, and yields the data as (buffer, number of blocks) pairs.
    """
    try:
        held = store.acquire(owner, keys, len(keys), namespace)
    except OutOfBlocksError:
        return range(stored, stored)
    first = done = held.cached_blocks
    # The caller found the prompt's first ``stored`` blocks in memory, but some have been evicted since. A prefix hit ends at the
    # first missing block, so restoring the later blocks would be useless.
    if done < stored:
        return range(done, done)
    # Start reading at the first block that is not in memory. Other requests may have cached more of this prefix since the caller
    # looked it up.
    async with contextlib.aclosing(read(done)) as parts:
        async for buffer, count in parts:
            if store.blocks_of(owner) != held.blocks:
                break
            blocks = held.blocks[done : done + count]
            buffer.empty(arena, blocks)
            store.seal_copies(owner, blocks, keys[done : done + count])
            done += count
    return range(first, done)
