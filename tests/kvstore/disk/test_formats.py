"""Several formats in the disk tier's directories, on a real file system."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from pathlib import Path

import numpy as np
import pytest

from kvferry.errors import ConfigError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.daemon.tiers.drives import lock_working_folders
from kvferry.kvstore.disk.files import Bytes, DiskFolder
from kvferry.kvstore.disk.inactive import InactiveFormat
from kvferry.kvstore.disk.records import Record, describe, read_records
from kvferry.kvstore.disk.stripes import StripedFiles
from tests.kvstore.disk.block_files import FINGERPRINT, LAYOUT, stored


def open_format(directories: Sequence[Path], revision: str, slots: int = 8) -> closing[StripedFiles]:
    for directory in directories:
        directory.mkdir(exist_ok=True)
    description = describe(LAYOUT, replace(FINGERPRINT, revision=revision))
    return closing(StripedFiles(directories, description, LAYOUT.block_bytes, slots * (4096 + 64), stripe_slots=2))


def write_blocks(files: StripedFiles, slots: Sequence[int]) -> Bytes:
    """Write random blocks, each with its slot number as its key, and return them."""
    memory = SlotBuffer(LAYOUT, 4096, 16).memory
    memory[:] = np.random.default_rng(1).integers(0, 256, len(memory), dtype=np.uint8)
    records = [Record(slot, BlockKey(slot.to_bytes(16)), None, files.checksum(memory, slot), 1) for slot in slots]
    files.write_contents(memory, [(record.slot, record) for record in records])
    files.write_records(records)
    return memory


def list_numbers(path: Path) -> list[int]:
    index = path / "index"
    return [int.from_bytes(record.key) for record in read_records(index.read_bytes()[4096:])] if index.exists() else []


def count_slots(directory: Path) -> float:
    return sum(path.stat().st_size for path in directory.rglob("blocks")) / 4096


def test_disk_blocks_of_a_previous_model_or_layout_stay_readable_while_their_files_are_intact(tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b", tmp_path / "missing"]
    written = []
    for seed, slots in enumerate(([0, 1], [2, 3])):
        directories[seed].mkdir()
        written.append(stored(directories[seed], slots, seed).reshape(-1, 4096)[:2, : LAYOUT.block_bytes])
    keys = [BlockKey(bytes([number + 1]) * 16) for number in range(5)]
    assert not len(InactiveFormat(directories, LAYOUT, replace(FINGERPRINT, revision="r2")))
    inactive = InactiveFormat(directories, LAYOUT, FINGERPRINT)
    memory = SlotBuffer(LAYOUT, inactive.slot_bytes, 5).memory
    assert inactive.read(memory, keys) == 4
    assert np.array_equal(memory.reshape(-1, 4096)[:4, : LAYOUT.block_bytes], np.concatenate(written))
    os.truncate(directories[1] / "blocks", 3 * 4096)
    memory[:] = 0
    assert inactive.read(memory, keys) == 3
    (directories[0] / "blocks").unlink()
    assert inactive.read(memory, keys) == 0
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["a", "b", "blocks", "index", "index"]


def test_subset_of_a_striped_tiers_directories_can_be_opened_in_any_order(tmp_path: Path) -> None:
    directories = [tmp_path / name for name in "abc"]
    with open_format(directories, "r1", slots=5) as files:
        assert sorted(chain.from_iterable(files.scan_allocated())) == list(range(15))
        memory = write_blocks(files, range(15))
    for directory, numbers in zip(directories, ([0, 1, 6, 7, 12], [2, 3, 8, 9, 13], [4, 5, 10, 11, 14]), strict=True):
        assert list_numbers(directory) == numbers
        assert (directory / "blocks").read_bytes() == memory.reshape(-1, 4096)[numbers].tobytes()
    with open_format(directories[:0:-1], "r1", slots=5) as files:
        found = list(files.records())
        assert len(found) == 10
        assert files.read_into(SlotBuffer(LAYOUT, 4096, 10).memory, list(enumerate(found))) == []


def test_kv_formats_share_the_disk_and_the_least_recently_used_one_shrinks_first(tmp_path: Path) -> None:
    paths = {}
    for revision, count in (("a", 3), ("b", 3), ("a", 0), ("c", 2)):
        with open_format([tmp_path], revision) as files:
            write_blocks(files, range(count))
            paths[revision] = files.paths[0]
            assert count_slots(tmp_path) == 8
    assert paths["a"] == tmp_path
    (paths["b"] / "pins").touch()
    left = []
    with open_format([tmp_path], "c") as files:
        while files.can_grow:
            assert len(files.grow()) == 1
            assert count_slots(tmp_path) == 8
            left.append((list_numbers(paths["a"]), list_numbers(paths["b"])))
        assert len(list(files.records())) == 2
    assert left == [([0, 1, 2], [0, 1]), ([0, 1, 2], [0]), ([0, 1, 2], []), ([0, 1], []), ([0], []), ([], [])]
    assert list(tmp_path.iterdir()) == [paths["c"]]


def test_lowering_the_disk_limit_first_evicts_blocks_of_models_that_are_not_in_use(tmp_path: Path) -> None:
    for revision in "ab":
        with open_format([tmp_path], revision) as files:
            write_blocks(files, range(4))
    with open_format([tmp_path], "b", slots=5) as files:
        assert (len(list(files.records())), list_numbers(tmp_path), count_slots(tmp_path)) == (4, [0], 5)


@pytest.mark.parametrize("num_active", [0, 2])
def test_lowering_the_disk_limit_gives_up_empty_slots_before_the_blocks_of_other_models(tmp_path: Path, num_active: int) -> None:
    for revision, count in (("a", 3), ("b", num_active)):
        with open_format([tmp_path], revision) as files:
            write_blocks(files, range(count))
    with open_format([tmp_path], "b", slots=5) as files:
        assert (len(list(files.records())), list_numbers(tmp_path), count_slots(tmp_path)) == (num_active, [0, 1, 2], 5)


def test_weight_updates_leave_a_bounded_number_of_kv_formats_on_disk(tmp_path: Path) -> None:
    for revision in range(20):
        with open_format([tmp_path], str(revision), slots=32) as files:
            write_blocks(files, [0])
    kept = [each for each in range(20) if len(InactiveFormat([tmp_path], LAYOUT, replace(FINGERPRINT, revision=str(each))))]
    assert kept == list(range(4, 20))
    assert len(list(tmp_path.glob("format-*"))) == 15


def test_corrupt_disk_cache_of_an_unused_model_is_removed_and_a_newer_file_version_is_refused(tmp_path: Path) -> None:
    for revision in "ab":
        with open_format([tmp_path], revision) as files:
            write_blocks(files, [0])
    with (tmp_path / "index").open("r+b") as index:
        index.write(b"torn")
    with open_format([tmp_path], "b") as files:
        assert sum(map(len, files.scan_allocated())) == 8
    index_path = files.paths[0] / "index"
    index_path.write_bytes(index_path.read_bytes().replace(b'"version": 1', b'"version": 2'))
    with pytest.raises(ConfigError, match="format version 2"):
        lock_working_folders([tmp_path / "first", tmp_path])
    DiskFolder(tmp_path / "first").close()
