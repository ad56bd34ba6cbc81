"""Zeroes a pool's free blocks after an erase. They keep their last contents, which any process that maps the pool can read."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.pools.cache import CachePool
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.tiers.slots import SlotBuffer, count_batch_slots
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.types import BlockId

_ARENA_REGION = 0
_PAUSE_SECONDS = 0.001  # after each batch, which leaves the event loop at least half of its time
_POLL_SECONDS = 0.1
_PATIENCE_SECONDS = 30.0


class FreeMemory:
    """Zeroes blocks on the event loop, where nothing can allocate them meanwhile.

    It starts once the sidecar's other reporters for memory and disks have evicted the dead blocks.
    """

    def __init__(self, node: CachePool) -> None:
        self._node = node
        self._waiting_since: float | None = None
        self.run = Eraser("free memory", node.order, self._sweep, self._describe_obstacle).run

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        node = self._node
        while (store := node.store_or_none) is not None and not node.is_engine_managed:
            if all(floor.scope.marker for floor in cutoffs) and not store.fingerprint.model.startswith(VALUES_MODEL):
                return
            self._waiting_since = node.clock.now()
            await self._wait_for_evictions("memory", cutoffs)
            self._waiting_since = None
            await self._wait_for_evictions("disk", cutoffs)  # It evicts the blocks whose tenant only it knows.
            await self._zero_pool(store)
            if store is node.store_or_none:
                return

    async def _wait_for_evictions(self, tier: str, floors: Iterable[Floor]) -> None:
        order = self._node.order
        for floor in floors:
            while order.floors.get(floor.scope) == floor:
                reports = (report(floor) for report in order.reporters)
                if all(each.is_done or each.problem for each in reports if each.tier == tier):
                    break
                await asyncio.sleep(_POLL_SECONDS)

    async def _zero_pool(self, store: Store) -> None:
        if store is not self._node.store_or_none:
            return
        self._node.last_generation.regions.memory(_ARENA_REGION)[store.layout.pool_bytes :] = 0
        unsealed = await self._zero_free(store, range(store.layout.blocks))
        version = self._node.order.floors.version
        self._waiting_since = self._node.clock.now()
        while unsealed and version == self._node.order.floors.version:  # A later floor's sweep visits them again.
            await asyncio.sleep(_POLL_SECONDS)
            unsealed = await self._zero_free(store, unsealed)
        self._waiting_since = None

    async def _zero_free(self, store: Store, blocks: Sequence[int]) -> list[BlockId]:
        """Zero those of ``blocks`` that are free, and return those that a writer holds and may not have overwritten."""
        step = count_batch_slots(store.layout.block_bytes)
        zeros = SlotBuffer(store.layout, store.layout.block_bytes, step)
        unsealed: list[BlockId] = []
        for first in range(0, len(blocks), step):
            if store is not self._node.store_or_none:
                return []
            free, held = store.ask(partial(_split_uncached, blocks[first : first + step]))
            unsealed += held
            if free:
                zeros.empty(self._node.last_generation.regions.memory(_ARENA_REGION), free)
            await asyncio.sleep(_PAUSE_SECONDS if free else 0)
        return unsealed

    def _describe_obstacle(self) -> str:
        if self._waiting_since is None or self._node.clock.now() - self._waiting_since < _PATIENCE_SECONDS:
            return ""
        return "requests still hold blocks, which are zeroed once released (see `kvferry blocks --held`)"


def _split_uncached(blocks: Sequence[int], pool: BlockPool, _: float) -> tuple[list[BlockId], list[BlockId]]:
    """Return the free and the held ones among those of ``blocks`` that have no key."""
    uncached = [block for block in map(pool.slots.__getitem__, blocks) if block.key is None]
    return [block.id for block in uncached if not block.holders], [block.id for block in uncached if block.holders]
