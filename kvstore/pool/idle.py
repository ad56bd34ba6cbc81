"""Finds cold cached blocks that may be evicted to make room for a replica of a hot prefix, or for a stopping peer's blocks.

A block is *idle* if it has had no cache hit and has been unused for IDLE_SECONDS, the period over which the sidecar measures
which prefixes are hot. Pinned and retained blocks are never idle. Neither are blocks of a namespace with a quota, whose share
must not shrink for others' replicas.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence

from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool

IDLE_SECONDS = 60.0
ROOM = 4
"""A pool accepts a replica of a hot prefix only if its cold or empty blocks could hold the prefix this many times.

The margin leaves room for the KV transfers that requests need. They compete with the replica, because all incoming transfers
together may reserve only half of a prefill instance's pool.
"""

_SAMPLE_SIZE = 4096
_MAX_SCANNED_BLOCKS = 1 << 17


def estimate_idle(pool: BlockPool, now: float) -> int:
    """Return the number of cold blocks, which have been cached for IDLE_SECONDS without a hit.

    Blocks that a pin, a retention period or a tenant's quota protects do not count. For a large pool, the number is estimated
    from a sample.
    """
    is_exact = len(pool.stored()) < _SAMPLE_SIZE and len(pool.slots) <= _MAX_SCANNED_BLOCKS
    step = 1 if is_exact else len(pool.slots) // _SAMPLE_SIZE + 1
    return step * pool.count_idle(step, now, IDLE_SECONDS)


def evict_idle(pool: BlockPool, blocks: int, kept: Collection[BlockKey], now: float) -> bool:
    """Evict ``blocks`` cold (idle) blocks whose keys are not in ``kept``, to make room for a replica of a hot prefix.

    Returns False and evicts none unless the pool has :data:`ROOM` times as many idle blocks. That margin leaves room for the
    pool's own requests.
    """
    if estimate_idle(pool, now) < ROOM * blocks:
        return False
    is_unused = _select_unused(pool, kept, now, IDLE_SECONDS)
    return pool.evict_matching(blocks, lambda block: not block.uses and is_unused(block))


def evict_unused(pool: BlockPool, blocks: int, kept: Collection[BlockKey], now: float, seconds: float) -> bool:
    """Evict ``blocks`` blocks that have been unused for ``seconds`` and are not in ``kept``, or evict none and return False."""
    return pool.evict_matching(blocks, _select_unused(pool, kept, now, seconds))


def count_recent(pool: BlockPool, keys: Sequence[BlockKey], since: float) -> int:
    """Return how many leading ``keys`` of a prefix are stored and have been used after ``since``, or are in use."""

    def is_old(key: BlockKey) -> bool:
        block = pool.stored().get(key)
        return block is None or (not block.holders and block.used_at <= since)

    return bisect_left(keys, True, key=is_old)  # A block is used whenever one of its descendants is.


def _select_unused(pool: BlockPool, kept: Collection[BlockKey], now: float, seconds: float) -> Callable[[Block], bool]:
    kept = set(kept)
    return lambda block: block.is_unused(now, seconds, pool.quotas.limits) and block.key not in kept
