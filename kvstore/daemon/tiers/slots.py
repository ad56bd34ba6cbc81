"""Moves blocks between a pool and the contiguous slots in which the disk and the object store keep them.

Each batch is copied on the event loop after checking that its blocks are still held, so reallocated blocks are never overwritten.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import AsyncGenerator, Callable, Sequence
from copy import copy
from dataclasses import replace

import numpy as np

from kvferry.errors import OutOfBlocksError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.layout import Axis, Layout
from kvferry.transfer import native
from kvferry.transfer.plan import Offsets, Plan, plan
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, OwnerId

__all__ = ["BATCH_BYTES", "ProgressCallback", "SlotBuffer", "fill", "ignore_progress"]

BATCH_BYTES = 4 << 20
"""Number of bytes copied per batch."""

ProgressCallback = Callable[[int, int], None]
"""Called at the start and after each batch, with the number of blocks held and the number of leading blocks that are ready."""


class SlotBuffer:
    """A page-aligned buffer, ``memory``, with ``slots`` slots of ``slot_bytes`` bytes for blocks of ``layout``.

    In most layouts a block's pages are scattered. Gathering them makes each block one aligned I/O request, as O_DIRECT requires.
    """

    def __init__(self, layout: Layout, slot_bytes: int, slots: int) -> None:
        self.memory: Bytes = np.frombuffer(mmap.mmap(-1, slots * slot_bytes), dtype=np.uint8)
        self._slot_bytes = slot_bytes
        self._runs, self._block_steps = _plan_first_block(layout)

    def fill(self, pool: Bytes, blocks: Sequence[BlockId]) -> None:
        """Gather ``blocks`` from ``pool`` into the first slots."""
        pool_offsets, slot_offsets, lengths = self._locate(blocks)
        native.copy(self.memory, pool, slot_offsets, pool_offsets, lengths)

    def empty(self, pool: Bytes, blocks: Sequence[BlockId]) -> None:
        """Scatter the first slots into ``blocks`` of ``pool``."""
        pool_offsets, slot_offsets, lengths = self._locate(blocks)
        native.copy(pool, self.memory, pool_offsets, slot_offsets, lengths)

    def over(self, memory: Bytes) -> SlotBuffer:
        """Return a buffer with the same format that is backed by ``memory``."""
        other = copy(self)
        other.memory = memory
        return other

    def _locate(self, blocks: Sequence[BlockId]) -> tuple[Offsets, Offsets, Offsets]:
        """Return the pool offsets, buffer offsets and lengths of the blocks' byte runs."""
        pool_offsets = np.array(blocks, np.int64)[:, None] * self._block_steps + self._runs.src_offsets
        slot_offsets = np.add.outer(np.arange(len(blocks)) * self._slot_bytes, self._runs.dst_offsets)
        return pool_offsets.ravel(), slot_offsets.ravel(), np.tile(self._runs.lengths, len(blocks))


def _plan_first_block(layout: Layout) -> tuple[Plan, Offsets | int]:
    """Return the copies from block 0 to slot 0, and by how many bytes their sources shift with each further block."""
    if layout.layer_dims:
        offsets, strides, sizes = np.array(layout.locate_pages(), np.int64).T
        return Plan(offsets, np.cumsum(sizes) - sizes, sizes), strides
    pool = replace(layout, windows=())  # Copy whole blocks, regardless of sliding windows.
    order = (Axis.BLOCK, *(axis for axis in layout.order if axis is not Axis.BLOCK))
    return plan(pool, (BlockId(0),), replace(pool, blocks=1, order=order), (BlockId(0),)), layout.strides[Axis.BLOCK]


def ignore_progress(held: int, there: int) -> None:
    """Ignore a progress report."""


async def fill(
    store: Store,
    arena: Bytes,
    owner: OwnerId,
    keys: Sequence[BlockKey],
    stored: int,
    read: Callable[[int], AsyncGenerator[tuple[SlotBuffer, int]]],
    came: ProgressCallback = ignore_progress,
    namespace: Namespace = NO_NAMESPACE,
) -> range:
    """Restore the blocks that follow ``keys[:stored]``, and return the range of key indices that was restored.

    ``read(first)`` yields (buffer, number of blocks) from index ``first`` on. ``owner`` holds the blocks, and releasing it aborts
    the restore.
    """
    try:
        held = store.acquire(owner, keys, len(keys), namespace)
    except OutOfBlocksError:
        return range(stored, stored)
    first = done = held.cached_blocks
    if done < stored:  # Part of the prefix was evicted because the caller did not lease it.
        return range(done, done)
    came(len(held.blocks), done)
    async with contextlib.aclosing(read(done)) as parts:  # Other requests may have extended the cached prefix.
        async for buffer, count in parts:
            if store.blocks_of(owner) != held.blocks:
                break
            blocks = held.blocks[done : done + count]
            buffer.empty(arena, blocks)
            store.seal(owner, blocks, keys[done : done + count])
            done += count
            came(len(held.blocks), done)
    return range(first, done)
