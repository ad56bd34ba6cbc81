"""Erases a record from a directory that the disk tier does not have open, because it has failed or lacks space."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np

from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.disk.formats import find_format
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, NO_RECORD, RECORD_BYTES

__all__ = ["erase_root"]


def erase_root(directory: Path, description: bytes, key: BlockKey) -> set[bytes]:
    """Durably erase ``key`` from a format's index, and return the keys of its other records without a parent. Raises OSError."""
    if (folder := find_format(directory, description)) is None:
        return set()
    data = (folder / "index").read_bytes()[DESCRIPTION_BYTES:]
    records = np.frombuffer(data, np.uint8, len(data) // RECORD_BYTES * RECORD_BYTES).reshape(-1, RECORD_BYTES)
    is_root = records[:, :KEY_BYTES].any(axis=1) & ~records[:, KEY_BYTES : 2 * KEY_BYTES].any(axis=1)
    roots = {slot: data[slot * RECORD_BYTES : slot * RECORD_BYTES + KEY_BYTES] for slot in np.flatnonzero(is_root).tolist()}
    slots = [slot for slot, found in roots.items() if found == key]
    fd = os.open(folder / "index", os.O_RDWR if slots else os.O_RDONLY)
    try:
        for slot in slots:
            os.pwrite(fd, NO_RECORD, DESCRIPTION_BYTES + slot * RECORD_BYTES)
        os.fdatasync(fd)  # Records that look erased may be so only in the page cache.
    finally:
        os.close(fd)
    return set(roots.values()) - {key}
