"""Collects every key in a pool and on its disk, in steps of bounded cost, for readers that anchors do not serve."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Protocol

from kvferry.keys import BlockKey
from kvferry.kvstore.directory.inventory import Inventory
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.listing import list_by_value
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.reported import ReportedKeys
from kvferry.kvstore.pool.journal import Changes
from kvferry.types import BlockId, NodeAddress

# A node collects its block keys for the directory in short steps. Each step reads at most this many keys from the memory pool's
# change log, and as many each from the disk's change log and from its index. Reading this many keys takes about 1.5 ms.
_KEYS_PER_STEP = 512
# If a change log overflows, evictions may have been missed, so the node checks whether it still stores its keys. Each step checks
# this many keys that it has reported to the directory, and as many that it has not reported yet.
_ROTATED_KEYS = _KEYS_PER_STEP // 2


class Pool(Protocol):
    @property
    def position(self) -> int: ...

    def read_changes(self, position: int, max_events: int) -> Changes: ...

    def find(self, keys: Sequence[BlockKey]) -> tuple[BlockId | None, ...]: ...


class Contents:
    """Feeds the keys of a pool's blocks, first in memory and then on disk, into ``inventory``, for reports to the directory.

    For a full resync, create a new instance.
    """

    def __init__(self, address: NodeAddress, pool: Pool, disk: DiskIndex | None) -> None:
        self._pool = pool
        self._disk = disk
        self._reported = ReportedKeys(RecordTable(0)) if disk is None else disk.reported
        self.inventory = Inventory(address, self._reported, is_sparse=True)
        self._pool_position = -1
        self._disk_position = -1
        self._listing: Iterator[list[BlockKey]] | None = None
        # If the log of stored and evicted blocks overflows, evictions may be lost. The node must then check that it still has the
        # blocks that it reported to the directory. This is the number of keys left to check.
        self._num_doubtful = 0

    @property
    def has_work(self) -> bool:
        """Whether the list of keys to report to the cluster directory has yet to catch up with the pool and its disk."""
        if self._pool_position != self._pool.position or self._num_doubtful:
            return True
        if self._disk is not None and self._disk_position != self._disk.journal.position:
            return True
        return self._may_list()

    @property
    def is_listing(self) -> bool:
        """Whether the disk has blocks that have not been queued for reporting to the directory yet."""
        return self._listing is not None

    @property
    def is_in_doubt(self) -> bool:
        """Whether the node is checking which of its keys it still stores, because a change log overflowed and lost events.

        Send no report to the directory meanwhile. The check walks the queues of unreported and reported keys, and could skip a
        key that a report moves from one to the other.
        """
        return self._num_doubtful > 0

    def step(self) -> None:
        """Apply one batch of the pool's and the disk's changes to the set of keys that the node reports to the directory.

        If a change log has overflowed, some changes were missed. Each call then also compares one batch of keys with what is
        actually stored.
        """
        changes = self._pool.read_changes(self._pool_position, _KEYS_PER_STEP)
        self._pool_position = changes.position
        if changes.is_snapshot:
            self._doubt_all()
        self._refresh([event.key for event in changes.events])
        if self._disk is not None:
            self._follow_disk(self._disk)
        if self._num_doubtful:
            keys = self.inventory.rotate(_ROTATED_KEYS)
            self._num_doubtful = max(0, self._num_doubtful - _ROTATED_KEYS)
            self._refresh(keys)
        elif self._listing is not None and self._may_list():
            if (batch := next(self._listing, None)) is None:
                self._listing = None
            for key in batch or ():
                self.inventory.update(key, is_stored=True)

    def expect(self, keys: Sequence[BlockKey], _parent: BlockKey | None) -> None:
        """Report consecutive blocks that are about to be stored. Call :meth:`verify` once their write has ended."""
        for key in keys:
            self.inventory.update(key, is_stored=True)

    def verify(self, keys: Sequence[BlockKey]) -> None:
        """Withdraw those of the expected ``keys`` that were not stored."""
        self._refresh(keys)

    def _may_list(self) -> bool:
        """Return whether to queue more of the disk's block keys for reporting to the cluster directory.

        The scan of the disk pauses while many keys are still unreported, so that they do not pile up in memory.
        """
        return self._listing is not None and self.inventory.num_unreported < 2 * _KEYS_PER_STEP

    def _follow_disk(self, disk: DiskIndex) -> None:
        entries = disk.journal.read(self._disk_position)
        if entries is None:
            if self._disk_position >= 0:
                self._doubt_all()
            self._disk_position = disk.journal.position
            self._listing = list_by_value(disk, _KEYS_PER_STEP)
            return
        keys = [key for key, _ in islice(entries, _KEYS_PER_STEP)]
        self._disk_position += len(keys)
        self._refresh(keys)

    def _doubt_all(self) -> None:
        self._num_doubtful = max(len(self._reported.unmarked), self.inventory.num_unreported)

    def _refresh(self, keys: Sequence[BlockKey]) -> None:
        for key, block in zip(keys, self._pool.find(keys), strict=True):
            self.inventory.update(key, is_stored=block is not None or (self._disk is not None and key in self._disk))
