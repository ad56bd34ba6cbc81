"""Zeroes a pool's free blocks after an erase. They keep their last contents, which any process that maps the pool can read."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.erasing.eraser import Eraser, wait_for_tier
from kvferry.kvstore.daemon.pools.cache import CachePool
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.tiers.slots import BATCH_BYTES, SlotBuffer, count_batch_slots
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.value_heads import VALUES_MODEL
from kvferry.types import BlockId

_ARENA_REGION = 0
_PAUSE_SECONDS = 0.001  # The pause after zeroing each BATCH_BYTES, which leaves the event loop about half of its time.
# After a client's remove_all, zeroing starts later and runs slower than after an operator's erase. No caller waits for it, and
# the following puts overwrite many of the blocks anyway.
_UNHURRIED_START_SECONDS = 5.0
_UNHURRIED_PAUSE_SECONDS = 0.025
_POLL_SECONDS = 0.1
_PATIENCE_SECONDS = 30.0


class FreeMemory:
    """Zeroes a pool's free blocks after an erase. It runs on the event loop, so nothing can allocate a block meanwhile.

    It starts once the memory and disk tiers report that they have evicted the erased blocks.
    """

    def __init__(self, node: CachePool) -> None:
        self._node = node
        self._waiting_since: float | None = None
        # The operator-requested erases that were known when the current pass of zeroing began. Comparing with this set shows
        # whether another erase has arrived during the pass.
        self._erases: set[Floor] = set()
        self._checked_version = 0
        self.run = Eraser("free memory", node.order, self._sweep, self._describe_obstacle).run

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        node = self._node
        self._erases = self._list_erases()
        is_awaited = not all(floor.scope.marker for floor in cutoffs)
        while (store := node.store_or_none) is not None and not node.is_engine_managed:
            if not is_awaited:
                if not store.fingerprint.model.startswith(VALUES_MODEL):
                    return
                await asyncio.sleep(_UNHURRIED_START_SECONDS)
            self._waiting_since = node.clock.now()
            await wait_for_tier(node.order, "memory", cutoffs)
            self._waiting_since = None
            # Before zeroing, wait for the disk tier to apply the erase too, because that can free more blocks in memory. Some
            # restored blocks have their tenant recorded only on disk, so it is the disk tier that recognizes them as erased and
            # evicts them from memory.
            await wait_for_tier(node.order, "disk", cutoffs)
            await self._zero_pool(store, is_awaited=is_awaited)
            if store is node.store_or_none:
                return
        # An erase must zero the freed KV in memory, which is not possible while the pool switches to another model or layout. The
        # switch does not clear those bytes, so raise to make the caller retry.
        if store is None and node.last_worker is not None and not node.is_engine_managed:
            raise PeerUnavailableError("the pool is changing its format", why="it is zeroed once an engine has attached")

    async def _zero_pool(self, store: Store, *, is_awaited: bool) -> None:
        if store is not self._node.store_or_none:
            return
        self._node.last_generation.regions.memory(_ARENA_REGION)[store.layout.pool_bytes :] = 0
        unsealed = await self._zero_free(store, range(store.layout.blocks), is_awaited=is_awaited)
        version = self._node.order.floors.version
        self._waiting_since = self._node.clock.now()
        # Blocks that a writer has allocated but not cached yet may still contain erased bytes, so poll until each is cached or
        # can be zeroed. Stop if a new erase arrives, because that starts another pass over all blocks.
        while unsealed and not (self._has_later_erase() if is_awaited else version != self._node.order.floors.version):
            await asyncio.sleep(_POLL_SECONDS)
            unsealed = await self._zero_free(store, unsealed, is_awaited=is_awaited)
        self._waiting_since = None

    async def _zero_free(self, store: Store, blocks: Sequence[int], *, is_awaited: bool) -> list[BlockId]:
        """Zero those of ``blocks`` that are free, and return those that are allocated but not cached yet.

        The returned blocks may still contain erased data, because their writer may not have overwritten them.
        """
        step = count_batch_slots(store.layout.block_bytes)
        zeros = SlotBuffer(store.layout, store.layout.block_bytes, step)
        unsealed: list[BlockId] = []
        pause = _PAUSE_SECONDS if is_awaited else _UNHURRIED_PAUSE_SECONDS
        for first in range(0, len(blocks), step):
            if store is not self._node.store_or_none or (not is_awaited and self._has_later_erase()):
                return []
            free, held = store.ask(partial(_split_uncached, blocks[first : first + step]))
            unsealed += held
            if free:
                zeros.empty(self._node.last_generation.regions.memory(_ARENA_REGION), free)
            await asyncio.sleep(pause * len(free) * store.layout.block_bytes / BATCH_BYTES)
        return unsealed

    def _list_erases(self) -> set[Floor]:
        return {floor for floor in self._node.order.floors if not floor.scope.marker}

    def _has_later_erase(self) -> bool:
        version = self._node.order.floors.version
        if version != self._checked_version and self._list_erases() != self._erases:
            return True
        self._checked_version = version
        return False

    def _describe_obstacle(self) -> str:
        if self._waiting_since is None or self._node.clock.now() - self._waiting_since < _PATIENCE_SECONDS:
            return ""
        return "requests still hold blocks, which are zeroed once released (see `kvferry blocks --held`)"


def _split_uncached(blocks: Sequence[int], pool: BlockPool, _: float) -> tuple[list[BlockId], list[BlockId]]:
    """Return two lists of the ``blocks`` that are not in the prefix cache: the free ones and the allocated ones."""
    uncached = [block for block in map(pool.slots.__getitem__, blocks) if block.key is None]
    return [block.id for block in uncached if not block.holders], [block.id for block in uncached if block.holders]
