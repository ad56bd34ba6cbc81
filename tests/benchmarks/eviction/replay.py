"""Replays a trace against a block cache and counts hits.

A request's hits are the longest prefix of its blocks that is cached when it arrives.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Sequence

from kvferry.errors import OutOfBlocksError
from kvferry.keys import BlockKey
from kvferry.kvstore.eviction import Policy
from kvferry.kvstore.pool import BlockPool
from kvferry.sim.traces import TraceRequest
from kvferry.types import OwnerId

_NEVER = 1 << 62


def pool_hits(trace: Sequence[TraceRequest], blocks: int, policy: Policy) -> int:
    """Count the hits of a real pool of ``blocks`` blocks."""
    return replay(trace, BlockPool(blocks, policy))


def replay(trace: Sequence[TraceRequest], pool: BlockPool) -> int:
    """Count a pool's hits, one request at a time. A request larger than the pool has none. Its prediction weighs all equally."""
    pool.predictor.half_life_seconds = math.inf
    owner = OwnerId("trace")
    hits = 0
    for request in trace:
        pool.expire(request.seconds)
        pool.count_lookup(request.keys)
        try:
            acquired = pool.acquire(owner, request.keys, len(request.keys), None, request.seconds)
        except OutOfBlocksError:
            continue
        hits += acquired.cached_blocks
        pool.seal(owner, acquired.blocks, request.keys)
        pool.release(owner)
    return hits


def fifo_hits(trace: Sequence[TraceRequest], blocks: int) -> int:
    """Count the hits of a cache of ``blocks`` blocks that evicts in insertion order."""
    stored: OrderedDict[BlockKey, None] = OrderedDict()
    hits = 0
    for request in trace:
        hits += next((index for index, key in enumerate(request.keys) if key not in stored), len(request.keys))
        stored.update(dict.fromkeys(reversed(request.keys)))
        while len(stored) > blocks:
            stored.popitem(last=False)
    return hits


def clairvoyant_hits(trace: Sequence[TraceRequest], blocks: int) -> int:
    """Count the hits of Belady's algorithm, which evicts the block reused furthest in the future. No policy has more hits."""
    uses = [key for request in trace for key in request.keys]
    next_seen: dict[BlockKey, int] = {}
    next_uses = [_NEVER] * len(uses)
    for index in reversed(range(len(uses))):
        next_uses[index] = next_seen.get(uses[index], _NEVER)
        next_seen[uses[index]] = index
    stored: dict[BlockKey, int] = {}
    heap: list[tuple[int, BlockKey]] = []
    hits = 0
    for key, next_use in zip(uses, next_uses, strict=True):
        hits += key in stored
        stored[key] = next_use
        heapq.heappush(heap, (-next_use, key))
        while len(stored) > blocks:
            use, candidate = heapq.heappop(heap)
            if stored.get(candidate) == -use:
                del stored[candidate]
    return hits
