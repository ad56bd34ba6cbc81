"""Hides erased blocks on a disk tier at once, before the background sweep has removed their records and bytes."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import compress

import numpy as np

from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.erasing.eraser import Eraser
from kvferry.kvstore.daemon.order.gate import Gate, find_certain_time, hash_tenant
from kvferry.kvstore.disk.dead_records import select_erased
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.key_table import NONE
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.disk.rows import TENANT, Mask, Rows, Slots, list_keys, split_words


class DiskFloors:
    """Decides which of a pool's blocks on disk count as erased. Event loop only.

    A request to erase data, such as a tenant's, sets a cutoff time called a *floor*. Matching blocks that were written before it
    must no longer be served.

    Attributes:
        stamp: Returns a new timestamp from the clock that all sidecars keep synchronized.
    """

    def __init__(self, gate: Gate, store: Store, eraser: Eraser) -> None:
        self.stamp = gate.order.clock.stamp
        self._gate = gate
        self._store = store
        self._eraser = eraser
        self._floors = gate.order.floors
        # A value (a byte string that a client has stored) can span many blocks, but only the first has the timestamp that shows
        # whether it was erased. This maps the most recently checked block to that first block, so that checking the next block
        # need not search for it again.
        self._last_head: dict[BlockKey, BlockKey] = {}

    def __bool__(self) -> bool:
        return bool(self._floors)

    def count_live(self, records: Sequence[Record], namespace: Namespace = NO_NAMESPACE) -> int:
        """Return how many leading blocks of a prefix on disk are still valid, stopping at the first erased one.

        ``records`` are the blocks' entries in the disk index. An entry without a tenant ID is attributed to ``namespace``, the
        cache namespace of the request that reads it.
        """
        cutoffs: dict[int, int] = {}
        for index, record in enumerate(records):
            if record.tenant not in cutoffs:
                root = None if record.parent else record.key
                tenant = record.tenant or hash_tenant(namespace)
                cutoffs[record.tenant] = self._floors.find_cutoff(self._store.weights, tenant, root)
            if record.turn < cutoffs[record.tenant]:
                return index
        return len(records)

    def is_dead_in_memory(self, key: BlockKey) -> bool:
        if self._gate.is_dead(key):
            return True
        return self._store.has_only_values and self._gate.is_dead(self._find_head(key))

    def find_put_stamp(self, key: BlockKey, tenant: int) -> int:
        """Return the timestamp to store on disk with the first block of a ``put_value`` entry, or 0 for any other block.

        A delete or erase applies only to data older than itself. So this is the time of the client's put, and not of the later
        disk write. Otherwise the entry would survive a delete that was issued between the two but arrived late.
        """
        version = self._gate.read_version(key) if self._gate.state.store_or_none is self._store else None
        if version is None or not version.stamp:
            return 0
        return max(version.stamp, self._floors.find_cutoff(self._store.weights, tenant, key))

    def note_removal(self, record: Record) -> None:
        if not self.count_live((record,)):
            self._eraser.count(self._store.weights, record.tenant, 1)

    def note_removals(self, rows: Rows, slots: Slots) -> None:
        """Do :meth:`note_removal` for the records in ``slots``, which the running erase is about to remove."""
        erased = slots[self._select_doomed(rows, slots)]
        distinct, counts = np.unique(rows[erased, TENANT], return_counts=True)
        for tenant, num_blocks in zip(distinct.tolist(), counts.tolist(), strict=True):
            self._eraser.count(self._store.weights, tenant, num_blocks)

    def skip_doomed(self, index: DiskIndex, keys: Collection[BlockKey]) -> Collection[BlockKey]:
        """Return ``keys`` without those whose records a pending erase will remove, or that have nothing left on disk.

        That erase removes them in bulk and in pieces, whereas deleting a key removes all of its descendants at once.
        """
        if not keys or not self._eraser.pending:
            return keys
        listed = list(keys)
        words = split_words(listed)
        slots = index.slots.find_all(words)
        is_doomed = self._select_doomed(index.slots.rows, slots)
        is_missing = slots == NONE
        is_doomed[is_missing] = True
        children = index.find_first_children(words[is_missing])
        has_live_child = (children != NONE) & ~self._select_doomed(index.slots.rows, children)
        is_doomed[np.flatnonzero(is_missing)[has_live_child]] = False
        return list(compress(listed, ~is_doomed))

    def select_surviving_copies(self, rows: Rows) -> Mask:
        """Return a mask of the erased records ``rows`` whose blocks may stay in memory after the sweep of memory.

        Such a block was either cached again after the erase, or has another tenant in memory, such as none.
        """
        order = self._gate.order
        until = min((find_certain_time(order, floor) for floor in self._eraser.pending), default=-math.inf)
        found = self._store.find(list_keys(rows))
        is_found = np.array([block is not None for block in found], np.bool_)
        blocks = [block for block in found if block is not None]
        stored_at, namespaces = self._store.ask(lambda pool, _: pool.read_origins(blocks))
        tenants = np.array(list(map(hash_tenant, namespaces)), np.uint64)
        is_found[is_found] = (np.array(stored_at) > until) | (tenants != rows[is_found, TENANT])
        return is_found

    def sweep_again(self) -> None:
        self._eraser.repeat()

    def discard_unnamed(self, records: Sequence[Record]) -> None:
        """Evict the in-memory copies of the erased disk ``records``, if memory does not record their tenant (namespace).

        An erase selects blocks in memory by their tenant, so it would miss these copies. An example is a pinned prefix that was
        restored from disk after a restart.
        """
        keys = [each.key for each in records if each.tenant and (block := self._store.peek(each.key)) and not block.namespace]
        if keys and self._gate.state.store_or_none is self._store:
            self._gate.discard_all(keys)

    def _select_doomed(self, rows: Rows, slots: Slots) -> Mask:
        return select_erased(rows, slots, self._eraser.pending, self._store.weights)

    def _find_head(self, key: BlockKey) -> BlockKey:
        """Follow the parents of the block ``key``, and return the key of the first block in that chain.

        A value in the client's key-value store is kept as a chain of blocks. Only the first has the write timestamp, which is
        needed to tell whether the value has since been replaced or deleted.
        """
        head = key
        for _ in range(self._store.layout.blocks):
            head = self._last_head.get(head, head)
            if (block := self._store.peek(head)) is None or block.parent is None:
                break
            head = block.parent
        self._last_head = {key: head}
        return head
