"""S3-FIFO eviction, which keeps single-use blocks from displacing frequently used ones.

Based on "FIFO queues are all you need for cache eviction" (SOSP 2023). New blocks enter the *small* queue. A block that reaches
its head without a hit is evicted, and its key moves to the *ghost* queue. Blocks with a hit, or whose key is in the ghost queue,
enter the *main* queue, where each hit (up to three) earns one pass through the queue.

There are two differences from the paper. A block that a request is using is in no queue and re-enters at the tail when released.
The main queue evicts only blocks that are older than everything in the small queue, so no block is evicted before its
descendants.
"""

from __future__ import annotations

from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.native_pool import Table

# The small queue's fraction of the pool. The paper's 0.1 is too short for the pause between chat turns. Hit rates on the Mooncake
# conversation trace with 10,000 blocks are 0.201 at 0.1, 0.229 at 0.5 and 0.219 at 0.7, against 0.212 for LRU.
_SMALL_FRACTION = 0.5


class S3Fifo(Policy):
    """S3-FIFO policy for a pool of ``blocks`` blocks.

    A block is in the main queue exactly when its hit count (``uses``) is nonzero.
    """

    def __init__(self, blocks: int) -> None:
        self._max_small = int(blocks * _SMALL_FRACTION)
        self._max_ghosts = blocks

    def resize(self, num_blocks: int) -> None:
        self._max_small = int(num_blocks * _SMALL_FRACTION)
        self._max_ghosts = num_blocks
        if self._table:
            self._table.use_s3fifo(self._max_small, self._max_ghosts)

    def delegate(self, table: Table) -> None:
        super().delegate(table)
        table.use_s3fifo(self._max_small, self._max_ghosts)
