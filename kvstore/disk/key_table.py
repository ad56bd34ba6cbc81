"""Hash tables that map block keys to disk slot numbers.

They take only 8 bytes per slot, because they store no keys: a lookup compares its key with the one in the slot's index record.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import count

import numpy as np

from kvferry.keys import KEY_BYTES
from kvferry.kvstore.disk.rows import KEY, PARENT, Mask, Rows, Slots, list_keys

MAX_SLOTS = 1_000_000_000
"""The maximum number of disk slots. A hash table has two positions per slot, and a position must fit in 31 bits."""

NONE = -1
"""The sentinel that stands for "no disk slot", as when a lookup does not find its key."""


class KeyTable:
    """A hash table from block keys to disk slots, with linear probing and a load of at most one half.

    ``rows`` has one index record per slot, and the table reads a slot's key from its row, starting at ``column``.

    A row must not change while its slot is in the table. :meth:`find` may run while another thread inserts.
    """

    def __init__(self, rows: Rows, column: int) -> None:
        self._low = rows[:, column]
        self._high = rows[:, column + 1]
        self._bytes = rows.reshape(-1).view(np.uint8).data[column * rows.itemsize :]
        self._row_bytes = rows.shape[1] * rows.itemsize
        self._size = _find_prime(2 * len(rows) + 1)
        # The hash multiplier differs between processes, so that a client cannot choose keys that collide.
        self._factor = self._size // 3 + hash(b"disk index") % (self._size // 3)
        self._array = np.zeros(self._size, np.int32)  # Each cell holds a slot number plus one, or zero if it is empty.
        self._cells = self._array.data

    def find(self, key: bytes) -> int:
        """Return the disk slot that a block key maps to, or the sentinel NONE if the key is not in the table."""
        return self._probe(key)[1]

    def put(self, key: bytes, slot: int) -> int:
        """Map a block key to a disk slot. Return the key's previous slot, or the sentinel NONE if the key is new."""
        position, before = self._probe(key)
        self._cells[position] = slot + 1
        return before

    def remove(self, key: bytes) -> None:
        """Remove a key that is in the table. Later entries move into the gap, so that no tombstones pile up."""
        cells = self._cells
        size = self._size
        position = gap = self._probe(key)[0]
        while cell := cells[position := (position + 1) % size]:
            start = (cell - 1) * self._row_bytes
            home = int.from_bytes(self._bytes[start : start + KEY_BYTES].tobytes(), "little") * self._factor % size
            if (position - home) % size >= (position - gap) % size:
                cells[gap] = cell
                gap = position
        cells[gap] = 0

    def remove_all(self, slots: Slots) -> None:
        """Remove distinct disk slots that are in the table. The entries that follow each gap are inserted again."""
        positions = self._hash(self._low[slots], self._high[slots])
        searching = np.arange(len(slots))
        while len(searching := searching[self.get_at(positions[searching]) != slots[searching]]):
            positions[searching] = (positions[searching] + 1) % self._size
        displaced = [slots[:0]]
        while len(positions):
            self._array[positions] = 0
            positions = (positions + 1) % self._size
            positions = positions[self._array[positions] != 0]
            displaced.append(self.get_at(positions))
        self.insert_all(np.concatenate(displaced))

    def insert_all(self, slots: Slots) -> tuple[Slots, Slots]:
        """Insert disk slots into the hash table under their records' keys, skipping those whose key is already there.

        Return the skipped slots, and the table position of each one's key.
        """
        low = self._low[slots]
        high = self._high[slots]
        positions = self._hash(low, high)
        others = [(slots[:0], slots[:0])]
        while len(slots):
            empty = np.flatnonzero(self._array[positions] == 0)
            self._array[positions[empty]] = slots[empty] + 1
            found = self.get_at(positions)
            left = np.flatnonzero(found != slots)
            slots = slots[left]
            positions = positions[left]
            found = found[left]
            low = low[left]
            high = high[left]
            if (is_same := self._match(found, low, high)).any():
                others.append((slots[is_same], positions[is_same]))
                slots = slots[~is_same]
                positions = positions[~is_same]
                low = low[~is_same]
                high = high[~is_same]
            positions = (positions + 1) % self._size
        return np.concatenate([each for each, _ in others]), np.concatenate([each for _, each in others])

    def find_all(self, keys: Rows) -> Slots:
        """Return the disk slot of each block key, or NONE if it is missing. Each row of ``keys`` is a key as two 64-bit words."""
        slots = np.full(len(keys), NONE)
        left = np.arange(len(keys))
        positions = self._hash(keys[:, 0], keys[:, 1])
        while len(left):
            found = self.get_at(positions)
            is_same = self._match(found, keys[left, 0], keys[left, 1])
            slots[left[is_same]] = found[is_same]
            goes_on = (found != NONE) & ~is_same
            left = left[goes_on]
            positions = (positions[goes_on] + 1) % self._size
        return slots

    def get_at(self, positions: Slots) -> Slots:
        return np.subtract(self._array[positions], 1, dtype=np.int64)

    def replace_at(self, positions: Slots, slots: Slots) -> None:
        """Overwrite the hash table entries at ``positions`` with the disk ``slots``.

        Each new slot must hold the same block key as the slot that it replaces, so that lookups still find the entry.
        """
        self._array[positions] = slots + 1

    def list_slots(self) -> Slots:
        return self.get_at(np.flatnonzero(self._array))

    def _probe(self, key: bytes) -> tuple[int, int]:
        """Return the hash table position of ``key`` and its disk slot.

        If the key is missing, return the empty position at which to insert it, and NONE.
        """
        cells = self._cells
        position = int.from_bytes(key, "little") * self._factor % self._size
        while cell := cells[position]:
            start = (cell - 1) * self._row_bytes
            if self._bytes[start : start + KEY_BYTES].tobytes() == key:
                break
            position = (position + 1) % self._size
        return position, cell - 1

    def _hash(self, low: Rows, high: Rows) -> Slots:
        """Return the hash table position at which the search for each key starts."""
        size, low_factor, high_factor = map(np.uint64, (self._size, self._factor, (self._factor << 64) % self._size))
        return ((low % size * low_factor + high % size * high_factor) % size).astype(np.int64)

    def _match(self, slots: Slots, low: Rows, high: Rows) -> Mask:
        is_same: Mask = (self._low[slots] == low) & (self._high[slots] == high)
        return is_same


class Children:
    """Maps a block's key to the disk slots of its children, the blocks that directly follow it in a prefix.

    The parent itself need not be on disk.

    A table gives the first child, and siblings form a doubly linked list.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._first = KeyTable(rows, PARENT)
        # Blocks with the same parent form a doubly linked list, and these arrays hold each disk slot's next and previous link.
        # The head of a list needs no previous link, so that field holds the list's length, negated.
        self._links = np.empty(len(rows), np.int32), np.empty(len(rows), np.int32)
        self._next, self._previous = (links.data for links in self._links)

    def count(self, parent: bytes) -> int:
        first = self._first.find(parent)
        return 0 if first == NONE else -self._previous[first]

    def find_firsts(self, parents: Rows) -> Slots:
        """Return the slot of each key's first child, or NONE. Each row of ``parents`` is a key as two 64-bit words."""
        return self._first.find_all(parents)

    def iterate(self, parent: bytes) -> Iterator[int]:
        """Yield the disk slots of the blocks that directly follow ``parent``. Do not add or remove children while iterating."""
        slot = self._first.find(parent)
        while slot != NONE:
            yield slot
            slot = self._next[slot]

    def add(self, parent: bytes, slot: int) -> None:
        second = self._next[slot] = self._first.put(parent, slot)
        if second == NONE:
            self._previous[slot] = -1
        else:
            self._previous[slot] = self._previous[second] - 1
            self._previous[second] = slot

    def remove(self, parent: bytes, slot: int) -> int:
        """Remove the block in the disk ``slot`` from the children of the key ``parent``, and return how many it still has."""
        before = self._previous[slot]
        after = self._next[slot]
        if before == -1:
            self._first.remove(parent)
            return 0
        if after != NONE:
            self._previous[after] = before
        if before < 0:
            self._first.put(parent, after)
        else:
            self._next[before] = after
        first = self._first.find(parent)
        self._previous[first] += 1
        return -self._previous[first]

    def remove_all(self, slots: Slots) -> None:
        """Do :meth:`remove` for each of the disk ``slots``. Every slot's record must have a parent key."""
        is_only_child = self._links[1][slots] == -1
        self._first.remove_all(slots[is_only_child])
        siblings = slots[~is_only_child]
        for parent, slot in zip(list_keys(self._rows[siblings], PARENT), siblings.tolist(), strict=True):
            self.remove(parent, slot)

    def add_all(self, slots: Slots) -> None:
        """Add each of the disk ``slots`` to its parent block's list of children. Every slot's record must have a parent key."""
        following, previous = self._links
        following[slots] = NONE
        previous[slots] = -1
        siblings, positions = self._first.insert_all(slots)
        if not len(siblings):
            return
        order = np.argsort(positions, kind="stable")
        siblings = siblings[order]
        positions, starts, counts = np.unique(positions[order], return_index=True, return_counts=True)
        firsts = self._first.get_at(positions)
        heads = siblings[starts]
        ends = siblings[starts + counts - 1]
        # Blocks that directly follow the same block in a prefix are siblings, and form a doubly linked list. Chain the new
        # siblings together, and splice each chain in after the head of its list.
        following[siblings[:-1]] = siblings[1:]
        previous[siblings[1:]] = siblings[:-1]
        following[ends] = seconds = following[firsts]
        previous[seconds[seconds != NONE]] = ends[seconds != NONE]
        following[firsts] = heads
        previous[heads] = firsts
        previous[firsts] -= counts

    def select_leaves(self, slots: Slots) -> Slots:
        """Return those of the disk ``slots`` whose blocks are leaves of the prefix tree.

        ``slots`` must be in ascending order, and each must hold a block.
        """
        rows = self._rows
        blocks = slots[:-1]
        successors = slots[1:]
        # Check the next slot first: most blocks have a child there, which saves a hash table lookup.
        is_continued = np.zeros(len(slots), np.bool_)
        is_continued[:-1] = (rows[blocks, KEY] == rows[successors, PARENT]) & (rows[blocks, KEY] != 0)
        is_continued[:-1] &= rows[blocks, KEY + 1] == rows[successors, PARENT + 1]
        slots = slots[~is_continued]
        return slots[np.flatnonzero(self._first.find_all(rows[slots, KEY : KEY + 2]) == NONE)]

    def select_branches(self, slots: Slots) -> Slots:
        """Return those of the disk ``slots`` whose blocks have siblings. Every block in ``slots`` must have a parent."""
        return slots[np.flatnonzero(self._links[1][slots] != -1)]

    def select_forks(self, slots: Slots) -> Slots:
        """Return one of the disk ``slots`` for each point at which stored prefixes branch.

        Where several blocks follow the same parent block, the parent's first listed child is returned. Every block in ``slots``
        must have a parent.
        """
        return slots[self._links[1][slots] < -1]


def _find_prime(minimum: int) -> int:
    return next(number for number in count(minimum | 1, 2) if all(number % each for each in range(3, math.isqrt(number) + 1, 2)))
