"""Builds the reports that tell the directory which block keys a node has stored and removed.

The directory answers with a digest of the node's keys. If that differs from the node's own digest, the node reports all keys
again.
"""

from __future__ import annotations

from kvferry.keys import BlockKey
from kvferry.kvstore.directory.placements import InventoryDigest, InventoryReport, xor_keys
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.reported import ReportedKeys
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.types import NodeAddress

# The maximum number of keys in one report. Applying that many takes 1 to 3 ms in the embedded directory, and 15 ms across
# 16 Lua scripts in Redis.
_MAX_KEYS = 1024


class Inventory:
    """Tracks which of a node's block keys the cluster directory knows, and which changes must still be reported to it.

    A key that is stored and removed between two reports is never reported.

    Args:
        reported: The set in which to keep the reported keys. With a disk tier, pass ``DiskIndex.reported``, which needs only one
            byte per disk block. When all keys must be reported again, the set is cleared, which makes the disk tier list its keys
            again.
        is_sparse: The value of :attr:`InventoryReport.is_sparse`.

    Attributes:
        marker: A key without a block that the node wants in the directory, or None. It is reported ahead of the others, and
            alone, so that a full directory cannot refuse its withdrawal.
    """

    def __init__(self, address: NodeAddress, reported: ReportedKeys | None = None, *, is_sparse: bool = False) -> None:
        self.marker: BlockKey | None = None
        self._reported_marker: BlockKey | None = None
        self._address = address
        self._is_sparse = is_sparse
        self._reported = ReportedKeys(RecordTable(0)) if reported is None else reported
        self._reported.clear()
        self._xor = 0
        self._unreported = create_key_map()
        self._removed = create_key_map()  # The keys that the directory knows, but that the node no longer stores.
        self._resync = True

    def update(self, key: BlockKey, *, is_stored: bool) -> None:
        """Record whether the node now stores a block, and queue a report of that unless the directory already knows it."""
        (self._removed if is_stored else self._unreported).pop(key)
        if is_stored != (key in self._reported):
            (self._unreported if is_stored else self._removed).put(key)
        elif is_stored:
            # The directory already knows this key, so adding it again only saves memory. If the block has since been written to
            # disk, the set replaces its copy of the key with a one-byte flag for that disk slot.
            self._reported.add(key)

    def rotate(self, max_keys: int) -> list[BlockKey]:
        """Return the next batch of block keys that the caller should check against the node's storage, to find missed evictions.

        The batch has up to ``max_keys`` keys that are waiting to be reported to the directory. It also has up to ``max_keys``
        reported keys, excluding those known to be on disk. Repeated calls cycle through all keys of both kinds.
        """
        found = []
        for keys in (self._unreported, self._reported.unmarked):
            oldest = keys.list_oldest(max_keys)
            keys.append_all(oldest, [b""] * len(oldest))
            found += oldest
        return found

    def report(self) -> InventoryReport:
        """Return the next batch of stored and removed block keys to send to the directory, oldest first.

        Removals take priority, so that they make room in a full directory. Even an empty report is useful, because the directory
        responds with a digest of the node's keys, which reveals lost updates.
        """
        if self.marker != self._reported_marker:
            if self._reported_marker is not None:
                return InventoryReport(self._address, (), (self._reported_marker,), False, self._is_sparse)
            if self.marker is not None and not self._resync:
                return InventoryReport(self._address, (self.marker,), (), False, self._is_sparse)
        removed = self._removed.list_oldest(_MAX_KEYS)
        stored = self._unreported.list_oldest(_MAX_KEYS - len(removed))
        return InventoryReport(self._address, tuple(stored), tuple(removed), self._resync, self._is_sparse)

    def confirm(self, report: InventoryReport, digest: InventoryDigest) -> bool:
        """Record that the directory applied ``report``, and return whether its ``digest`` of the node's keys matches ours.

        After a mismatch, the caller must arrange for all keys to be reported again, for example by creating a new inventory.
        """
        if report.stored == (self.marker,):
            self._reported_marker = self.marker
        elif report.removed == (self._reported_marker,):
            self._reported_marker = None
        else:
            for key in report.stored:
                self._unreported.pop(key)
                self._reported.add(key)
            for key in report.removed:
                self._removed.pop(key)
                self._reported.remove(key)
        self._xor ^= xor_keys(report.stored + report.removed)
        num_keys = len(self._reported) + (self._reported_marker is not None)
        self._resync = digest != InventoryDigest(num_keys, self._xor)
        if self._resync:
            self._reported_marker = None
        return not self._resync

    def is_queued(self, key: BlockKey) -> bool:
        """Return whether a stored block has yet to be reported."""
        return key in self._unreported

    @property
    def num_unreported(self) -> int:
        return len(self._unreported)

    @property
    def is_reported(self) -> bool:
        """Whether all changes to this pool's set of cached blocks have been reported to the cluster's directory."""
        return not self._unreported and not self._removed and not self._resync and self.marker == self._reported_marker
