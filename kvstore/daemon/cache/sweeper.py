"""Frees a pool's obsolete blocks in the background. Until then, ``gate.py`` hides them from readers.

A block is obsolete once a client has overwritten or deleted its key, or a bulk erase, such as that of a tenant, covers it.

An obsolete block leaves memory only after its descendants, because it is what hides them. If much of the pool stays, the sweep
evicts no faster than the directory and the lower tiers can follow the pool's journal. They would otherwise have to list the whole
pool again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import compress

from kvferry.common.pacing import pace, pace_slices
from kvferry.common.supervisor import essential
from kvferry.common.waiting import wait_for_event
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.order.gate import MAX_DISCARDED, Gate, find_certain_time, hash_tenant
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.disk.dead_records import Cutoffs
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.key_table import NONE
from kvferry.kvstore.disk.records import NO_TENANT
from kvferry.kvstore.disk.rows import TENANT, split_words
from kvferry.kvstore.order.changes import STAMP, ChangeLog, list_heads
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.messages import TierErasure
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import count_max_events
from kvferry.kvstore.pool.tree import SCAN_BLOCKS
from kvferry.kvstore.value_heads import select_marked

_BATCH_SECONDS = 0.1
_RETRY_SECONDS = 0.5
_JOURNAL_SECONDS = 1.0  # Evictions take at least this long to fill the pool's journal, which its readers poll more often.
_SLICE = 256  # Checking this many keys blocks the event loop for a few milliseconds.


class Sweeper:
    """Removes data from a pool's memory and disk once it has been replaced, deleted or erased anywhere in the cluster.

    Use this class only on the event loop.
    """

    def __init__(self, state: PoolState, gate: Gate, disk: DiskTier | None) -> None:
        self._state = state
        self._gate = gate
        self._disk = disk
        self._order = gate.order
        self._logs = (*gate.order.logs, gate.order.late, gate.order.recovered)
        self._changed = gate.order.watch()
        self._held: dict[BlockKey, None] = {}  # Deleted or erased blocks that cannot be freed yet, because they are in use.
        self._num_unscanned = 0  # The blocks ahead of the running scan, less those that its current step has evicted.
        self._takes_nearly_all = False  # Whether that scan leaves fewer blocks than the pool's journal has events.
        self._order.on_floor.append(self._void_writes)
        self._eraser = Eraser("memory", gate.order, self._apply_floors, amend=self._amend_report)

    async def run(self) -> None:
        """Remove stale blocks from memory and disk, until this task is cancelled.

        A block is stale if its data was overwritten, deleted by key, or erased in bulk, for example for a whole tenant.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._eraser.run())
            group.create_task(self._sweep_memory())
            group.create_task(self._sweep_disk())

    def _amend_report(self, floor: Floor, report: TierErasure) -> TierErasure:
        store = self._state.store_or_none
        scope = floor.scope
        if store is None:
            return TierErasure("memory", is_done=True)
        num_unattributed = 0
        if scope.tenant and scope.weights in ("", store.weights):
            num_unattributed = store.ask(lambda pool, _: pool.quotas.blocks(NO_NAMESPACE))
        is_done = report.is_done and not self._held and not store.has_void_holds()
        num_left = 0 if is_done else self._num_unscanned + len(self._held)
        return replace(report, is_done=is_done, num_unattributed=num_unattributed, num_left=num_left)

    def _void_writes(self) -> None:
        """Keep the writes, restores and transfers that began before an erase from adding their blocks to the cache."""
        if (store := self._state.store_or_none) is not None:
            store.void_holds(self._gate.is_erased_since)

    @essential("the removal of deleted blocks from memory")
    async def _sweep_memory(self) -> None:
        positions = dict.fromkeys(self._logs, 1)
        while True:
            self._changed.clear()
            async for stamps in pace(self._read_changes(positions)):
                await self._discard(partial(self._select_dead, stamps))
            async for held in pace_slices(list(self._held), _SLICE):
                await self._discard(partial(self._select_dead, held))
            await asyncio.sleep(_BATCH_SECONDS)
            await wait_for_event(self._changed, _RETRY_SECONDS if self._held else None)

    @essential("the removal of erased blocks from memory")
    async def _apply_floors(self, cutoffs: Cutoffs) -> None:
        version = self._order.floors.version
        if all(floor.scope.marker for floor in cutoffs):
            await asyncio.sleep(_BATCH_SECONDS)  # The remove_all of this sidecar's own client evicts its values sooner.
        for floor in cutoffs:
            if (store := self._state.store_or_none) is not None and store.ask(lambda pool, _: len(pool.stored())):
                await self._apply_floor(store, floor)
            self._eraser.finish(floor)
            self._changed.set()  # Blocks that were in use are retried like deleted ones.
        self._gate.swept_version = version

    async def _apply_floor(self, store: Store, floor: Floor) -> None:
        scope = floor.scope
        if scope.weights not in ("", store.weights) or (scope.marker and not store.has_only_values):
            return
        if scope.tenant is None:
            await self._scan(store, floor, None)
            return
        last = None
        while tenants := store.ask(partial(_list_tenants, last)):
            for tenant in tenants:
                if hash_tenant(tenant) == scope.tenant:
                    await self._scan(store, floor, tenant)
            last = tenants[-1]
            await asyncio.sleep(0)

    async def _scan(self, store: Store, floor: Floor, tenant: Namespace | None) -> None:
        """Discard the blocks of ``tenant``, or of all tenants, that lie below ``floor``. Stop once none can be left."""

        def count_left(pool: BlockPool, _: float) -> int:
            has_blocks = len(pool.stored()) if tenant is None else pool.quotas.blocks(tenant)
            return pool.num_touched - start if has_blocks else 0

        def count_others(pool: BlockPool, _: float) -> int:
            return 0 if tenant is None else len(pool.stored()) - pool.quotas.blocks(tenant)

        self._takes_nearly_all = not floor.scope.marker and store.ask(count_others) < count_max_events(store.layout.blocks)
        start = 0
        while store is self._state.store_or_none and (num_left := store.ask(count_left)) > 0:
            self._num_unscanned = num_left
            await self._sweep_range(store, floor, tenant, start)
            start += SCAN_BLOCKS
            await asyncio.sleep(0)
        self._num_unscanned = 0
        self._takes_nearly_all = False

    async def _sweep_range(self, store: Store, floor: Floor, tenant: Namespace | None, start: int) -> None:
        """Do one step of :meth:`_scan`. Only the blocks that were stored around or after the erase are checked one by one."""
        scope = floor.scope
        certain_time = find_certain_time(self._order, floor)

        def list_certain() -> list[BlockKey]:
            keys = store.ask(lambda pool, _: pool.list_keys(start, SCAN_BLOCKS, tenant, until=certain_time))
            return self._skip_named_on_disk(keys) if tenant == NO_NAMESPACE else keys

        await self._discard(list_certain, scope)
        later = store.ask(lambda pool, _: pool.list_keys(start, SCAN_BLOCKS, tenant, after=certain_time))
        if scope.marker:
            later = select_marked(later, scope.marker)
        async for keys in pace_slices(later, _SLICE):
            await self._discard(partial(self._gate.select_removed, keys, scope), scope)

    def _skip_named_on_disk(self, keys: list[BlockKey]) -> list[BlockKey]:
        """Return ``keys`` without the blocks whose tenant is recorded on the disk."""
        if self._disk is None or (index := self._disk.index()) is None:
            return keys
        slots = index.slots.find_all(split_words(keys))
        return list(compress(keys, (slots == NONE) | (index.slots.rows[slots, TENANT] == NO_TENANT)))

    def _select_dead(self, keys: Iterable[BlockKey]) -> list[BlockKey]:
        """Return those of ``keys`` whose data has been replaced, deleted or erased."""
        listed = list(keys)
        for key in listed:
            self._held.pop(key, None)
        return self._gate.select_dead(listed)

    async def _discard(self, list_dead: Callable[[], list[BlockKey]], scope: Scope | None = None) -> None:
        """Evict dead blocks and their descendants in pieces, and count them for the erase of ``scope``.

        ``list_dead`` is called before each piece, because a key may have been stored again in between. The count includes the
        blocks that cannot be freed yet because they are in use.
        """
        store = self._state.store_or_none
        is_complete = False
        while not is_complete and store is not None and store is self._state.store_or_none and (dead := list_dead()):
            num_discarded = self._gate.discard(dead)
            is_complete = num_discarded < MAX_DISCARDED
            if is_complete:
                held = [key for key, block in zip(dead, store.find(dead), strict=True) if block is not None]
                self._held.update(dict.fromkeys(held))
                num_discarded += len(held)
            if scope is not None:
                self._eraser.num_erased[scope] += num_discarded
                self._num_unscanned = max(0, self._num_unscanned - num_discarded)
            if scope is not None or not is_complete:
                await self._wait_for_readers(store, num_discarded)

    async def _wait_for_readers(self, store: Store, num_discarded: int) -> None:
        """Let the readers of the pool's journal follow some evictions, because one that falls behind must list the whole pool.

        That is costly only if much stays, so an erase that takes nearly all blocks waits for the disk tier alone.
        """
        if self._disk is not None:
            await self._disk.catch_up()
        fraction = 0.0 if self._takes_nearly_all else num_discarded / count_max_events(store.layout.blocks)
        await asyncio.sleep(fraction * _JOURNAL_SECONDS)

    @essential("the removal of deleted blocks from disk")
    async def _sweep_disk(self) -> None:
        """Keep removing from disk the key-value entries that clients have since overwritten or deleted.

        Bulk deletions, such as of a tenant's data, are handled by the disk tier itself.
        """
        if (disk := self._disk) is None:
            return
        changed = self._order.watch()
        followed = None
        positions: dict[ChangeLog, int] = {}
        left: dict[BlockKey, int] = {}
        while True:
            await wait_for_event(changed, None if self._order.is_empty else 2 * _RETRY_SECONDS)
            await asyncio.sleep(_BATCH_SECONDS)
            changed.clear()
            if (index := disk.index()) is None:
                continue
            if index is not followed:
                followed = index
                positions = dict.fromkeys(self._logs, 1)
            started = self._order.clock.stamp()
            left = await self._remove_from_disk(disk, index, left) if left else {}
            for stamps in self._read_changes(positions):
                left |= await self._remove_from_disk(disk, index, stamps)
            store = self._state.store_or_none
            if store is not None and disk.index() is index and disk.is_whole and disk.stored() is not store:
                gaps = self._gate.update_disk_gaps(store)
                gaps.applied = max(gaps.applied, min(left.values()) - 1) if left else started

    async def _remove_from_disk(self, disk: DiskTier, index: DiskIndex, stamps: dict[BlockKey, int]) -> dict[BlockKey, int]:
        """Durably delete outdated values from disk.

        ``stamps`` maps the key of each value's first block to the time of its latest put or delete, and a disk copy from before
        that time is outdated. Return the entries whose copy could not be deleted yet, because it is in use.
        """

        def has_old_record(head: BlockKey) -> bool:
            record = index.get(head)
            return record is not None and record.turn < stamps[head]

        def has_unsynced_removal(head: BlockKey) -> bool:
            return is_open and head not in index and disk.may_have(head)

        is_open = disk.is_whole and self._state.store_or_none is not None
        dead = [head for head in stamps if has_old_record(head) or has_unsynced_removal(head)]
        if not dead or disk.index() is not index:
            await asyncio.sleep(0)
            return {}
        # Drop the deleted or overwritten entries from memory first, because the disk tier does not delete a block that is still
        # in memory.
        await self._discard(partial(self._select_dead, dead))
        await disk.delete(dead)
        return {head: stamps[head] for head in dead if has_old_record(head)}

    def _read_changes(self, positions: dict[ChangeLog, int]) -> Iterator[dict[BlockKey, int]]:
        """Read the logs of clients' puts and deletes from ``positions`` on, and advance those. Yield when each value was changed.

        A value can span several blocks, so each batch identifies it by the key of its first block. Changes made through this
        pool are left out.
        """
        for changes, position in positions.items():
            end = changes.end
            for start in range(max(position, changes.start), end, _SLICE):
                rows, origins = changes.read(start, min(start + _SLICE, end))
                rows = rows[origins != self._gate.origin]
                yield dict(zip(list_heads(rows), rows[:, STAMP].tolist(), strict=True))
            positions[changes] = end


def _list_tenants(after: Namespace | None, pool: BlockPool, _: float) -> list[Namespace]:
    return pool.list_tenants(after, _SLICE)
