"""The records of recent visits (uses of consecutive blocks), packed so that they cost the garbage collector nothing.

Pure (no I/O).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from operator import attrgetter
from typing import Any

import numpy as np

from kvferry.keys import BlockKey


@dataclass(slots=True, eq=False)
class Visit:
    """One use of consecutive blocks that have the same history of earlier uses.

    Attributes:
        release: The ID of this use in the model that predicts reuse, or -1 if the model did not sample it.
        num_turns: How many uses led up to this one. New blocks take it from the prefix that they extend.
        pause: The moving geometric mean of the seconds between those uses.
        prompt_end: The length in blocks of the whole prompt to which these blocks belonged.
        last_key: Unused, as is ``acquired_at``. Both remain for compatibility with callers of earlier kvferry versions.
        number: The sequence number of this use, counted from 1.
        num_missed: How many of the blocks a later lookup has missed. They have already counted as reused, and must not count
            again when they are next stored.
    """

    class_: int = 0
    release: int = 0
    released_at: float = 0.0
    num_blocks: int = 0
    num_turns: int = 0
    pause: float = 0.0
    prompt_end: int = 0
    last_key: BlockKey | None = None
    acquired_at: float = -math.inf
    number: int = 0
    num_missed: int = 0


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
        """Return the class (group with similar past use) that blocks were assigned at the use with this sequence ``number``.

        Returns 0 if the log no longer has that use. This must be cheap, because the disk tier calls it for each evicted block.
        """
        return int(self._read(number)[0]) if self._has(number) else 0

    def get(self, number: int) -> Visit | None:
        """Return a copy of the recorded use with this sequence number, or None if the number is 0 or too old."""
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


class VisitTable:
    """Maps recent block keys to the sequence numbers of their latest uses. The native core has a table of its own."""

    def __init__(self, max_keys: int) -> None:
        self._max_recent = max_keys // 2
        self._recent: dict[BlockKey, int] = {}
        self._earlier: dict[BlockKey, int] = {}

    def find_visits(self, keys: Sequence[BlockKey]) -> list[int]:
        """Return the sequence number of each block key's latest use, or 0 for an unknown key."""
        return [self._recent.get(key) or self._earlier.get(key, 0) for key in keys]

    def put(self, keys: Iterable[BlockKey], number: int) -> None:
        if len(self._recent) > self._max_recent:
            self._earlier = self._recent
            self._recent = {}
        self._recent.update(zip(keys, repeat(number)))
