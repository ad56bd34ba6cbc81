"""Reads the blocks of a format that the disk tier keeps but does not write."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.disk.files import Bytes, measure_slot, open_direct, read_verified
from kvferry.kvstore.disk.formats import find_format
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, Record, describe, read_records
from kvferry.layout import Layout

__all__ = ["InactiveFormat"]


class InactiveFormat:
    """A read-only snapshot of the blocks that ``directories`` hold for a layout and fingerprint. Thread-safe.

    The tier may reclaim any block at any time, and :meth:`read` then misses it. Missing or unreadable files count as empty.
    Construction and :meth:`read` block on the disk. No file stays open between calls.
    """

    def __init__(self, directories: Sequence[Path], layout: Layout, fingerprint: Fingerprint) -> None:
        self.slot_bytes = measure_slot(layout.block_bytes)
        self._block_bytes = layout.block_bytes
        self._records: dict[BlockKey, tuple[Path, Record]] = {}
        description = describe(layout, fingerprint)
        for directory in directories:
            with contextlib.suppress(OSError):
                if (path := find_format(directory, description)) is not None:
                    records = read_records((path / "index").read_bytes()[DESCRIPTION_BYTES:])
                    self._records |= {record.key: (path, record) for record in records}

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, key: object) -> bool:
        return key in self._records

    def count(self, keys: Sequence[BlockKey]) -> int:
        """Return how many leading ``keys`` are in the snapshot."""
        return sum(1 for _ in takewhile(self._records.__contains__, keys))

    def read(self, memory: Bytes, keys: Sequence[BlockKey]) -> int:
        """Read blocks into consecutive slots of the page-aligned ``memory``, and return how many leading ones are intact.

        The first block that is corrupt or has been reclaimed leaves the snapshot.
        """
        by_path: dict[Path, list[tuple[int, Record]]] = {}
        num_intact = 0
        for key in keys:
            if (found := self._records.get(key)) is None:
                break
            by_path.setdefault(found[0], []).append((num_intact, found[1]))
            num_intact += 1
        failed = [place for path, blocks in by_path.items() for place in self._read_file(path, memory, blocks)]
        if not failed:
            return num_intact
        self._records.pop(keys[min(failed)], None)
        return min(failed)

    def _read_file(self, path: Path, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> list[int]:
        try:
            fd, _ = open_direct(path / "blocks", os.O_RDONLY)
        except OSError:
            return [place for place, _ in blocks]
        try:
            return read_verified(fd, memory, blocks, self._block_bytes)
        finally:
            os.close(fd)
