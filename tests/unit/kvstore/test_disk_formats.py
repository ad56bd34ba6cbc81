"""Several formats in the disk tier's directories, on a real file system."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import numpy as np

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.tiers.slots import SlotBuffer
from kvferry.kvstore.disk.inactive import InactiveFormat
from tests.unit.kvstore.test_disk_files import FINGERPRINT, LAYOUT, stored


def test_an_inactive_format_is_read_across_directories_until_it_is_reclaimed(tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b", tmp_path / "missing"]
    written = []
    for seed, slots in enumerate(([0, 1], [2, 3])):
        directories[seed].mkdir()
        written.append(stored(directories[seed], slots, seed).reshape(-1, 4096)[:2, : LAYOUT.block_bytes])
    keys = [BlockKey(bytes([number + 1]) * 16) for number in range(5)]
    assert not len(InactiveFormat(directories, LAYOUT, replace(FINGERPRINT, revision="r2")))
    inactive = InactiveFormat(directories, LAYOUT, FINGERPRINT)
    memory = SlotBuffer(LAYOUT, inactive.slot_bytes, 5).memory
    assert inactive.count(keys) == inactive.read(memory, keys) == 4
    assert np.array_equal(memory.reshape(-1, 4096)[:4, : LAYOUT.block_bytes], np.concatenate(written))
    os.truncate(directories[1] / "blocks", 3 * 4096)
    memory[:] = 0
    assert inactive.read(memory, keys) == inactive.count(keys) == 3
    (directories[0] / "blocks").unlink()
    assert inactive.read(memory, keys) == 0
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["a", "b", "blocks", "index", "index"]
