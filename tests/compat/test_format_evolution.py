"""Tests that the stored formats can gain fields, and that data of a newer release is neither misread nor modified."""

import contextlib
import json
import shutil
from dataclasses import asdict, dataclass, fields, replace

import pytest

from kvferry.errors import ConfigError, VersionMismatchError
from kvferry.keys import Fingerprint, block_keys
from kvferry.kvstore.directory.placements import InventoryReport
from kvferry.kvstore.disk import records
from kvferry.kvstore.disk.files import DiskFiles, DiskFolder
from kvferry.kvstore.objects.runs import folder_of
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.layout import Layout
from kvferry.proto import types_pb2
from kvferry.proto.codec import shared
from tests.compat import golden, snapshots
from tests.kvstore.directory.redis_rig import SingleRig

WORKER = golden.load_worker("reference")
LAYOUT = WORKER.layout
FINGERPRINT = WORKER.fingerprint


@dataclass(frozen=True)
class NewerLayout(Layout):
    scale_bytes: int = 0


@dataclass(frozen=True)
class NewerFingerprint(Fingerprint):
    sparsity: str = "none"


@pytest.fixture
def disk(tmp_path):
    return shutil.copytree(snapshots.RELEASED / snapshots.FIRST / "reference/disk", tmp_path / "disk")


def count_blocks(disk, layout=LAYOUT, fingerprint=FINGERPRINT):
    with contextlib.closing(DiskFiles(disk, records.describe(layout, fingerprint), layout.block_bytes, 1 << 16)) as files:
        return len(list(files.records()))


def edit_header(disk, old, new):
    data = (disk / "index").read_bytes()
    assert old in data[:4096]
    (disk / "index").write_bytes(data[:4096].rstrip().replace(old, new).ljust(4096) + data[4096:])


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_new_layout_and_fingerprint_fields_at_their_defaults_keep_stored_blocks_readable(disk):
    layout = NewerLayout(**asdict(LAYOUT))
    fingerprint = NewerFingerprint(**asdict(FINGERPRINT))
    assert golden.describe_identity(layout, fingerprint) == snapshots.load("keys")["reference"]
    assert count_blocks(disk, layout, fingerprint) == golden.NUM_BLOCKS
    assert (snapshots.RELEASED / snapshots.FIRST / "reference/objects" / folder_of(layout, fingerprint)).is_dir()


def test_blocks_stored_in_an_older_format_are_not_reused_if_a_new_format_field_has_a_non_default_value(disk):
    layout = NewerLayout(**asdict(LAYOUT), scale_bytes=4)
    fingerprint = NewerFingerprint(**asdict(FINGERPRINT), sparsity="2:4")
    assert block_keys("", fingerprint, 1, [1]) != block_keys("", FINGERPRINT, 1, [1])
    assert len({folder_of(LAYOUT, FINGERPRINT), folder_of(layout, FINGERPRINT), folder_of(LAYOUT, fingerprint)}) == 3
    assert count_blocks(disk, layout) == 0


@pytest.mark.parametrize("cls", [Layout, Fingerprint])
def test_every_layout_and_fingerprint_field_is_in_the_protobuf_message(cls):
    assert {field.name for field in fields(cls)} == set(getattr(types_pb2, cls.__name__).DESCRIPTOR.fields_by_name)


def read_newer_json(value):
    return Fingerprint.from_json(json.dumps(asdict(FINGERPRINT) | {"sparsity": value}))


def read_newer_protobuf(value):
    field_1001 = b"\xca\x3e\x03" + value.encode()
    return shared.FINGERPRINT.read(
        types_pb2.Fingerprint.FromString(shared.FINGERPRINT.write(FINGERPRINT).SerializeToString() + field_1001)
    )


@pytest.mark.parametrize("read", [read_newer_json, read_newer_protobuf])
def test_model_fingerprints_that_differ_only_in_an_unknown_field_give_different_block_keys(read):
    assert len({block_keys("", each, 1, [1])[0] for each in (FINGERPRINT, read("2:4"), read("4:8"))}) == 3
    assert Fingerprint.from_json(read("2:4").to_json()) == read("2:4")


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        (b'"version": 1}', b'"version": 2}\xff binary', "format version 2"),
        (b'"version"', b'"compression": "zstd", "version"', "field compression"),
        (b'"tensors"', b'"scale_bytes": 4, "tensors"', "layout.scale_bytes"),
        (b'"adapter"', b'"sparsity": "2:4", "adapter"', "fingerprint.sparsity"),
        (b'"float32"', b'"future"', "layout.dtype 'future'"),
        (b'"token"', b'"tile"', "layout.order 'tile'"),
    ],
)
def test_newer_disk_format_is_refused_and_untouched(disk, old, new, cause):
    edit_header(disk, old, new)
    before = read_files(disk)
    for _ in range(2):  # A refusal must release the lock.
        with pytest.raises(ConfigError, match=cause):
            DiskFolder(disk)
    with pytest.raises(OSError, match=cause):
        count_blocks(disk)
    assert read_files(disk) == before


def test_disk_blocks_survive_a_whitespace_change_in_the_index_header(disk):
    edit_header(disk, b'": ', b'":')
    assert count_blocks(disk) == golden.NUM_BLOCKS


def test_disk_blocks_are_not_reused_if_only_the_fingerprint_dtype_differs(disk, caplog):
    assert count_blocks(disk, fingerprint=replace(FINGERPRINT, dtype="float32, packed")) == 0
    assert "float32, packed" in caplog.text


def test_disk_blocks_survive_a_restart_if_the_model_fingerprint_is_longer_than_the_index_header(disk):
    stored = (disk / "index").read_bytes()[4096:]
    long = replace(FINGERPRINT, rope="1.0800000429153442," * 256)
    assert count_blocks(disk, fingerprint=long) == 0
    (disk / "index").write_bytes((disk / "index").read_bytes()[:4096] + stored)
    assert count_blocks(disk, fingerprint=long) == golden.NUM_BLOCKS
    assert count_blocks(disk, fingerprint=replace(long, rope=long.rope + "2")) == 0


async def test_bucket_objects_of_a_newer_format_are_neither_read_nor_deleted(tmp_path, monkeypatch):
    (released,) = (snapshots.RELEASED / snapshots.FIRST / "reference/objects").iterdir()
    monkeypatch.setattr(records, "_VERSION", 2)  # The daemon's process still has version 1.
    newer = shutil.copytree(released, tmp_path / "objects" / folder_of(LAYOUT, FINGERPRINT))
    before = read_files(newer)
    async with golden.run_daemon(tmp_path, "reference") as (_, worker):
        assert (await worker.acquire("r/prefill", golden.NUM_BLOCKS, golden.compute_keys("reference"))).cached_blocks == 0
    assert read_files(newer) == before


async def test_newer_redis_format_is_refused_and_untouched(tmp_path):
    node = golden.make_node("reference")
    keys = golden.compute_keys("reference")
    async with contextlib.AsyncExitStack() as stack:
        url = SingleRig(tmp_path, stack).url
        directory = RedisDirectory(url)
        stack.push_async_callback(directory.close)
        golden.restore_redis(url, snapshots.load("redis") | {"{kvferry}:format": ["string", "1"]})
        assert await directory.locate(keys)
        golden.restore_redis(url, {"{kvferry}:format": ["string", "2"], "{kvferry}:nodes:expiry": ["zset", {"expired:0": 1}]})
        before = golden.dump_redis(url)
        for call, *arguments in [
            (directory.report, InventoryReport(node.address, (), keys)),
            (directory.announce, node, 1),
            (directory.withdraw, node.address),
            (directory.locate, keys),
            (directory.nodes,),
        ]:
            with pytest.raises(VersionMismatchError, match="format version 2"):
                await call(*arguments)
        assert golden.dump_redis(url) == before
