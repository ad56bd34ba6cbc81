"""S3-FIFO eviction, which keeps single-use blocks from displacing frequently used ones.

Based on "FIFO queues are all you need for cache eviction" (SOSP 2023). New blocks enter the *small* queue. A block that reaches
its head without a hit is evicted, and its key moves to the *ghost* queue. Blocks with a hit, or whose key is in the ghost queue,
enter the *main* queue, where each hit (up to three) earns one pass through the queue.

There are two differences from the paper. A block that a request is using is in no queue and re-enters at the tail when released.
The main queue evicts only blocks that are older than everything in the small queue, so no block is evicted before its
descendants.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice, takewhile

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.holds import Block
from kvferry.kvstore.native_pool import Table

__all__ = ["S3Fifo"]

# The small queue's fraction of the pool. The paper's 0.1 is too short for the pause between chat turns. Hit rates on the Mooncake
# conversation trace with 10,000 blocks are 0.201 at 0.1, 0.229 at 0.5 and 0.219 at 0.7, against 0.212 for LRU.
_SMALL_FRACTION = 0.5


class S3Fifo(Policy):
    """S3-FIFO policy for a pool of ``blocks`` blocks.

    A block is in the main queue exactly when its hit count (``uses``) is nonzero.
    """

    def __init__(self, blocks: int) -> None:
        self._small: OrderedDict[Block, int] = OrderedDict()  # Both queues map each block to its insertion sequence number.
        self._main: OrderedDict[Block, int] = OrderedDict()
        self._ghosts: OrderedDict[BlockKey | None, None] = OrderedDict()
        self._max_small = int(blocks * _SMALL_FRACTION)
        self._max_ghosts = blocks
        self._sequence = 0

    def add(self, blocks: Iterable[Block], now: float) -> None:
        self._sequence += 1
        sequence = self._sequence
        small = self._small
        main = self._main
        ghosts = self._ghosts
        min_uses = 0  # A parent block gets at least its child's hit count, so that it is not evicted before the child.
        for block in blocks:
            if block.uses < min_uses:
                block.uses = min_uses
            elif not block.uses and block.key in ghosts:
                block.uses = 1
                del ghosts[block.key]
            if block.uses:
                min_uses = block.uses
                main[block] = sequence
            else:
                small[block] = sequence

    def remove(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            del (self._main if block.uses else self._small)[block]

    def evict(self, count: int) -> list[Block]:
        evicted: list[Block] = []
        small = self._small
        main = self._main
        ghosts = self._ghosts
        while len(evicted) < count and (small or main):
            if num_small := self._count_small_victims(count - len(evicted)):
                for _ in range(num_small):
                    block = small.popitem(False)[0]
                    ghosts[block.key] = None
                    evicted.append(block)
                continue
            block, _ = main.popitem(False)
            if block.uses > 1:
                block.uses -= 1
                main[block] = self._sequence
            else:
                evicted.append(block)
        for _ in range(len(ghosts) - self._max_ghosts):
            ghosts.popitem(False)
        return evicted

    def __len__(self) -> int:
        return self._table.num_evictable if self._table else len(self._small) + len(self._main)

    def resize(self, num_blocks: int) -> None:
        self._max_small = int(num_blocks * _SMALL_FRACTION)
        self._max_ghosts = num_blocks
        if self._table:
            self._table.use_s3fifo(self._max_small, self._max_ghosts)

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_s3fifo(self._max_small, self._max_ghosts)

    def _count_small_victims(self, count: int) -> int:
        """Return how many of the next ``count`` evictions can be taken in one batch from S3-FIFO's small (probationary) queue."""
        small = self._small
        main = self._main
        if not small or not main:
            return min(count, len(small))
        if len(small) > self._max_small:
            return min(count, len(small) - self._max_small)
        oldest = next(iter(main.values()))
        if oldest < next(iter(small.values())):
            return 0
        return len(list(takewhile(oldest.__ge__, islice(small.values(), count))))
