"""Finds cold cached blocks that may be evicted to make room for a replica of a hot prefix.

A block is *idle* if it has had no cache hit and was released longer ago than the window of the daemon's hot-prefix tracker.
Pinned and retained blocks are never idle. Neither are blocks of a namespace with a quota, whose share must not shrink for
others' replicas.
"""

from __future__ import annotations

from collections.abc import Collection

from kvferry.keys import BlockKey
from kvferry.kvstore.pool import BlockPool

__all__ = ["IDLE_SECONDS", "ROOM", "estimate_idle", "evict_idle"]

IDLE_SECONDS = 60.0
ROOM = 4
"""Idle or empty blocks required per replicated block. Open grants may occupy half of a prefill pool, and the grants of requests
must still fit beside the replica's."""

_SAMPLE_SIZE = 4096
_MAX_SCANNED_BLOCKS = 1 << 17


def estimate_idle(pool: BlockPool, now: float) -> int:
    """Return the number of idle blocks. For a large pool it is estimated from a sample."""
    is_exact = len(pool.stored()) < _SAMPLE_SIZE and len(pool.slots) <= _MAX_SCANNED_BLOCKS
    step = 1 if is_exact else len(pool.slots) // _SAMPLE_SIZE + 1
    return step * pool.count_idle(step, now, IDLE_SECONDS)


def evict_idle(pool: BlockPool, blocks: int, kept: Collection[BlockKey], now: float) -> bool:
    """Evict ``blocks`` idle blocks outside ``kept``. Returns False and evicts none unless :data:`ROOM` times as many are idle."""
    kept = set(kept)
    return estimate_idle(pool, now) >= ROOM * blocks and pool.evict_matching(
        blocks, lambda block: block.is_idle(now, IDLE_SECONDS, pool.quotas.limits) and block.key not in kept
    )
