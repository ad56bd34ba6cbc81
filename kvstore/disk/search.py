"""Searches the disk tier's index, for the ``kvferry blocks`` command and to list the byte strings that clients stored.

Each call searches only one chunk of the index, which takes about 1 ms.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import numpy as np

from kvferry.common.protocol.tail_keys import mark_tail
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.rows import KEY, PARENT, TURN, Mask, Rows, Slots, has_parent


class KeyPattern:
    """A bit pattern for block keys. ``zeros`` and ``ones`` are the pattern with all wildcard bits cleared and set."""

    def __init__(self, zeros: bytes, ones: bytes) -> None:
        self._value = np.frombuffer(zeros, np.uint64)
        self._mask = ~(self._value ^ np.frombuffer(ones, np.uint64))

    @classmethod
    def starting_with(cls, digits: str) -> KeyPattern | None:
        """Return the pattern of the block keys that start with these hex ``digits``, or None if no key can start with them."""
        if not re.fullmatch("[0-9a-f]{1,32}", digits):
            return None
        return cls(*(bytes.fromhex(digits.ljust(2 * KEY_BYTES, fill)) for fill in "0f"))

    @classmethod
    def marked_by(cls, mark: Callable[[BlockKey], BlockKey]) -> KeyPattern:
        """Return a search pattern for one kind of block key, such as the keys of the first blocks of stored values.

        ``mark`` is the function that labels a key as that kind. It must do so by setting fixed bytes of the key to constants. The
        pattern requires those bytes and ignores the rest.
        """
        return cls(mark(BlockKey(bytes(KEY_BYTES))), mark(BlockKey(b"\xff" * KEY_BYTES)))

    def match(self, rows: Rows, slots: Slots, column: int = KEY) -> Mask:
        is_match = np.ones(len(slots), np.bool_)
        for word in np.flatnonzero(self._mask):
            is_match &= rows[slots, column + word] & self._mask[word] == self._value[word]
        return is_match

    def select(self, index: DiskIndex, slots: Slots) -> Slots:
        return slots[self.match(index.slots.rows, slots)]


_TAILS = KeyPattern.marked_by(mark_tail)


def select_roots(index: DiskIndex, slots: Slots) -> Slots:
    """Filter the disk ``slots`` to those that hold the first block of a prompt."""
    return slots[~has_parent(index.slots.rows[slots])]


def select_ends(index: DiskIndex, slots: Slots, *, shared: bool) -> Slots:
    """Return those of the disk ``slots`` whose blocks mark the end of a stored prefix, for ``kvferry blocks`` to list.

    A prefix ends at a block that no other block follows. For a hybrid model, it also ends wherever a sliding window or recurrent
    state is stored, whose first block is then returned.

    If ``shared`` is set, prefixes that several prompts share count too. Each is marked by one block just after the point where
    the prompts diverge.
    """
    rows = index.slots.rows
    leaves = index.select_leaves(slots)
    tails = _TAILS.select(index, slots)
    ends = np.append(leaves[~_TAILS.match(rows, leaves)], tails[~_TAILS.match(rows, tails, PARENT)])
    if shared:
        forks = index.select_forks(slots)
        ends = np.append(ends, forks[~np.isin(forks, ends)])  # np.union1d is much slower.
    return np.sort(ends)


def select_newest(index: DiskIndex, slots: Slots, count: int) -> Slots:
    """Select the ``count`` blocks that were written last."""
    return slots if len(slots) <= count else slots[np.argpartition(index.slots.rows[slots, TURN], -count)[-count:]]
