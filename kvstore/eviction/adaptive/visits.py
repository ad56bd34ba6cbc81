"""Stores the recent cache accesses (visits) from which the eviction policy learns. Pure (no I/O).

A visit is one use of consecutive blocks. Visits are stored in binary form, so that Python's garbage collector need not scan them.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import numpy as np


@dataclass(slots=True, eq=False)
class Visit:
    """The eviction policy's record of one use of consecutive cached blocks that share the same access history.

    Attributes:
        release: The ID under which the reuse predictor tracks this use, or -1 if it was not sampled.
        num_turns: How many uses led up to this one. New blocks inherit the count of the prefix that they extend.
        pause: The typical number of seconds between those uses, as a moving geometric mean.
        prompt_end: The length in blocks of the whole prompt to which these blocks belonged.
        number: The sequence number of this use, counted from 1.
        num_missed: How many of the blocks a later lookup asked for but did not find. Such a miss counts as a reuse, so storing
            the block again must not count as a second one.
    """

    class_: int = 0
    release: int = 0
    released_at: float = 0.0
    num_blocks: int = 0
    num_turns: int = 0
    pause: float = 0.0
    prompt_end: int = 0
    number: int = 0
    num_missed: int = 0

    @property
    def chain_blocks(self) -> int:
        """The number of blocks in one chain. It is below ``num_blocks`` if several values of a batch share this visit."""
        return min(self.num_blocks, self.prompt_end)


_RECORD = struct.Struct("<HqdIBfII")
_get_fields = attrgetter("class_", "release", "released_at", "num_blocks", "num_turns", "pause", "prompt_end", "num_missed")
MAX_TURNS = 255


class VisitLog:
    """A ring buffer with the records of the latest ``capacity`` visits. A visit is one use of consecutive blocks by a request."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.latest = 0
        self._records = np.empty(capacity * _RECORD.size, np.uint8).data

    def append(self, visit: Visit) -> None:
        """Give ``visit``, one request's use of consecutive blocks, the next sequence number and add it to the log."""
        self.latest += 1
        visit.number = self.latest
        self.update(visit)

    def update(self, visit: Visit) -> None:
        _RECORD.pack_into(self._records, visit.number % self.capacity * _RECORD.size, *_get_fields(visit))

    def get_class(self, number: int) -> int:
        """Return the reuse class of the blocks in log entry ``number``, or 0 if the log has dropped that entry.

        A class groups blocks with a similar access history. This must be cheap, because the disk tier calls it for each evicted
        block.
        """
        return int(self._read(number)[0]) if self._has(number) else 0

    def get(self, number: int) -> Visit | None:
        """Return a copy of log entry ``number``, which describes one request's use of consecutive blocks.

        Entries are numbered from 1. The result is None for 0, and for an entry that newer ones have overwritten.
        """
        if not self._has(number):
            return None
        *fields, num_missed = self._read(number)
        visit = Visit(*fields)
        visit.number = number
        visit.num_missed = num_missed
        return visit

    def _has(self, number: int) -> bool:
        return number > 0 and 0 <= self.latest - number < self.capacity

    def _read(self, number: int) -> tuple[Any, ...]:
        return _RECORD.unpack_from(self._records, number % self.capacity * _RECORD.size)
