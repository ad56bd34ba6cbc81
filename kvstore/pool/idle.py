"""Finds cold cached blocks that may be evicted to make room for a replica of a hot prefix.

A block is *idle* if it has had no cache hit and was released longer ago than the window of the daemon's hot-prefix tracker.
Pinned and retained blocks are never idle. Neither are blocks of a namespace with a quota, whose share must not shrink for
others' replicas.
"""

from __future__ import annotations

from collections.abc import Collection

from kvferry.keys import BlockKey, get_tenant
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.types import BlockState

__all__ = ["IDLE_SECONDS", "ROOM", "about", "give_way"]

IDLE_SECONDS = 60.0
ROOM = 4
"""Idle or empty blocks required per replicated block. Open grants may occupy half of a prefill pool, and the grants of requests
must still fit beside the replica's."""

_SAMPLE_SIZE = 4096


def about(pool: BlockPool, now: float) -> int:
    """Return the number of idle blocks. For a large pool it is estimated from a sample."""
    stored = pool.stored()
    step = 1 if len(stored) < _SAMPLE_SIZE else len(pool.slots) // _SAMPLE_SIZE + 1
    return step * sum(_is_idle(block, pool, now) for block in (stored.values() if step == 1 else pool.slots[::step]))


def give_way(pool: BlockPool, blocks: int, kept: Collection[BlockKey], now: float) -> bool:
    """Evict ``blocks`` idle blocks outside ``kept``. Returns False and evicts none unless :data:`ROOM` times as many are idle."""
    kept = set(kept)
    return about(pool, now) >= ROOM * blocks and pool.give_way(
        blocks, lambda block: _is_idle(block, pool, now) and block.key not in kept
    )


def _is_idle(block: Block, pool: BlockPool, now: float) -> bool:
    return (
        not block.uses
        and block.key is not None
        and block.state is BlockState.FREE
        and block.pin is None
        and not block.retained_until
        and now - block.used_at >= IDLE_SECONDS
        and get_tenant(block.namespace) not in pool.quotas.most
    )
