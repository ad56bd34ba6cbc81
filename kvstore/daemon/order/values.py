"""Finds the values in a pool's memory that may be served."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.value_heads import read_keys

_ARENA_REGION = 0


class Found(NamedTuple):
    """Values whose heads are in memory.

    Attributes:
        sizes: Each value's size in bytes, by its head.
        chains: The keys of each value's blocks, or none if it is larger than the pool.
        whole: Those chains of which all blocks are in memory.
    """

    sizes: dict[BlockKey, int]
    chains: dict[BlockKey, tuple[BlockKey, ...]]
    whole: list[tuple[BlockKey, ...]]


def find_values(node: CachePool, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int) -> Found:
    """Return the first of the values that are in memory and not stale, up to ``max_blocks`` but at least one.

    Raises ProtocolError if one of ``heads`` is another kind of block.
    """
    store = node.last_generation.store
    memory = node.last_generation.regions.memory(_ARENA_REGION).data
    block_bytes = store.layout.block_bytes
    sizes = {}
    chains = {}
    all_keys: list[BlockKey] = []
    for head, block in node.gate.find_live(heads, namespace):
        nbytes, keys = read_keys(memory, head, block, block_bytes, store.layout.blocks)
        if all_keys and len(all_keys) + len(keys) > max_blocks:
            break
        sizes[head] = nbytes
        chains[head] = keys
        all_keys += keys
    absent = {key for key, block in zip(all_keys, store.find(all_keys), strict=True) if block is None}
    return Found(sizes, chains, [keys for keys in chains.values() if keys and absent.isdisjoint(keys)])
