"""A combined change feed of a pool and its disk tier."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from kvferry.keys import BlockKey
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.listing import list_by_value
from kvferry.kvstore.pool.journal import Changes, Removed, Stored
from kvferry.types import BlockId

_MAX_LISTED = 1024


class Pool(Protocol):
    """The part of :class:`~kvferry.kvstore.pool.BlockPool` that :class:`Tiers` reads."""

    @property
    def position(self) -> int: ...

    def changes(self, position: int) -> Changes: ...

    def read_changes(self, position: int, max_events: int) -> Changes: ...

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]: ...


class Tiers:
    """Merges the store and evict events of a memory pool and its disk tier into one feed, for a single reader.

    A block counts as stored as long as either of them has it.

    Attributes:
        is_listing: Whether to continue the initial listing of the blocks that were already on disk. The reader pauses the listing
            while it cannot forward the keys, so that they do not pile up in its memory.
    """

    def __init__(self, pool: Pool, disk: DiskIndex) -> None:
        self.disk = disk
        self.is_listing = True
        self.pool = pool
        self._position = -1  # The position of the next unread event in the disk's change log.
        # Yields the keys of blocks that were already on disk, in batches. The disk's change log (journal) covers only later
        # writes.
        self._listing: Iterator[list[BlockKey]] = iter(())
        self._num_resets: int | None = disk.reported.num_resets

    def from_now(self) -> Tiers:
        """Return a new feed of the blocks that the pool and disk store or remove from now on, without the existing ones.

        The caller must start reading it at :attr:`position`, the current end of the pool's change log.
        """
        reader = Tiers(self.pool, self.disk)
        reader._position = self.disk.journal.position
        reader._num_resets = None
        return reader

    @property
    def position(self) -> int:
        """The position that the next event will have in the memory pool's log of stored and evicted blocks."""
        return self.pool.position

    @property
    def has_disk_changes(self) -> bool:
        return self._position != self.disk.journal.position

    def read_changes(self, position: int, max_events: int) -> Changes:
        """Return the blocks stored in and removed from memory and disk since ``position``, about ``max_events`` per tier.

        An event may repeat, but it always reflects the block's current state.

        All blocks on disk are reported again if the caller has missed log entries, or if its set of reported keys was cleared.
        That report is spread over several calls, so that a large disk does not stall the event loop.
        """
        disk = self.disk
        written = disk.journal.since(self._position, max_events)
        changes = self.pool.read_changes(position if written is not None else -1, max_events)
        if written is None or changes.is_snapshot:
            written = Changes(disk.journal.position, ())
            self._listing = list_by_value(disk, _MAX_LISTED)
        if self._num_resets not in (None, disk.reported.num_resets):
            self._num_resets = disk.reported.num_resets
            self._listing = list_by_value(disk, _MAX_LISTED)
        self._position = written.position
        keys = list({event.key: None for event in written.events})
        events = [event for event in changes.events if isinstance(event, Stored) or event.key not in disk]
        for key, block in zip(keys, self.pool.find(keys), strict=True):
            events.append(Stored(key, None) if block is not None or key in disk else Removed(key))
        events += (Stored(key, None) for key in self._list_batch())
        return Changes(changes.position, tuple(events), changes.is_snapshot)

    def _list_batch(self) -> list[BlockKey]:
        return next(self._listing, []) if self.is_listing else []
