"""The in-memory table of a disk tier's index records, with lookup by slot or block key. It takes 65 bytes per slot."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import overload

import numpy as np

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.key_table import MAX_SLOTS, NONE, KeyTable
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.disk.rows import CHUNK_SLOTS, KEY, ROW_BYTES, ROW_WORDS, TURN, Rows, Slots


class RecordTable(Sequence[Record | None]):
    """Stores the metadata record of the KV block in each disk slot. Indexing an empty slot returns None.

    Lookups may run while another thread adds records with :meth:`load`. The constructor raises OSError if there is not enough
    memory.

    Attributes:
        rows: The records as an array with one row per slot. The row of an empty slot has no meaning.
        find: Returns the slot of the block with a given key, or the constant NONE if there is no such block.
    """

    def __init__(self, num_slots: int) -> None:
        try:
            if num_slots > MAX_SLOTS:
                raise MemoryError
            self.rows: Rows = np.zeros((max(1, num_slots), ROW_WORDS), np.uint64)
            self._keys = KeyTable(self.rows, KEY)
        except MemoryError:
            raise OSError(errno.ENOMEM, f"the index of {num_slots} blocks does not fit in memory") from None
        self.find = self._keys.find
        self.num_records = 0
        self._bytes = self.rows.reshape(-1).view(np.uint8).data
        self._is_used = np.zeros(num_slots, np.bool_)
        self._is_zeroed = np.zeros(num_slots, np.bool_)  # Nothing is known about the slots of files that were just opened.

    def __len__(self) -> int:
        return len(self._is_used)

    @overload
    def __getitem__(self, slot: int) -> Record | None: ...
    @overload
    def __getitem__(self, slot: slice) -> list[Record | None]: ...
    def __getitem__(self, slot: int | slice) -> Record | list[Record | None] | None:
        if isinstance(slot, slice):
            return [self[each] for each in range(len(self))[slot]]
        return self.read(slot % len(self)) if self._is_used[slot] else None

    def is_used(self, slot: int) -> bool:
        return bool(self._is_used[slot])

    def get(self, key: BlockKey) -> Record | None:
        slot = self.find(key)
        return None if slot == NONE else self.read(slot)

    def read(self, slot: int) -> Record:
        """Return the index record of the block in a disk slot. The slot must be occupied."""
        return Record.unpack(slot, self._bytes, slot * ROW_BYTES)

    def read_key(self, slot: int) -> BlockKey:
        return BlockKey(bytes(self._bytes[slot * ROW_BYTES : slot * ROW_BYTES + KEY_BYTES]))

    def add(self, record: Record) -> None:
        """Add a block's index record. Its disk slot must be empty, and its key must not be in the table yet."""
        record.pack_into(self._bytes, record.slot * ROW_BYTES)
        self._keys.put(record.key, record.slot)
        self._is_used[record.slot] = True
        self._is_zeroed[record.slot] = False
        self.num_records += 1

    def remove(self, record: Record) -> None:
        self._keys.remove(record.key)
        self._is_used[record.slot] = False
        self.num_records -= 1

    def remove_all(self, slots: Slots) -> None:
        """Remove the records of distinct, occupied slots. Their rows can be read until the slots are reused."""
        self._keys.remove_all(slots)
        self._is_used[slots] = False
        self.num_records -= len(slots)

    def find_all(self, keys: Rows) -> Slots:
        """Return the slot of each key, or NONE. Each row of ``keys`` is a key as two 64-bit words."""
        return self._keys.find_all(keys)

    def load(self, slots: Slots, rows: Rows) -> Slots:
        """Enter the index records ``rows`` into the empty disk ``slots``.

        If several records have the same block key, only the newest is kept. Returns the slots of the discarded duplicates.
        """
        self.rows[slots] = rows
        self._is_used[slots] = True
        rivals, positions = self._keys.insert_all(slots)
        involved = np.union1d(rivals, self._keys.get_at(positions))
        turns = self.rows[:, TURN]
        while True:
            current = self._keys.get_at(positions)
            is_newer = np.where(turns[rivals] == turns[current], rivals > current, turns[rivals] > turns[current])
            if not is_newer.any():
                break
            order = np.flatnonzero(is_newer)
            # Sort by write time, so that the newest record wins: NumPy keeps the last assignment to a position.
            order = order[np.argsort(turns[rivals[order]], kind="stable")]
            self._keys.replace_at(positions[order], rivals[order])
        older = np.setdiff1d(involved, current)
        self._is_used[older] = False
        self.num_records += len(slots) - len(older)
        return older

    def list_used(self, start: int, count: int | None = None) -> Slots:
        """Return the numbers of the occupied disk slots in [start, start + count). ``count`` defaults to CHUNK_SLOTS.

        Another thread may add and remove records meanwhile. Every slot that is occupied throughout is listed.
        """
        # np.flatnonzero counts first and collects afterwards, so its input must not change.
        is_used = self._is_used[start : start + (count or CHUNK_SLOTS)].copy()
        return np.flatnonzero(is_used) + start

    def list_chunks(self) -> range:
        """Split the disk slots into chunks of CHUNK_SLOTS for batch processing, and return the first slot of each."""
        return range(0, len(self), CHUNK_SLOTS)

    def select_empty(self, slots: Slots) -> Slots:
        return slots[~self._is_used[slots]]

    def select_used(self, slots: Slots) -> Slots:
        return slots[self._is_used[slots]]

    def select_unzeroed(self, slots: Slots) -> Slots:
        """Return those of ``slots`` that are empty, but may still have the bytes of a block."""
        return self.select_empty(slots[~self._is_zeroed[slots]])

    def mark_zeroed(self, slots: Slots) -> None:
        self._is_zeroed[slots] = True

    def check_invariants(self) -> None:
        """Raise AssertionError unless the hash table maps each record's key to that record's slot, and has no other entries."""
        slots = self.list_used(0, len(self)).tolist()
        found = [self.find(self.read_key(slot)) for slot in slots]
        if not slots == found == sorted(self._keys.list_slots().tolist()) or len(slots) != self.num_records:
            raise AssertionError("the keys must lead to exactly the slots that have a record")
