"""Chooses the order in which a drain migrates a pool's prefixes, because it rarely has the time and the room for all."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterator

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool

# One scan of the pool finds this many prefixes. Migrating them takes longer than the scan, and sorting them a few milliseconds.
MAX_ENDS = 8192
_BLOCKS_PER_STEP = 1024


async def rank_ends(pool: BlockPool, is_done: Callable[[BlockKey], bool]) -> list[BlockKey]:
    """Return the last keys of the prefixes to migrate next: the pinned ones, and then the most recently used.

    The scan takes no lock and yields to the event loop, so the prefixes may have been evicted since.
    """
    pinned = [key for key in list(pool.pinned) if not is_done(key)]
    newest: list[tuple[tuple[float, int], BlockKey]] = []  # a min-heap
    for block in _scan_idle_ends(pool):
        if block is None:
            await asyncio.sleep(0)
            continue
        released = block.used_at, block.let_go  # A prefix from another node has kept its age.
        if len(newest) == MAX_ENDS and released < newest[0][0]:
            continue
        if (key := block.key) is None or is_done(key):
            continue
        heapq.heappush(newest, (released, key))
        if len(newest) > MAX_ENDS:
            heapq.heappop(newest)
    newest.sort(reverse=True)
    return pinned + [key for _, key in newest]


def _scan_idle_ends(pool: BlockPool) -> Iterator[Block | None]:
    """Yield the last block of each prefix that no request is using, and None whenever it is time for a pause."""
    stored = pool.stored()
    held: set[BlockKey] = set()
    num_visited = 0
    for leaves in pool.tree.scan_ends(with_forks=False):
        yield None
        for leaf in leaves:
            key: BlockKey | None = leaf
            while key is not None and key not in held and (block := stored.get(key)) is not None:
                num_visited += 1
                if num_visited % _BLOCKS_PER_STEP == 0:
                    yield None
                if not block.holders:
                    yield block
                    break
                held.add(key)
                key = block.parent
