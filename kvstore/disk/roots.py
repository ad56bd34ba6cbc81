"""Reads and erases index records in a disk directory that is out of service because its drive has failed or lacks space."""

from __future__ import annotations

import os
from collections.abc import Collection, Container
from pathlib import Path

import numpy as np

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.formats import find_format, scan_index
from kvferry.kvstore.disk.key_table import NONE, KeyTable
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, NO_RECORD, RECORD_BYTES
from kvferry.kvstore.disk.rows import KEY, Rows, has_parent

_KEY_TYPE = f"S{KEY_BYTES}"


def is_blank(directory: Path, description: bytes) -> bool:
    """Return whether ``directory`` has no block of the model and layout in ``description``. Raises OSError."""
    directory.stat()  # A directory that is missing may return with its blocks.
    if (folder := find_format(directory, description)) is None:
        return True
    with (folder / "index").open("rb") as index:
        os.fdatasync(index.fileno())  # A power failure could otherwise bring back deleted records.
    return not any(len(slots) for slots, _ in scan_index(folder))


def erase_records(directory: Path, description: bytes, keys: Collection[BlockKey]) -> Container[BlockKey]:
    """Durably erase the blocks ``keys`` from an index file of the disk tier, which makes their descendants unreachable.

    ``directory`` has one index file per model and layout, and ``description`` selects it. Return the keys of the roots that
    remain in that file. Raises OSError.
    """
    directory.stat()  # A directory that is missing may return with its blocks.
    if (folder := find_format(directory, description)) is None:
        return ()
    wanted = np.array([key for key in keys if len(key) == KEY_BYTES], _KEY_TYPE)
    erased: list[int] = []
    others: list[Rows] = []
    for slots, rows in scan_index(folder):
        stored = np.ascontiguousarray(rows[:, KEY : KEY + 2])
        is_wanted = np.isin(stored.view(_KEY_TYPE)[:, 0], wanted)
        erased += slots[is_wanted].tolist()
        others.append(stored[~has_parent(rows) & ~is_wanted])
    fd = os.open(folder / "index", os.O_RDWR if erased else os.O_RDONLY)
    try:
        for slot in erased:
            os.pwrite(fd, NO_RECORD, DESCRIPTION_BYTES + slot * RECORD_BYTES)
        os.fdatasync(fd)  # Sync even if nothing was written, because an earlier deletion may still be only in the page cache.
    finally:
        os.close(fd)
    return _KeySet(np.concatenate(others)) if any(map(len, others)) else ()


class _KeySet:
    """An immutable set of block keys, built from an array in which each row is one key as two 64-bit words."""

    def __init__(self, keys: Rows) -> None:
        self._table = KeyTable(keys, KEY)
        self._table.insert_all(np.arange(len(keys)))

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self._table.find(key) != NONE
