"""In-memory index and slot allocator of the disk tier.

Eviction is LRU among leaf blocks, because a block is useless without its ancestors. A tenant at its quota evicts one of its own
blocks for each new one.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from enum import IntEnum
from types import MappingProxyType

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.records import NOBODY, Record
from kvferry.kvstore.pool.deadlines import Deadlines
from kvferry.kvstore.pool.journal import Journal, Removal, Stored
from kvferry.tail_keys import is_tail

__all__ = ["DiskIndex", "Keep", "SlotBusyError"]

_LEVEL_SHIFT = 64  # Sequence numbers have 64 bits.


class Keep(IntEnum):
    """How strongly the disk keeps a prefix. A block is evicted only if none of a lower level can be."""

    NORMAL = 0
    RETAINED = 1
    PINNED = 2


class SlotBusyError(Exception):
    """The block that would be evicted next is still being written."""


class DiskIndex:
    """Maps block keys to disk slots, and logs insertions and evictions in ``journal``.

    Args:
        slots: Number of slots on disk.
        records: Existing records. If two have the same key, the newer one wins.
        quotas: Block limits by tenant ID.
        allocated: The slots that may be used before :meth:`add_slots`. By default, all.
    """

    def __init__(
        self,
        slots: int,
        records: Iterable[Record] = (),
        quotas: Mapping[int, int] = MappingProxyType({}),
        allocated: Iterable[int] | None = None,
    ) -> None:
        self.journal = Journal()
        self.on_remove: Callable[[Record], None] = lambda record: None
        """Called with each record that is evicted or forgotten."""
        self._records: dict[BlockKey, Record] = {}
        self._slots: list[Record | None] = [None] * slots
        self._used: dict[BlockKey, int] = {}  # Sequence number of each block's latest use.
        self._free: list[int] = []  # A min-heap, so that consecutive blocks get adjacent slots and share one write.
        self._locked: set[int] = set()
        self._num_children: Counter[BlockKey] = Counter()  # Includes parents that are not on disk.
        self._num_tails: Counter[BlockKey] = Counter()
        # Leaves in LRU order: one queue per tenant with a quota, and one under None for all other tenants.
        self._leaves: dict[int | None, Deadlines[BlockKey]] = {tenant: Deadlines() for tenant in (None, *quotas)}
        self._kept: dict[BlockKey, Keep] = {}
        self._quotas = quotas
        self._blocks = dict.fromkeys(quotas, 0)
        self._sequence = 0
        for record in sorted(records, key=lambda record: record.turn):
            if record.slot < slots:
                self.forget(record.key)
                self._add(record)
                self._sequence = record.turn
        taken = {record.slot for record in self._records.values()}
        self._free = sorted(slot for slot in (range(slots) if allocated is None else allocated) if slot not in taken)

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, key: object) -> bool:
        return key in self._records

    @property
    def slots(self) -> Sequence[Record | None]:
        """A live view of each slot's record."""
        return self._slots

    @property
    def num_children(self) -> Mapping[BlockKey, int]:
        """A live view of the number of children on disk of each key that has any."""
        return self._num_children

    @property
    def num_tails(self) -> Mapping[BlockKey, int]:
        """A live view of how many children of a prefix's key begin a tail, for each key that has any."""
        return self._num_tails

    @property
    def num_free(self) -> int:
        """The number of blocks that can be placed without evicting any."""
        return len(self._free)

    def add_slots(self, slots: Iterable[int]) -> None:
        """Make newly allocated slots available."""
        for slot in slots:
            self._free_slot(slot)

    def lock(self, slot: int) -> None:
        """Keep a slot from being reused while it is written, even if its block is forgotten."""
        self._locked.add(slot)

    def unlock(self, slot: int) -> None:
        """End :meth:`lock`."""
        self._locked.remove(slot)
        if self._slots[slot] is None:
            self._free_slot(slot)

    def set_checksum(self, record: Record, checksum: int) -> Record:
        """Replace a current record with one that has ``checksum``, and return that."""
        record = Record(record.slot, record.key, record.parent, checksum, record.turn, record.tenant)
        self._records[record.key] = self._slots[record.slot] = record
        return record

    def get(self, key: BlockKey) -> Record | None:
        """Return a block's record without marking it as used."""
        return self._records.get(key)

    def keys(self) -> list[BlockKey]:
        """Return all keys on disk, in the order in which they were written."""
        return list(self._records)

    def records(self) -> dict[BlockKey, Record]:
        """Return a snapshot of all records, by key."""
        return dict(self._records)

    def find(self, keys: Sequence[BlockKey]) -> tuple[Record, ...]:
        """Return the records of the longest prefix of ``keys`` that is on disk, and mark them as used."""
        found = []
        for key in keys:
            record = self._records.get(key)
            if record is None:
                break
            self.use(key)
            found.append(record)
        return tuple(found)

    def use(self, key: BlockKey) -> None:
        """Mark a block as most recently used, if it is on disk."""
        record = self._records.get(key)
        if record is not None:
            self._sequence += 1
            self._used[key] = self._sequence
            self._queue_if_leaf(record)

    def keep(self, key: BlockKey, level: Keep) -> None:
        """Set the level of the prefix that ends at ``key``, which need not be on disk yet."""
        if level:
            self._kept[key] = level
        else:
            self._kept.pop(key, None)
        if (record := self._records.get(key)) is not None:
            self._queue_if_leaf(record)

    def place(self, block: Stored, checksum: int, tenant: int = NOBODY) -> Record | None:
        """Allocate a slot for a new block, evicting another block if the disk is full or the tenant is at its quota.

        Returns None if only the block's own ancestors could be evicted, or if the tenant is at its quota and the parent is not
        on disk. A prefix that is longer than the quota therefore keeps its first blocks. Raises SlotBusyError if the slot
        that is needed is locked.
        """
        before = None if block.parent is None else self._records.get(block.parent)
        if tenant == NOBODY and before is not None:
            tenant = before.tenant  # No request has used the block yet, but a whole prefix belongs to one tenant.
        at_quota = tenant in self._quotas and self._blocks[tenant] >= self._quotas[tenant]
        if at_quota and block.parent is not None and before is None:
            return None
        if block.parent is not None:
            self._add_child(block.parent)
        try:
            if at_quota or not self._free:
                oldest = self._find_oldest((tenant,) if at_quota else self._leaves)
                if oldest is None:
                    return None
                if self._records[oldest].slot in self._locked:
                    raise SlotBusyError
                slot = self._remove(oldest).slot
            else:
                slot = heapq.heappop(self._free)
            self._sequence += 1
            record = Record(slot, block.key, block.parent, checksum, self._sequence, tenant)
            self._add(record)
            return record
        finally:
            if block.parent is not None:
                self._remove_child(block.parent)

    def keep_to_quotas(self) -> list[Record]:
        """Evict and return the records that exceed their tenants' quotas, which may have been lowered since the last run."""
        evicted = []
        for tenant, limit in self._quotas.items():
            while self._blocks[tenant] > limit and (oldest := self._find_oldest((tenant,))) is not None:
                evicted.append(self._remove(oldest))
        for record in evicted:
            self._free_slot(record.slot)
        return evicted

    def forget(self, key: BlockKey) -> Record | None:
        """Free a block's slot and return its record, or None if it is not on disk."""
        if key not in self._records:
            return None
        record = self._remove(key)
        self._free_slot(record.slot)
        return record

    def forget_from(self, keys: Iterable[BlockKey], kept: Container[BlockKey] = ()) -> list[Record]:
        """Free the slots of ``keys`` and all their descendants except ``kept``, and return the removed records.

        O(blocks) if there are descendants.
        """
        seen, num_visited = set(keys), 0
        found = [self.forget(key) for key in seen if key not in kept]
        while len(seen) > num_visited and any(key in self._num_children for key in seen):
            num_visited = len(seen)  # One pass usually finds them all, because children are written after their parents.
            for key, record in list(self._records.items()):
                if record.parent in seen:
                    seen.add(key)
                    if key not in kept:
                        found.append(self.forget(key))
        return [record for record in found if record is not None]

    def check_invariants(self) -> None:
        """Raise AssertionError if the index is inconsistent."""
        slots = [record.slot for record in self._records.values()]
        _require(len({*slots, *self._free}) == len(slots) + len(self._free), "each slot must be free or hold one block")
        _require(self._locked.isdisjoint(self._free), "a locked slot must not be free")
        parents = Counter(record.parent for record in self._records.values() if record.parent is not None)
        _require(parents == self._num_children, "child counts must match the parent links")
        for key, record in self._records.items():
            _require((self._get_leaves(record).get(key) is None) == (key in parents), "exactly the leaves must be evictable")
        _require(self._used.keys() == self._records.keys(), "each record must have a time of last use")
        num_leaves = len(self._records.keys() - parents.keys())
        _require(sum(map(len, self._leaves.values())) == num_leaves, "the eviction queues must have no stale entries")
        usage = Counter(record.tenant for record in self._records.values())
        _require(self._blocks == {tenant: usage[tenant] for tenant in self._quotas}, "tenant usage must match the records")
        for leaves in self._leaves.values():
            leaves.check_invariants()

    def _free_slot(self, slot: int) -> None:
        if slot not in self._locked:
            heapq.heappush(self._free, slot)

    def _add(self, record: Record) -> None:
        self._records[record.key] = self._slots[record.slot] = record
        self.journal.stored(record.key, record.parent)
        self._used[record.key] = record.turn
        if record.tenant in self._blocks:
            self._blocks[record.tenant] += 1
        self._queue_if_leaf(record)
        if record.parent is not None:
            self._add_child(record.parent)
            self._count_tail(record.key, record.parent, 1)

    def _remove(self, key: BlockKey) -> Record:
        """Remove and return a record. The caller must reuse or free its slot."""
        record = self._records.pop(key)
        self._slots[record.slot] = None
        self.journal.removed(key, Removal.NEEDED)
        self.on_remove(record)
        del self._used[key]
        if record.tenant in self._blocks:
            self._blocks[record.tenant] -= 1
        self._get_leaves(record).drop(key)
        if record.parent is not None:
            self._remove_child(record.parent)
            self._count_tail(key, record.parent, -1)
        return record

    def _count_tail(self, key: BlockKey, parent: BlockKey, change: int) -> None:
        if is_tail(key) and not is_tail(parent):
            self._num_tails[parent] += change
            if not self._num_tails[parent]:
                del self._num_tails[parent]

    def _queue_if_leaf(self, record: Record) -> None:
        if (key := record.key) not in self._num_children:
            self._get_leaves(record).set(key, (self._kept.get(key, 0) << _LEVEL_SHIFT) + self._used[key])

    def _get_leaves(self, record: Record) -> Deadlines[BlockKey]:
        """Return the eviction queue for the record's tenant."""
        return self._leaves.get(record.tenant, self._leaves[None])

    def _find_oldest(self, tenants: Iterable[int | None]) -> BlockKey | None:
        """Return the least recently used leaf of these tenants, or None."""
        leaves = [first for tenant in tenants if (first := self._leaves[tenant].first()) is not None]
        return min(leaves, key=lambda end: end[1])[0] if leaves else None

    def _add_child(self, parent: BlockKey) -> None:
        self._num_children[parent] += 1
        if parent in self._records:
            self._get_leaves(self._records[parent]).drop(parent)

    def _remove_child(self, parent: BlockKey) -> None:
        self._num_children[parent] -= 1
        if not self._num_children[parent]:
            del self._num_children[parent]
            if parent in self._records:
                self._queue_if_leaf(self._records[parent])


def _require(condition: bool, what: str) -> None:
    if not condition:
        raise AssertionError(what)
