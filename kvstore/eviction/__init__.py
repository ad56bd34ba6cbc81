"""Eviction policies for the prefix cache.

A *policy* orders the cached blocks that no request holds. A block's *descendants* extend its prefix, and must be evicted before
it. Read ``policy.py`` first. ``adaptive`` is the default policy.
"""

from __future__ import annotations

from kvferry.kvstore.eviction.adaptive import Adaptive
from kvferry.kvstore.eviction.gdsf import Gdsf
from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.eviction.policy import Policy
from kvferry.kvstore.eviction.s3fifo import S3Fifo
from kvferry.kvstore.eviction.ttl import Ttl
from kvferry.types import Eviction

__all__ = ["Policy", "policy_of"]


def policy_of(eviction: Eviction, blocks: int, ttl: float, block_tokens: int = 16) -> Policy:
    """Create the policy for a pool of ``blocks`` blocks. ``ttl`` is in seconds and applies only to ``Eviction.TTL``."""
    match eviction:
        case Eviction.S3FIFO:
            return S3Fifo(blocks)
        case Eviction.LRU:
            return Lru()
        case Eviction.TTL:
            return Ttl(ttl)
        case Eviction.GDSF:
            return Gdsf(block_tokens)
        case Eviction.ADAPTIVE:
            return Adaptive(blocks)
