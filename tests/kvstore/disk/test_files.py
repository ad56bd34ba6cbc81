"""The files of the disk tier, on a real file system: what is read back after all that may happen to them."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import xxhash

from kvferry.errors import ConfigError
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.disk.files import DiskFolder
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES, RECORD_BYTES
from kvferry.layout import CROSS_LAYER, FUSED, HND, NHD, Axis, DType, Layout
from kvferry.transfer import native
from kvferry.types import BlockId
from tests.kvstore.disk.block_files import FINGERPRINT, LAYOUT, SLOTS, content, opened, stored


def test_space_is_preallocated_so_that_later_writes_cannot_fail(tmp_path: Path) -> None:
    files = opened(tmp_path, slots=200)
    for name in ("blocks", "index"):
        found = (tmp_path / name).stat()
        assert found.st_blocks * 512 >= found.st_size > 4096
    files.close()


def test_blocks_and_records_survive_reopening_the_files(tmp_path: Path) -> None:
    slots = [4, 5, 0, 1, 3]
    written = stored(tmp_path, slots)
    files = opened(tmp_path)
    assert files.slots == SLOTS
    found = {record.slot: record for record in files.records()}
    assert found.keys() == set(slots)
    memory = content(2, files)
    assert files.read(memory, [found[slot] for slot in slots]) == 5
    for place in range(5):
        start = place * files.slot_bytes
        part = slice(start, start + LAYOUT.block_bytes)
        assert np.array_equal(memory[part], written[part])
    files.close()


@pytest.mark.parametrize("harm", ["a flipped bit", "a lost end", "other content"])
def test_corrupt_disk_block_ends_the_read_and_is_removed_from_the_index(tmp_path: Path, harm: str) -> None:
    written = stored(tmp_path, range(SLOTS))
    path = tmp_path / "blocks"
    slot_bytes = len(written) // SLOTS
    data = bytearray(path.read_bytes())
    at = 4 * slot_bytes
    match harm:
        case "a flipped bit":
            data[at + 1000] ^= 4
        case "a lost end":
            del data[at + 512 :]
        case _:
            data[at : at + slot_bytes] = data[:slot_bytes]
    path.write_bytes(data)
    files = opened(tmp_path)
    found = sorted(files.records(), key=lambda record: record.slot)
    assert files.read(content(2, files), found) == 4
    assert files.read(content(2, files), found[:4]) == 4
    assert {record.slot for record in files.records()} == {0, 1, 2, 3, 5}, "the index has forgotten it"
    files.close()


def test_flipped_bit_in_any_byte_of_an_index_record_hides_its_block(tmp_path: Path) -> None:
    stored(tmp_path, [0, 1])
    path = tmp_path / "index"
    whole = path.read_bytes()
    for position in range(DESCRIPTION_BYTES, DESCRIPTION_BYTES + RECORD_BYTES):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << position % 8
        path.write_bytes(damaged)
        files = opened(tmp_path)
        assert [record.slot for record in files.records()] == [1], position
        files.close()


def test_bad_sector_loses_only_its_own_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written = stored(tmp_path, range(SLOTS))
    files = opened(tmp_path)
    preadv = os.preadv

    def failing(fd: int, buffers: Sequence[memoryview], offset: int) -> int:
        if offset <= 2 * files.slot_bytes < offset + len(buffers[0]):
            raise OSError(errno.EIO, "Input/output error")
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", failing)
    found = sorted(files.records(), key=lambda record: record.slot)
    memory = content(2, files)
    assert files.read(memory, found) == 2
    left = sorted(files.records(), key=lambda record: record.slot)
    assert left == found[:2] + found[3:]
    assert files.read(memory, left) == SLOTS - 1
    assert np.array_equal(memory[: 2 * files.slot_bytes], written[: 2 * files.slot_bytes])
    files.close()


@pytest.mark.slow
@pytest.mark.extended  # The store simulation crashes writers after every step.
def test_a_writer_that_is_killed_leaves_whole_blocks_or_none(tmp_path: Path) -> None:
    """Kill -9 at any moment: what the index names is what some write has written, and nothing in between."""
    code = f"""
import sys
sys.path.insert(0, {str(Path(__file__).parents[3])!r})
from pathlib import Path
from tests.kvstore.disk.block_files import SLOTS, content, opened, record
files = opened(Path({str(tmp_path)!r}))
contents = [content(seed, files) for seed in range(2)]
for turn in range(1 << 30):
    memory = contents[turn % 2]
    files.write(memory, [(slot, record(files, memory, slot, slot, turn)) for slot in range(SLOTS)])
    if turn == 20:
        print("writing", flush=True)
"""
    for _ in range(3):
        with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            assert writer.stdout.readline() == b"writing\n"
            writer.send_signal(signal.SIGKILL)
        files = opened(tmp_path)
        found = list(files.records())
        assert files.read(content(9, files), found) == len(found)
        files.close()


def test_resizing_the_disk_tier_keeps_the_blocks_that_still_fit(tmp_path: Path) -> None:
    stored(tmp_path, range(SLOTS))
    for slots, left in ((SLOTS + 3, SLOTS), (2, 2), (SLOTS, 2)):
        files = opened(tmp_path, slots=slots)
        found = list(files.records())
        assert len(found) == left
        assert files.read(content(2, files), found) == left
        files.close()


@pytest.mark.parametrize(
    ("layout", "fingerprint", "named"),
    [
        (LAYOUT, replace(FINGERPRINT, revision="r2"), "revision: r2 here, r1 there"),
        (replace(LAYOUT, block_tokens=2), FINGERPRINT, "block_tokens: 2 here, 4 there"),
        (replace(LAYOUT, order=HND), FINGERPRINT, "order: "),
    ],
)
def test_files_of_another_model_are_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, layout: Layout, fingerprint: Fingerprint, named: str
) -> None:
    stored(tmp_path, [1, 2])
    files = opened(tmp_path, layout, fingerprint)
    assert not list(files.records())
    assert named in caplog.text
    files.close()


def test_disk_blocks_are_still_found_after_the_memory_pool_grows(tmp_path: Path) -> None:
    stored(tmp_path, [1, 2])
    files = opened(tmp_path, replace(LAYOUT, blocks=100))
    assert len(list(files.records())) == 2
    files.close()


@pytest.mark.parametrize("text", [b"", b"\0" * 5000, b"[1]" * 2000, b"{}".ljust(5000)])
def test_files_with_an_invalid_index_are_replaced(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "index").write_bytes(text)
    files = opened(tmp_path)
    assert not list(files.records())
    files.close()


def test_disk_tier_larger_than_the_free_space_fails_with_enospc_and_allocates_nothing(tmp_path: Path) -> None:
    free = os.statvfs(tmp_path).f_bavail * os.statvfs(tmp_path).f_frsize
    with pytest.raises(OSError, match="are available") as full:
        opened(tmp_path, slots=free // 2048)
    assert full.value.errno == errno.ENOSPC
    assert (tmp_path / "blocks").stat().st_blocks == 0


def test_two_daemons_cannot_share_a_folder(tmp_path: Path) -> None:
    first = DiskFolder(tmp_path / "new" / "folder")
    with pytest.raises(ConfigError, match=r"another sidecar is using the directory\. Give each sidecar a --disk-dir"):
        DiskFolder(tmp_path / "new" / "folder")
    first.close()
    DiskFolder(tmp_path / "new" / "folder").close()
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="Set --disk-dir to a writable directory"):
        DiskFolder(tmp_path / "file")


@pytest.mark.parametrize("order", [NHD, HND, FUSED, CROSS_LAYER, (Axis.LAYER, Axis.BLOCK, Axis.TENSOR, Axis.TOKEN, Axis.HEAD)])
@pytest.mark.parametrize("head_dim", [8, 64])
def test_disk_io_buffer_holds_its_blocks_contiguously(order: tuple[Axis, ...], head_dim: int) -> None:
    layout = replace(LAYOUT, order=order, head_dim=head_dim, windows=(0, 2, 0))
    slot_bytes = max(4096, layout.block_bytes)
    pool = np.random.default_rng(3).integers(0, 256, layout.pool_bytes, dtype=np.uint8)
    blocks = [BlockId(block) for block in (5, 6, 0, 3)]
    buffer = SlotBuffer(layout, slot_bytes, 4)
    buffer.fill(pool, blocks)
    by_block = np.moveaxis(pool.view(np.float32).reshape(layout.pool_shape), order.index(Axis.BLOCK), 0)
    for place, block in enumerate(blocks):
        slot = buffer.memory[place * slot_bytes :][: layout.block_bytes]
        assert slot.tobytes() == by_block[block].tobytes()
    other = np.zeros_like(pool)
    buffer.empty(other, blocks)
    back = np.moveaxis(other.view(np.float32).reshape(layout.pool_shape), order.index(Axis.BLOCK), 0)
    assert all((back[block].tobytes() == by_block[block].tobytes()) == (block in blocks) for block in range(layout.blocks))


@pytest.mark.parametrize("order", [NHD, HND, CROSS_LAYER])
@pytest.mark.parametrize("head_dim", [3, 64, 1001])
@pytest.mark.parametrize("is_fused", [False, True])
def test_copy_between_pool_and_disk_buffer_returns_the_checksum_of_each_block(order, head_dim, is_fused, monkeypatch):
    if not is_fused:
        monkeypatch.setattr(native, "copy_and_hash", None)
    layout = replace(LAYOUT, order=order, head_dim=head_dim)
    blocks = [5, 6, 0, 3]
    pool = np.random.default_rng(3).integers(0, 256, layout.pool_bytes, dtype=np.uint8)
    plain, hashing = (SlotBuffer(layout, layout.block_bytes + 40, 4, replace(layout, order=NHD)) for _ in range(2))
    plain.fill(pool, blocks)
    expected = [xxhash.xxh3_64_intdigest(slot[:-40].tobytes()) for slot in plain.memory.reshape(4, -1)]
    assert hashing.copy_and_hash(pool, blocks, to_pool=False) == expected
    assert np.array_equal(hashing.memory, plain.memory)
    one, other = np.zeros((2, len(pool)), np.uint8)
    plain.empty(one, blocks)
    assert hashing.copy_and_hash(other, blocks, to_pool=True) == expected
    assert np.array_equal(one, other)
    for to_pool in (False, True):
        with pytest.raises(ValueError, match="within the buffer"):
            hashing.copy_and_hash(pool, [layout.blocks], to_pool=to_pool)


def test_disk_buffer_holds_large_unequal_layers_in_model_order_even_if_the_pool_orders_them_differently() -> None:
    layout = Layout(3, 1, 1, 3072, DType.UINT8, 1, 2, FUSED, layer_dims=(1024, 3072, 1024), layer_order=(0, 2, 1))
    pool = np.arange(10, dtype=np.uint8).repeat(1024)
    buffer = SlotBuffer(layout, 5 * 1024, 2)
    buffer.fill(pool, [BlockId(1), BlockId(0)])
    assert np.array_equal(buffer.memory, np.repeat([1, 7, 8, 9, 3, 0, 4, 5, 6, 2], 1024))
    buffer.empty(pool, [BlockId(0), BlockId(1)])
    assert np.array_equal(pool, np.repeat([1, 0, 3, 2, 7, 8, 9, 4, 5, 6], 1024))
