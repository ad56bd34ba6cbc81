"""In-memory index and slot allocator of the disk tier.

Only leaf blocks are evicted, because a block is useless without its ancestors. A tenant at its quota evicts one of its own
blocks for each new one. All state is in flat arrays that take 92 bytes per slot, so the garbage collector never visits it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import islice
from types import MappingProxyType

import numpy as np

from kvferry.common.protocol.tail_keys import is_tail
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.free_slots import FreeSlots
from kvferry.kvstore.disk.key_table import NONE, Children
from kvferry.kvstore.disk.lifetimes import Lifetimes
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.records import NO_TENANT, Record
from kvferry.kvstore.disk.reported import ReportedKeys
from kvferry.kvstore.disk.rows import CHECKSUM, PARENT, TENANT, TURN, Rows, Slots, has_parent, list_keys, make_rows
from kvferry.kvstore.disk.victims import Victims
from kvferry.kvstore.pool.journal import Journal, Removal, Stored

_MAX_SIBLINGS_VISITED = 256
_NO_PARENT = bytes(KEY_BYTES)


class Keep(IntEnum):
    """How strongly the disk keeps a prefix. A block is evicted only if none of a lower level can be."""

    NORMAL = 0
    RETAINED = 1
    PINNED = 2


class SlotBusyError(Exception):
    """The block that would be evicted next is still being written."""


class DiskIndex:
    """Maps block keys to disk slots, and logs insertions and evictions in ``journal``.

    A *record* is the metadata of one stored block. A block's *parent* is the block before it in its prefix, and its *children*
    are those that directly follow it.

    To load a large index in steps, create it with ``allocated=()``, pass the records to ``slots.load``, connect them to their
    parents with :meth:`link`, and make the empty slots usable with :meth:`add_slots`. Meanwhile, another thread may use
    :meth:`get` and ``in``.

    Args:
        slots: Number of slots on disk. Each holds one block.
        records: The records of the blocks that are already on disk. If two have the same key, the newer one wins.
        quotas: Block limits by tenant ID.
        allocated: The slots that already have space in the files, and so may be written. By default, all do.
        lifetimes: Learns which blocks to evict. Without it, the least recently used ones go first.

    Attributes:
        slots: Each slot's record. Callers may change it only while they load the index.
        reported: The keys that this node has reported to the cluster directory.
        num_children: A live view of the number of children on disk of each key that has any.
        num_tails: Like ``num_children``, but counts only children that hold a hybrid model's sliding window or recurrent state
            (tails). Only a key's first 256 children are examined.
    """

    def __init__(
        self,
        slots: int,
        records: Iterable[Record] = (),
        quotas: Mapping[int, int] = MappingProxyType({}),
        allocated: Iterable[int] | None = None,
        lifetimes: Lifetimes | None = None,
    ) -> None:
        self.journal = Journal()
        self.on_remove: Callable[[Record], None] = lambda record: None
        """A callback that receives each record that is evicted or deleted from the index."""
        self.slots = RecordTable(slots)
        self.reported = ReportedKeys(self.slots)
        self._find = self.slots.find
        self._words = self.slots.rows.data  # A memoryview is faster than NumPy for reading single values.
        self._children = Children(self.slots.rows)
        self.num_children: Mapping[BlockKey, int] = _Counts(self.slots, self._children, tails_only=False)
        self.num_tails: Mapping[BlockKey, int] = _Counts(self.slots, self._children, tails_only=True)
        self._victims = Victims(slots, quotas, lifetimes)
        self._free = FreeSlots(slots)
        self._locked: set[int] = set()
        self._kept: dict[BlockKey, Keep] = {}
        self._quotas = quotas
        self._blocks = dict.fromkeys(quotas, 0)
        self._turn = 0
        if found := [record for record in records if record.slot < slots]:
            self.slots.load(*make_rows(found))
            self.link()
        self.add_slots(np.arange(slots) if allocated is None else allocated)

    def __len__(self) -> int:
        return self.slots.num_records

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self._find(key) != NONE

    @property
    def num_free(self) -> int:
        """The number of empty disk slots, which can take new blocks without an eviction."""
        return len(self._free)

    @property
    def is_writing(self) -> bool:
        """Whether any disk slot is locked because its block is being written."""
        return bool(self._locked)

    @property
    def last_turn(self) -> int:
        return self._turn

    def link(self) -> None:
        """Finish loading the index: link each block to the preceding block of its prefix, and make the blocks evictable.

        Call this only once. It takes time proportional to the number of disk slots.
        """
        table = self.slots
        rows = self.slots.rows
        for slots in map(table.list_used, table.list_chunks()):
            self._children.add_all(slots[(rows[slots, PARENT] | rows[slots, PARENT + 1]) != 0])
        for slots in map(table.list_used, table.list_chunks()):
            self._victims.load(rows, slots, self._children.select_leaves(slots))
            self._turn = max(self._turn, int(rows[slots, TURN].max(initial=0)))
            for tenant in self._blocks:
                self._blocks[tenant] += int(np.count_nonzero(rows[slots, TENANT] == np.uint64(tenant)))

    def add_slots(self, slots: Iterable[int] | Slots) -> None:
        """Add slots for which the disk files now have space to the free list, except those that already hold a block."""
        self._free.add_all(self.slots.select_empty(slots if isinstance(slots, np.ndarray) else np.fromiter(slots, np.int64)))

    def lock(self, slot: int) -> None:
        """Keep a slot from being reused while it is written, even if its block is deleted meanwhile."""
        self._locked.add(slot)

    def unlock(self, slot: int) -> None:
        """Allow a slot to be reused after its write has ended, and free it if its block was deleted meanwhile."""
        self._locked.remove(slot)
        if not self.slots.is_used(slot):
            self._free_slot(slot)

    def set_checksum(self, record: Record, checksum: int) -> Record:
        """Set the block checksum of a record that is still in the index, and return the updated record."""
        self._words[record.slot, CHECKSUM] = checksum
        return Record(record.slot, record.key, record.parent, checksum, record.turn, record.tenant)

    def get(self, key: BlockKey) -> Record | None:
        """Return a block's record without marking it as used."""
        return self.slots.get(key)

    def keys(self) -> list[BlockKey]:
        """Return all keys on disk, in the order in which they were written. O(slots)."""
        rows = self.slots.rows[self.slots.list_used(0, len(self.slots))]
        return list_keys(rows[np.argsort(rows[:, TURN], kind="stable")])

    def records(self) -> dict[BlockKey, Record]:
        """Return a snapshot of all records, by key. O(slots)."""
        return {key: self.slots.read(self._find(key)) for key in self.keys()}

    def list_children(self, key: BlockKey) -> list[BlockKey]:
        """Return the keys of the blocks whose parent is ``key``, which need not be on disk."""
        return list(map(self.slots.read_key, self._children.iterate(key)))

    def find_first_children(self, keys: Rows) -> Slots:
        """Return the slot of one child of each key, or NONE. Each row of ``keys`` is a key as two 64-bit words."""
        return self._children.find_firsts(keys)

    def select_leaves(self, slots: Slots) -> Slots:
        """Return those of ``slots`` whose blocks have no children."""
        return self._victims.select_leaves(slots)

    def get_ranks(self, slots: Slots) -> Slots:
        """Return the position in the eviction order of the block in each of the disk ``slots``.

        Of two blocks without children in the prefix tree, the one with the higher number is evicted later.
        """
        return self._victims.get_ranks(slots)

    def select_branches(self, slots: Slots) -> Slots:
        """Return those of ``slots`` whose blocks have siblings."""
        return self._children.select_branches(slots[has_parent(self.slots.rows[slots])])

    def select_forks(self, slots: Slots) -> Slots:
        """Filter the disk ``slots`` down to one block for each point where stored prefixes branch.

        A slot is kept if its block is the first of several children of the same parent block.
        """
        return self._children.select_forks(slots[has_parent(self.slots.rows[slots])])

    def find(self, keys: Sequence[BlockKey]) -> tuple[Record, ...]:
        """Return the records of the longest prefix of ``keys`` that is on disk, and mark them as used."""
        found = []
        for key in keys:
            if (slot := self._find(key)) == NONE:
                break
            self._victims.use(key, slot)
            found.append(self.slots.read(slot))
        return tuple(found)

    def use(self, key: BlockKey) -> bool:
        """Tell the disk's eviction policy that a block has entered host memory, and return whether the block is on disk."""
        self._victims.use(key, slot := self._find(key))
        return slot != NONE

    def release(self, key: BlockKey, class_: int) -> None:
        """Tell the disk's eviction policy that a block has left host memory, so that it can decide how long to keep it on disk.

        ``class_`` identifies the group of blocks with a similar history of use, from which the block's reuse is predicted.
        """
        self._victims.release(key, self._find(key), class_)

    def keep(self, key: BlockKey, level: Keep) -> None:
        """Set how strongly the prefix that ends at ``key`` is protected from eviction. It need not be on disk yet."""
        if level:
            self._kept[key] = level
        else:
            self._kept.pop(key, None)
        if (slot := self._find(key)) != NONE:
            self._victims.set_level(slot, level)

    def place(
        self, block: Stored, checksum: int, tenant: int = NO_TENANT, stamp: int = 0, *, is_backdated: bool = False
    ) -> Record | None:
        """Allocate a disk slot for a new block, and return its index record.

        If the disk is full or the tenant is at its quota, another block is evicted. Raises SlotBusyError if that block is still
        being written. Returns None in these cases:

        - The block is already on disk.
        - Making room would evict an earlier block of the same prefix.
        - The tenant is at its quota and the preceding block is not on disk. An oversized prefix thus keeps its first blocks.

        ``stamp`` is the record's write time. It is raised if needed to keep write times increasing, unless ``is_backdated`` is
        set.
        """
        # A disk record stores "no parent" as a key of zeros, so a parent with that key counts as none.
        parent = None if block.parent == _NO_PARENT else block.parent
        before = NONE if parent is None else self._find(parent)
        if tenant == NO_TENANT and before != NONE:
            # A block that no request has used yet has no tenant. It takes its parent's, because a prefix belongs to one tenant.
            tenant = self._get_tenant(before)
        at_quota = tenant in self._quotas and self._blocks[tenant] >= self._quotas[tenant]
        if (at_quota and parent is not None and before == NONE) or self._find(block.key) != NONE:
            return None
        if at_quota or not self._free:
            if (slot := self._choose_victim(tenant if at_quota else None, before)) is None:
                return None
            self._remove(slot)
        else:
            slot = self._free.pop()
        self._turn = max(self._turn + 1, stamp)
        record = Record(slot, block.key, parent, checksum, stamp if is_backdated else self._turn, tenant)
        self._add(record, before)
        return record

    def keep_to_quotas(self, max_records: int | None = None) -> list[Record]:
        """Evict up to ``max_records`` blocks of tenants that exceed their disk quotas, and return the blocks' records.

        A tenant can exceed its quota if the sidecar was restarted with a lower one.
        """
        evicted: list[Record] = []
        for tenant, limit in self._quotas.items():
            while self._blocks[tenant] > limit and len(evicted) != max_records:
                if (slot := self._victims.choose(tenant)) is None:
                    break
                evicted.append(self._remove(slot))
                self._free_slot(slot)
        return evicted

    def forget(self, key: BlockKey) -> Record | None:
        """Remove a block from the in-memory index and free its disk slot. Return its record, or None if it is not on disk."""
        if (slot := self._find(key)) == NONE:
            return None
        self._free_slot(slot)
        return self._remove(slot)

    def forget_all(self, slots: Slots) -> None:
        """Do :meth:`forget` for the blocks in distinct, occupied ``slots``, at a fraction of the cost for each.

        :attr:`on_remove` receives only the records without a parent.
        """
        table = self.slots
        rows = table.rows[slots]
        is_child = has_parent(rows)
        table.remove_all(slots)
        self.reported.unmark_all(slots)
        self.journal.extend(list_keys(rows), [Removal.NEEDED] * len(slots))
        for slot in slots[~is_child].tolist():
            self.on_remove(table.read(slot))
        for tenant in self._blocks:
            self._blocks[tenant] -= int(np.count_nonzero(rows[:, TENANT] == np.uint64(tenant)))
        self._children.remove_all(slots[is_child])
        for slot in self._victims.select_leaves(slots).tolist():
            self._victims.remove_leaf(slot)
        parents = np.unique(table.find_all(rows[is_child, PARENT : PARENT + 2]))
        for slot in self._children.select_leaves(parents[parents != NONE]).tolist():
            self._victims.add_leaf(slot, self._get_tenant(slot))
        self._free.add_all(slots[~np.isin(slots, list(self._locked))])

    def forget_from(self, keys: Iterable[BlockKey]) -> list[Record]:
        """Free the slots of ``keys`` and all their descendants, and return the removed records."""
        return [record for key in list(self.walk(keys)) if (record := self.forget(key))]

    def walk(self, keys: Iterable[BlockKey]) -> Iterator[BlockKey]:
        """Yield ``keys`` and their descendants on disk, each once and after its parent. The index may change meanwhile."""
        # Engines choose the keys, so parent links may form a cycle. Each block has only one parent, so the first key that this
        # walk reaches twice must be one of the starting keys. Skipping those is enough to prevent an endless loop.
        firsts = dict.fromkeys(keys)
        stack = list(firsts)
        while stack:
            yield (key := stack.pop())
            stack += (child for child in self.list_children(key) if child not in firsts)

    def check_invariants(self) -> None:
        """Raise AssertionError if the index is inconsistent."""
        self.slots.check_invariants()
        records = self.records().values()
        free = [slot for slot in range(len(self.slots)) if slot in self._free]
        _require(len(free) == len(self._free) and not any(map(self.slots.__getitem__, free)), "a free slot must be empty")
        _require(self._locked.isdisjoint(free), "a locked slot must not be free")
        parents = Counter(record.parent for record in records if record.parent is not None)
        _require(parents == dict(self.num_children), "child counts must match the parent links")
        listed = [(key, slot) for key in parents for slot in self._children.iterate(key)]
        links = [(record.parent, record.slot) for record in records if record.parent is not None]
        _require(sorted(listed) == sorted(links), "each block must be listed once under its parent")
        leaves = {record.slot for record in records if record.key not in parents}
        _require(leaves == set(filter(self._victims.is_leaf, range(len(self.slots)))), "exactly the leaves must be evictable")
        usage = Counter(record.tenant for record in records)
        _require(self._blocks == {tenant: usage[tenant] for tenant in self._quotas}, "tenant usage must match the records")

    def _choose_victim(self, tenant: int | None, spared: int) -> int | None:
        """Return the disk slot to evict next, other than the slot ``spared``.

        Raises SlotBusyError if it is still being written.
        """
        slot = self._victims.choose(tenant)
        if slot == spared:
            self._victims.remove_leaf(spared)
            slot = self._victims.choose(tenant)
            self._victims.add_leaf(spared, self._get_tenant(spared))
        if slot in self._locked:
            raise SlotBusyError
        return slot

    def _get_tenant(self, slot: int) -> int:
        return self._words[slot, TENANT]

    def _free_slot(self, slot: int) -> None:
        if slot not in self._locked:
            self._free.add(slot)

    def _add(self, record: Record, parent_slot: int) -> None:
        self.slots.add(record)
        self.journal.stored(record.key, record.parent)
        if record.tenant in self._blocks:
            self._blocks[record.tenant] += 1
        if record.parent is not None:
            self._children.add(record.parent, record.slot)
        if parent_slot != NONE:
            self._victims.remove_leaf(parent_slot)
        self._victims.add(record.slot, self._kept.get(record.key, Keep.NORMAL))
        if not self._children.count(record.key):
            self._victims.add_leaf(record.slot, record.tenant)

    def _remove(self, slot: int) -> Record:
        """Remove the block in a disk slot from the index, and return its record. The caller must reuse or free the slot."""
        record = self.slots.read(slot)
        self.slots.remove(record)
        self.reported.unmark(record)
        self.journal.removed(record.key, Removal.NEEDED)
        self.on_remove(record)
        if record.tenant in self._blocks:
            self._blocks[record.tenant] -= 1
        is_last_child = record.parent is not None and not self._children.remove(record.parent, slot)
        if is_last_child and (before := self._find(record.parent or _NO_PARENT)) != NONE:
            self._victims.add_leaf(before, self._get_tenant(before))
        self._victims.remove_leaf(slot)
        return record


class _Counts(Mapping[BlockKey, int]):
    """Maps a block's key to the number of blocks on disk that directly continue its prefix.

    Iterating scans the whole disk index. With ``tails_only``, a block counts only if it is the first of a hybrid model's stored
    sliding window or recurrent state.
    """

    def __init__(self, table: RecordTable, children: Children, *, tails_only: bool) -> None:
        self._table = table
        self._children = children
        self._tails_only = tails_only

    def __getitem__(self, key: BlockKey) -> int:
        if self._tails_only:
            slots = () if is_tail(key) else islice(self._children.iterate(key), _MAX_SIBLINGS_VISITED)
            count = sum(is_tail(self._table.read_key(slot)) for slot in slots)
        else:
            count = self._children.count(key)
        if not count:
            raise KeyError(key)
        return count

    def __iter__(self) -> Iterator[BlockKey]:
        return filter(self.__contains__, {record.parent: None for record in self._table if record and record.parent})

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _require(condition: bool, what: str) -> None:
    if not condition:
        raise AssertionError(what)
