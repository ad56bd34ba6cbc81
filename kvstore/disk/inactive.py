"""Reads blocks from the disk files of an earlier model or KV layout, which the disk tier keeps but no longer writes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.disk.files import Bytes, measure_slot, open_direct, read_verified
from kvferry.kvstore.disk.formats import find_format, scan_index
from kvferry.kvstore.disk.record_table import RecordTable
from kvferry.kvstore.disk.records import RECORD_BYTES, Record, describe
from kvferry.layout import Layout


class InactiveFormat:
    """Reads the blocks that an earlier model or KV layout has left in the disk tier's ``directories``. Thread-safe.

    The blocks are listed once, at construction. If the disk tier reclaims one later, :meth:`read` reports a miss. Missing or
    unreadable files count as empty.

    Construction and :meth:`read` block on the disk. No file stays open between calls.
    """

    def __init__(self, directories: Sequence[Path], layout: Layout, fingerprint: Fingerprint) -> None:
        self.slot_bytes = measure_slot(layout.block_bytes)
        self._block_bytes = layout.block_bytes
        self._tables: dict[Path, RecordTable] = {}
        self._lost: set[BlockKey] = set()
        description = describe(layout, fingerprint)
        for directory in directories:
            with contextlib.suppress(OSError):
                if (path := find_format(directory, description)) is not None:
                    table = RecordTable((path / "index").stat().st_size // RECORD_BYTES)
                    for slots, rows in scan_index(path):
                        # The in-memory table was sized from the index file's length, and the file may have grown since. Skip the
                        # slots that do not fit.
                        table.load(slots[slots < len(table)], rows[slots < len(table)])
                    self._tables[path] = table

    def __len__(self) -> int:
        """Return the number of readable blocks. A block that is in several disk directories counts once per directory."""
        return sum(table.num_records for table in self._tables.values()) - len(self._lost)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self._find(BlockKey(key)) is not None

    def read(self, memory: Bytes, keys: Sequence[BlockKey]) -> int:
        """Read blocks into consecutive slots of the page-aligned ``memory``, and return how many leading ones are intact.

        The first block that is corrupt or has been reclaimed is treated as missing from then on.
        """
        by_path: dict[Path, list[tuple[int, Record]]] = {}
        num_intact = 0
        for key in keys:
            if (found := self._find(key)) is None:
                break
            by_path.setdefault(found[0], []).append((num_intact, found[1]))
            num_intact += 1
        failed = [place for path, blocks in by_path.items() for place in self._read_file(path, memory, blocks)]
        if not failed:
            return num_intact
        self._lost.add(keys[min(failed)])
        return min(failed)

    def _find(self, key: BlockKey) -> tuple[Path, Record] | None:
        found = ((path, record) for path, table in reversed(self._tables.items()) if (record := table.get(key)))
        return None if key in self._lost else next(found, None)

    def _read_file(self, path: Path, memory: Bytes, blocks: Sequence[tuple[int, Record]]) -> list[int]:
        try:
            fd, _ = open_direct(path / "blocks", os.O_RDONLY)
        except OSError:
            return [place for place, _ in blocks]
        try:
            return read_verified(fd, memory, blocks, self._block_bytes)
        finally:
            os.close(fd)
