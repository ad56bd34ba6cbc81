"""Copies blocks from a lower tier into the arena and caches them.

Each batch is copied on the event loop after checking that its blocks are still held, so reallocated blocks are never overwritten.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence

from kvferry.errors import OutOfBlocksError
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.tiers.slot_buffer import SlotBuffer
from kvferry.transfer.regions import Bytes
from kvferry.types import OwnerId

__all__ = ["BATCH_BYTES", "ProgressCallback", "fill", "ignore_progress"]

BATCH_BYTES = 4 << 20
"""Number of bytes copied per batch."""

Read = Callable[[int], AsyncGenerator[tuple[SlotBuffer, int]]]

ProgressCallback = Callable[[int, int], None]
"""Called at the start and after each batch, with the number of blocks held and the number of leading blocks that are ready."""


def ignore_progress(held: int, there: int) -> None:
    """Ignore a progress report."""


async def fill(
    store: Store,
    arena: Bytes,
    owner: OwnerId,
    keys: Sequence[BlockKey],
    stored: int,
    read: Read,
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
