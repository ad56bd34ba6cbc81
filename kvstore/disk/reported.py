"""Tracks the block keys that a node has reported to the cluster directory.

To save memory, a key that is already in the disk tier's index is tracked by a one-byte flag.
"""

from __future__ import annotations

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.key_table import NONE
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.disk.rows import Slots, list_keys
from kvferry.kvstore.pool.key_map import create_key_map


class ReportedKeys:
    """The set of block keys that a node has reported to the cluster directory.

    ``table``, the disk tier's index, already has the keys of the blocks on disk. To save memory, this set keeps only a flag
    (mark) for each of those.

    Attributes:
        unmarked: The other reported keys, in insertion order.
        num_resets: How often :meth:`clear` was called.
    """

    def __init__(self, table: RecordTable) -> None:
        self.unmarked = create_key_map()
        self.num_resets = 0
        self._table = table
        self._marks = np.zeros(len(table), np.bool_).data
        self._num_marked = 0

    def __len__(self) -> int:
        return len(self.unmarked) + self._num_marked

    def __contains__(self, key: BlockKey) -> bool:
        return key in self.unmarked or bool(self._num_marked and (slot := self._table.find(key)) != NONE and self._marks[slot])

    def add(self, key: BlockKey) -> None:
        """Record that a block key has been reported to the cluster directory.

        To save memory, a key whose block is on disk is recorded as a one-byte flag on its disk slot. If the block reaches the
        disk later, call this again to get that saving.
        """
        if not len(self._marks) or (slot := self._table.find(key)) == NONE:
            self.unmarked.put(key)
        elif not self._marks[slot]:
            self.unmarked.pop(key)
            self._marks[slot] = True
            self._num_marked += 1

    def remove(self, key: BlockKey) -> None:
        if key not in self.unmarked:
            self.unmark(self._table.read(self._table.find(key)))
        self.unmarked.pop(key)

    def clear(self) -> None:
        self.unmarked = create_key_map()
        self._marks = np.zeros(len(self._table), np.bool_).data
        self._num_marked = 0
        self.num_resets += 1

    def unmark_all(self, slots: Slots) -> None:
        """Do :meth:`unmark` for the block in each of the disk ``slots``."""
        marks = np.frombuffer(self._marks, np.bool_)
        marked = slots[marks[slots]]
        marks[marked] = False
        self._num_marked -= len(marked)
        self.unmarked.append_all(list_keys(self._table.rows[marked]), [b""] * len(marked))

    def unmark(self, record: Record) -> None:
        """Keep remembering that a block's key was reported to the cluster directory, although the block is leaving the disk.

        To save memory, this is normally recorded only as a flag on the block's disk slot. If that flag is set, clear it and store
        the key itself.
        """
        if self._marks[record.slot]:
            self._marks[record.slot] = False
            self._num_marked -= 1
            self.unmarked.put(record.key)
