"""What the reads and the writes of values have in common: who may make them, and how much of the pool a batch may take.

One owner holds all blocks of a batch, so the pool allocates, publishes and releases them in one step each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from kvferry.errors import ProtocolError
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.value_heads import HEADER_BYTES, read_keys
from kvferry.layout import CROSS_LAYER
from kvferry.types import BlockId, OwnerId, Role

# A batch of several values takes at most this share of the available blocks and of its tenant's quota. That leaves room for other
# callers, and gives the disk time to copy one batch before the next ones evict it.
_MAX_SHARE = 1 / 4
MAX_BLOCKS = 4096
"""This bounds how long a batch of several values blocks the event loop."""


@dataclass(eq=False)
class ValuePool:
    """A store pool as a place for values. ``release`` releases an owner's blocks. Event loop only."""

    state: PoolState
    members: Members
    release: Callable[[OwnerId], None]

    def require_store(self, owner: OwnerId) -> Store:
        """Return the pool's blocks. Raises KvferryError if the caller has detached, or if the pool cannot have values."""
        state = self.state
        state.require_allocator(engine=False)
        self.members.require(owner)
        store = state.generation.store
        if state.worker.role is not Role.STORE or store.layout.order != CROSS_LAYER or store.block_bytes < HEADER_BYTES:
            raise ProtocolError(f"{state.address} cannot have values", why="it is not a client's store pool")
        return store

    def count_room(self, store: Store, namespace: Namespace) -> int:
        """Return the number of blocks that a batch may take. Its first value may exceed that."""
        quota = store.ask(lambda pool, _: pool.quotas.limits.get(get_tenant(namespace), store.layout.blocks))
        share = int(min(store.available, quota) * _MAX_SHARE)
        return max(1, min(share, MAX_BLOCKS))

    def read_chain(self, head: BlockKey, block: BlockId, max_blocks: int) -> tuple[BlockKey, ...]:
        """Return the keys of the value that starts in ``block``, or none if it has more than ``max_blocks``."""
        generation = self.state.generation
        memory = generation.arena.data
        return read_keys(memory, head, block, generation.store.block_bytes, max_blocks)[1]

    def release_soon(self, store: Store, owner: OwnerId) -> None:
        """Release blocks only after the response, so that the work overlaps with the client preparing its next call."""

        def release_if_current() -> None:
            if store is self.state.store_or_none:
                self.release(owner)

        asyncio.get_running_loop().call_soon(release_if_current)
