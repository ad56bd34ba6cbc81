"""Digests of weight files cover every byte, and a record saves the read only while the file is unchanged."""

import fcntl
import os
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
import xxhash

from kvferry.errors import ModelFilesError
from kvferry.workers import file_digests
from kvferry.workers.file_digests import hash_files, note_checkpoint, require_unchanged, start_hashing
from tests.workers.conftest import wait_until

CONTENT = bytes(range(256)) * 9000  # more than two chunks
DIGEST = xxhash.xxh3_128_hexdigest(CONTENT)


@pytest.fixture
def records(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/kvferry/digests"


@pytest.fixture
def young(tmp_path, records):
    path = tmp_path / "weights"
    path.write_bytes(CONTENT)
    return path


@pytest.fixture
def weights(young, monkeypatch):
    """A file that is old enough to get a record."""
    monkeypatch.setattr(file_digests, "_TICK_SECONDS", -1.0)
    monkeypatch.setattr(file_digests, "_MIN_BYTES_PER_SECOND", 1e3)
    return young


@pytest.fixture
def reads():
    with mock.patch.object(file_digests, "_read_and_hash", wraps=file_digests._read_and_hash) as spy:
        yield spy


def test_concurrent_and_later_callers_read_a_file_once(weights, reads):
    with ThreadPoolExecutor(8) as ranks:
        assert list(ranks.map(hash_files, [[weights]] * 8)) == [[DIGEST]] * 8
    assert hash_files([weights]) == [DIGEST]
    assert reads.call_count == 1


def test_background_hashing_saves_the_later_read(weights, records, reads):
    start_hashing(lambda: [weights])
    wait_until(lambda: reads.called)
    assert hash_files([weights]) == [DIGEST]
    assert reads.call_count == 1


def test_edit_that_keeps_the_size_and_modification_time_changes_the_digest(weights):
    before = weights.stat()
    assert hash_files([weights]) == [DIGEST]
    edited = CONTENT[:1_500_000] + b"!" + CONTENT[1_500_001:]
    while weights.read_bytes() != edited or weights.stat().st_ctime_ns == before.st_ctime_ns:
        weights.write_bytes(edited)
        os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert hash_files([weights]) == [xxhash.xxh3_128_hexdigest(edited)]


def test_file_that_could_change_within_its_time_stamp_gets_no_record(young, records, monkeypatch):
    monkeypatch.setattr(file_digests, "_TICK_SECONDS", 3600.0)
    assert hash_files([young]) == [DIGEST]
    assert not records.exists()


def test_file_with_whole_second_times_is_read_again_after_a_restart(weights, records, reads, monkeypatch):
    fstat = os.fstat
    inode = weights.stat().st_ino
    image = SimpleNamespace(st_ino=inode, st_size=len(CONTENT), st_ctime=0.0, st_ctime_ns=0, st_mtime_ns=0)
    monkeypatch.setattr(os, "fstat", lambda fd: image if fstat(fd).st_ino == inode else fstat(fd))
    monkeypatch.setattr(file_digests, "_STARTED_AT", 2.0)
    assert hash_files([weights]) == hash_files([weights])
    assert reads.call_count == 1
    (record,) = records.iterdir()
    os.utime(record, (1, 1))
    weights.write_bytes(CONTENT[::-1])
    assert hash_files([weights]) == [xxhash.xxh3_128_hexdigest(CONTENT[::-1])]


@pytest.mark.parametrize("content", [b"", b"0123", bytes(32), b"f" * 40])
def test_damaged_record_is_ignored(weights, records, content):
    hash_files([weights])
    (record,) = records.iterdir()
    record.write_bytes(content)
    assert hash_files([weights]) == [DIGEST]


def test_unusable_cache_directory_only_costs_the_read(weights, tmp_path):
    (tmp_path / "cache").touch()
    assert hash_files([weights]) == [DIGEST]


def test_frozen_holder_of_a_record_does_not_block_others(weights, records, monkeypatch):
    hash_files([weights])
    monkeypatch.setattr(file_digests, "_MIN_BYTES_PER_SECOND", 1e9)
    with next(records.iterdir()).open() as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        assert hash_files([weights]) == [DIGEST]


def test_old_records_are_removed(weights, records):
    records.mkdir(parents=True)
    (records / "old").touch()
    os.utime(records / "old", (1, 1))
    hash_files([weights])
    assert [each.read_text() for each in records.iterdir()] == [DIGEST]


def test_file_that_is_written_while_it_is_read_has_no_digest(weights, monkeypatch):
    readv = os.readv

    def read_and_write(fd, buffers):
        weights.write_bytes(b"other")
        return readv(fd, buffers)

    monkeypatch.setattr(os, "readv", read_and_write)
    with pytest.raises(ModelFilesError, match="written while"):
        hash_files([weights])


@pytest.mark.parametrize("change", ["overwrite", "replace", "remove"])
def test_checkpoint_that_changes_while_it_is_loaded_is_refused(tmp_path, change):
    shard = tmp_path / "model.safetensors"
    shard.write_bytes(CONTENT)
    os.utime(shard, ns=(1, 1))
    note_checkpoint(tmp_path)
    if change == "overwrite":
        shard.write_bytes(CONTENT[::-1])
    elif change == "replace":
        other = tmp_path / "other"
        other.write_bytes(CONTENT[::-1])
        os.utime(other, ns=(1, 1))
        other.replace(shard)
    else:
        shard.unlink()
    with pytest.raises(ModelFilesError, match="has changed while it was loaded"):
        require_unchanged()


def test_download_and_new_permissions_do_not_change_a_checkpoint(tmp_path):
    first = tmp_path / "first.safetensors"
    first.write_bytes(CONTENT)
    note_checkpoint(tmp_path)
    first.chmod(0o400)
    second = tmp_path / "second.safetensors"
    second.write_bytes(CONTENT)
    require_unchanged()
    assert hash_files([first, second]) == [DIGEST] * 2
