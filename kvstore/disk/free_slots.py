"""The free slots of a disk tier, in one byte per slot."""

from __future__ import annotations

import numpy as np

from kvferry.kvstore.disk.rows import Slots

_GROUP_SHIFT = 12


class FreeSlots:
    """A set that gives out its lowest slot first, so that consecutive blocks get adjacent slots and share one write."""

    def __init__(self, num_slots: int) -> None:
        self._is_free = bytearray(num_slots)
        # Each byte says whether a group of 4,096 disk slots has a free one, so that the search for one skips full groups.
        self._has_free = bytearray((num_slots >> _GROUP_SHIFT) + 1)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, slot: int) -> bool:
        return bool(self._is_free[slot])

    def add(self, slot: int) -> None:
        """Mark a disk slot as free. It must not be free already."""
        self._is_free[slot] = 1
        self._has_free[slot >> _GROUP_SHIFT] = 1
        self._count += 1

    def add_all(self, slots: Slots) -> None:
        np.frombuffer(self._is_free, np.uint8)[slots] = 1
        np.frombuffer(self._has_free, np.uint8)[slots >> _GROUP_SHIFT] = 1
        self._count += len(slots)

    def pop(self) -> int:
        """Remove and return the lowest slot. The set must not be empty."""
        group = self._has_free.index(1)
        slot = self._is_free.index(1, group << _GROUP_SHIFT)
        self._is_free[slot] = 0
        self._has_free[group] = self._is_free.find(1, slot, (group + 1) << _GROUP_SHIFT) >= 0
        self._count -= 1
        return slot
