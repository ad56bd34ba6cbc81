"""Builds a node's incremental inventory reports for the directory, with a full resync when their digests disagree."""

from __future__ import annotations

from itertools import islice

from kvferry.keys import BlockKey
from kvferry.kvstore.journal import Changes, Stored
from kvferry.kvstore.placements import InventoryDigest, InventoryReport, key_bits
from kvferry.types import NodeAddress

__all__ = ["Inventory"]

# A report of this size takes 2 ms in the embedded directory, and 5 ms across 16 scripts in Redis.
_MOST_KEYS = 2048


class Inventory:
    """Tracks which of a pool's keys the directory knows. A key stored and removed between two reports is never reported.

    Attributes:
        position: Journal position of the first pool change that has not been applied.
    """

    def __init__(self, address: NodeAddress) -> None:
        self.position = -1
        self._address = address
        self._told: dict[BlockKey, None] = {}  # These dictionaries serve as ordered sets.
        self._xor = 0
        self._untold: dict[BlockKey, None] = {}
        self._gone: dict[BlockKey, None] = {}  # Reported, but no longer stored.
        self._anew = True

    def follow(self, changes: Changes) -> None:
        """Apply the pool's changes. O(events)."""
        self.position = changes.position
        if changes.anew:
            stored = dict.fromkeys(event.key for event in changes.events)
            self._gone = {key: None for key in self._told if key not in stored}
            self._untold = {key: None for key in stored if key not in self._told}
            return
        for event in changes.events:
            is_stored, is_told = isinstance(event, Stored), event.key in self._told
            (self._gone if is_stored else self._untold).pop(event.key, None)
            if is_stored != is_told:
                (self._untold if is_stored else self._gone)[event.key] = None

    def report(self) -> InventoryReport:
        """Return the next batch of unreported changes, oldest first. An empty report still requests the directory's digest.

        Removals take priority, so that they make room in a full directory.
        """
        removed = tuple(islice(self._gone, _MOST_KEYS))
        return InventoryReport(self._address, tuple(islice(self._untold, _MOST_KEYS - len(removed))), removed, self._anew)

    def answered(self, report: InventoryReport, digest: InventoryDigest) -> bool:
        """Record that the directory applied ``report``, and return whether its ``digest`` matches the local one.

        A mismatch schedules a full resync.
        """
        for key in report.stored:
            del self._untold[key]
            self._told[key] = None
            self._xor ^= key_bits(key)
        for key in report.removed:
            del self._gone[key], self._told[key]
            self._xor ^= key_bits(key)
        self._anew = digest != InventoryDigest(len(self._told), self._xor)
        if self._anew:
            self._untold = {key: None for key in (*self._told, *self._untold) if key not in self._gone}
            self._told, self._gone, self._xor = {}, {}, 0
        return not self._anew

    @property
    def is_told(self) -> bool:
        """Whether all changes have been reported."""
        return not self._untold and not self._gone and not self._anew
