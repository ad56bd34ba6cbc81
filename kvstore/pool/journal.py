"""An ordered log of the blocks that a pool stores and evicts, which the directory reporter and the lower tiers follow."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from kvferry.keys import BlockKey

# The number of events that the journal keeps. A pool that replaces 1 MiB blocks at 1 GB/s logs this many in about 30 s, so
# readers that poll every second miss none.
_MAX_EVENTS = 1 << 16
_BLOCKS_PER_EVENT = 16


def count_max_events(num_blocks: int) -> int:
    """Return how many events the native core's journal keeps for a pool of ``num_blocks`` blocks.

    A larger pool gets more, because a reader that falls behind the journal must list the whole pool again.
    """
    return max(_MAX_EVENTS, num_blocks // _BLOCKS_PER_EVENT)


# Do not modify journal events. Their dataclasses omit frozen=True only because that would triple the cost of reading the journal.
@dataclass(slots=True, unsafe_hash=True)
class Stored:
    """Journal event: a block was stored under ``key``. ``parent`` is the key of the preceding block, if known."""

    key: BlockKey
    parent: BlockKey | None


class Removal(Enum):
    """The cause of an eviction: memory pressure (NEEDED), TTL (EXPIRED), an explicit request (ASKED) or a quota (QUOTA)."""

    NEEDED = "its room was needed"
    EXPIRED = "nobody had used it for too long"
    ASKED = "somebody had it evicted"
    QUOTA = "its namespace was at its quota"


@dataclass(slots=True, unsafe_hash=True)
class Removed:
    """Journal event: the block stored under ``key`` was evicted."""

    key: BlockKey
    why: Removal = Removal.NEEDED


@dataclass(frozen=True, slots=True)
class Changes:
    """A batch of journal events, or a full snapshot if ``is_snapshot`` is set. The next batch starts at ``position``."""

    position: int
    events: tuple[Stored | Removed, ...]
    is_snapshot: bool = False


class Journal:
    """A ring buffer of recent events, with positions counted from 0.

    Event objects are created only when read, which keeps that cost off the allocation path.
    """

    def __init__(self) -> None:
        self._keys: deque[BlockKey] = deque(maxlen=_MAX_EVENTS)
        self._details: deque[BlockKey | Removal | None] = deque(maxlen=_MAX_EVENTS)
        self._position = 0

    def stored(self, key: BlockKey, parent: BlockKey | None) -> None:
        """Append a :class:`Stored` event."""
        self.extend((key,), (parent,))

    def removed(self, key: BlockKey, why: Removal) -> None:
        """Append a :class:`Removed` event."""
        self.extend((key,), (why,))

    def extend(self, keys: Sequence[BlockKey], details: Iterable[BlockKey | Removal | None]) -> None:
        """Append one journal event per key, with the parent key of a stored block or the cause of an eviction."""
        self._keys += keys
        self._details += details
        self._position += len(keys)

    def since(self, position: int, max_events: int = sys.maxsize) -> Changes | None:
        """Return the events from ``position`` on. Returns None if it is outside the buffer; the reader then needs a snapshot."""
        if (entries := self.read(position, max_events)) is None:
            return None
        events = [Removed(key, detail) if isinstance(detail, Removal) else Stored(key, detail) for key, detail in entries]
        return Changes(position + len(events), tuple(events))

    def read(self, position: int, max_events: int = sys.maxsize) -> Iterator[tuple[BlockKey, BlockKey | Removal | None]] | None:
        """Return the events from ``position`` on as (key, parent key or eviction cause), or None if they have left the journal.

        These pairs are cheaper to create than event objects.
        """
        columns = self.read_columns(position, max_events)
        return None if columns is None else zip(*columns, strict=True)

    def read_columns(self, position: int, max_events: int) -> tuple[list[BlockKey], list[BlockKey | Removal | None]] | None:
        """Return the events from ``position`` on as two lists: the keys, and their parents or eviction causes."""
        missing = self._position - position
        if not 0 <= missing <= len(self._keys):
            return None
        # Readers usually want only recent events, so iterate backwards from the newest to avoid walking the whole deque.
        num_skipped = max(0, missing - max_events)
        keys = list(islice(reversed(self._keys), num_skipped, missing))
        details = list(islice(reversed(self._details), num_skipped, missing))
        return keys[::-1], details[::-1]

    @property
    def position(self) -> int:
        """The sequence number that this log will give to the next block that is stored or evicted. It counts from 0."""
        return self._position
