"""Zeroes a pool's free blocks after an erase. They keep their last contents, which any process that maps the pool can read.

Only the blocks that have been used since they were last zeroed are written. The others may not even have memory yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.daemon.blocks.slots import BATCH_BYTES, SlotBuffer, count_batch_slots
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.eraser import Eraser, wait_for_tier
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.order.floors import Floor
from kvferry.kvstore.order.messages import TierErasure
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.leftovers import Leftovers
from kvferry.types import BlockId

_PAUSE_SECONDS = 0.001  # The pause after zeroing each BATCH_BYTES, which leaves the event loop about half of its time.
# After a client's remove_all, zeroing starts later and runs slower than after an operator's erase. No caller waits for it, and
# the following puts overwrite many of the blocks anyway.
_UNHURRIED_START_SECONDS = 5.0
_UNHURRIED_PAUSE_SECONDS = 0.025
_POLL_SECONDS = 0.1
# An erase reports that it waits for held blocks once it has made no progress for this long.
_PATIENCE_SECONDS = 30.0


class FreeMemory:
    """Zeroes a pool's free blocks after an erase. It runs on the event loop, so nothing can allocate a block meanwhile.

    It starts once the memory and disk tiers report that they have evicted the erased blocks. ``leftovers`` says what
    the pool's earlier models and layouts may have written.
    """

    def __init__(self, state: PoolState, order: Order, leftovers: Leftovers) -> None:
        self._state = state
        self._order = order
        self._leftovers = leftovers
        self._is_awaited = False  # Whether the current pass is for an operator's erase, and not only for a remove_all.
        # The number of blocks that the current wait is for, and since when it has been that number.
        self._waiting: tuple[int, float] | None = None
        self._num_left = 0
        # The operator-requested erases that were known when the current pass of zeroing began. Comparing with this set shows
        # whether another erase has arrived during the pass.
        self._erases: set[Floor] = set()
        self._checked_version = 0
        self.run = Eraser("free memory", order, self._sweep, self._describe_obstacle, self._add_progress).run

    async def _sweep(self, cutoffs: Cutoffs) -> None:
        state = self._state
        self._erases = self._list_erases()
        self._is_awaited = not all(floor.scope.marker for floor in cutoffs)
        while (store := state.store_or_none) is not None:
            if not self._is_awaited:
                if not store.has_only_values:
                    return
                await asyncio.sleep(_UNHURRIED_START_SECONDS)
            await wait_for_tier(self._order, "memory", cutoffs, self._note_wait)
            self._waiting = None
            # Before zeroing, wait for the disk tier to apply the erase too, because that can free more blocks in memory. Some
            # restored blocks have their tenant recorded only on disk, so it is the disk tier that recognizes them as erased and
            # evicts them from memory.
            await wait_for_tier(self._order, "disk", cutoffs)
            await self._zero_pool(store)
            if store is state.store_or_none:
                return
        # An erase must zero the freed KV in memory, which is not possible while the pool switches to another model or layout. The
        # switch need not clear those bytes, so raise to make the caller retry.
        if store is None and state.last_worker is not None:
            raise PeerUnavailableError("the pool is changing its format", why="it is zeroed once an engine has attached")

    async def _zero_pool(self, store: Store) -> None:
        await self._zero_leftovers(store)
        unsealed = await self._zero_free(store, self._scan_unzeroed(store))
        version = self._order.floors.version
        # Blocks that a writer has allocated but not cached yet may still contain erased bytes, so poll until each is cached or
        # can be zeroed. Stop if a new erase arrives, because that starts another pass.
        while unsealed and not (self._has_later_erase() if self._is_awaited else version != self._order.floors.version):
            self._num_left = len(unsealed)
            self._note_wait(len(unsealed))
            await asyncio.sleep(_POLL_SECONDS)
            step = count_batch_slots(store.layout.block_bytes)
            batches = [unsealed[first : first + step] for first in range(0, len(unsealed), step)]
            unsealed = await self._zero_free(store, batches)
        self._waiting = None
        self._num_left = 0

    async def _zero_leftovers(self, store: Store) -> None:
        """Zero what earlier generations may have written. An allocated block is left to the pool's own record."""
        leftovers = self._leftovers
        num_usable = store.ask(lambda pool, _: pool.num_usable)
        await self._zero_free(store, self._scan_first(store, min(leftovers.num_blocks, num_usable)))
        # The bytes behind the last block have memory only once all blocks do.
        has_tail = leftovers.has_tail and num_usable == store.layout.blocks
        start = store.layout.pool_bytes
        while self._may_continue(store):
            piece = self._state.last_generation.arena[start : start + BATCH_BYTES]
            if not has_tail or not len(piece):
                leftovers.clear()
                return
            piece[:] = 0
            start += len(piece)
            await self._pause(len(piece))

    def _scan_first(self, store: Store, num_blocks: int) -> Iterator[Sequence[BlockId]]:
        step = count_batch_slots(store.layout.block_bytes)
        for start in range(0, num_blocks, step):
            self._num_left = num_blocks - start
            yield cast("Sequence[BlockId]", range(start, min(start + step, num_blocks)))

    def _scan_unzeroed(self, store: Store) -> Iterator[Sequence[BlockId]]:
        """Yield batches of the blocks that are not stored, but have been allocated since they were last zeroed."""
        step = count_batch_slots(store.layout.block_bytes)

        def list_next(start: int, pool: BlockPool, _: float) -> list[BlockId]:
            self._num_left = max(0, pool.num_touched - start)
            return pool.list_unzeroed(start, step)

        start = 0
        while blocks := store.ask(partial(list_next, start)):
            yield blocks
            start = blocks[-1] + 1

    async def _zero_free(self, store: Store, batches: Iterable[Sequence[BlockId]]) -> list[BlockId]:
        """Zero the free blocks of each batch, and return those that are allocated but not cached yet.

        The returned blocks may still contain erased data, because their writer may not have overwritten them.
        """
        block_bytes = store.layout.block_bytes
        zeros = SlotBuffer(store.layout, block_bytes, count_batch_slots(block_bytes))

        def mark_zeroed(blocks: Sequence[BlockId], pool: BlockPool, _: float) -> None:
            pool.mark_zeroed(blocks)

        unsealed: list[BlockId] = []
        for blocks in batches:
            if not self._may_continue(store):
                return []
            free, held = store.ask(partial(_split_uncached, blocks))
            unsealed += held
            if free:
                zeros.empty(self._state.last_generation.arena, free)
                store.ask(partial(mark_zeroed, free))
            await self._pause(len(free) * block_bytes)
        return unsealed

    async def _pause(self, nbytes: int) -> None:
        """Leave the event loop to other work after zeroing ``nbytes``."""
        seconds_per_batch = _PAUSE_SECONDS if self._is_awaited else _UNHURRIED_PAUSE_SECONDS
        await asyncio.sleep(seconds_per_batch * nbytes / BATCH_BYTES)

    def _may_continue(self, store: Store) -> bool:
        return store is self._state.store_or_none and (self._is_awaited or not self._has_later_erase())

    def _list_erases(self) -> set[Floor]:
        return {floor for floor in self._order.floors if not floor.scope.marker}

    def _has_later_erase(self) -> bool:
        version = self._order.floors.version
        if version != self._checked_version and self._list_erases() != self._erases:
            return True
        self._checked_version = version
        return False

    def _note_wait(self, num_blocks: int) -> None:
        if self._waiting is None or self._waiting[0] != num_blocks:
            self._waiting = num_blocks, self._state.clock.now()

    def _describe_obstacle(self) -> str:
        if self._waiting is None or self._state.clock.now() - self._waiting[1] < _PATIENCE_SECONDS:
            return ""
        return "requests still hold blocks, which are zeroed once released (see `kvferry blocks --held`)"

    def _add_progress(self, _: Floor, report: TierErasure) -> TierErasure:
        return report if report.is_done else replace(report, num_left=self._num_left)


def _split_uncached(blocks: Sequence[BlockId], pool: BlockPool, _: float) -> tuple[Sequence[BlockId], list[BlockId]]:
    """Return those of ``blocks`` that are not in the prefix cache: the free ones, and the allocated ones."""
    if pool.are_empty(blocks):
        return blocks, []
    uncached = [block for block in map(pool.slots.__getitem__, blocks) if block.key is None]
    return [block.id for block in uncached if not block.holders], [block.id for block in uncached if block.holders]
