"""A pool with three drives, of which some fail. Each block of a prefix is on the next drive."""

import errno
import os
import shutil
import threading
from concurrent import futures
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvferry.control import Lease
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.kvstore.daemon.blocks import slots
from kvferry.kvstore.daemon.tiers import disk, drives, keeper, watched_drive
from kvferry.kvstore.daemon.tiers.drives import lock_working_folders
from kvferry.proto.codec import api
from kvferry.types import Pin
from tests.kvstore.daemon.conftest import chain
from tests.kvstore.daemon.tiers.pinning import flush_memory, list_prompts, pin
from tests.workers.conftest import wait_until

PREFIXES = [chain(f"on drive {number}", 1) for number in range(3)]


@pytest.fixture
def broken(monkeypatch):
    """The names of the directories in which opening, reading and writing fail."""
    names = set()

    def guard(call):
        def guarded(file, *args, **options):
            path = Path(f"/proc/self/fd/{file}").resolve() if isinstance(file, int) else Path(os.fsdecode(file))
            if names.intersection(path.parts):
                if call.__name__ == "preadv":  # These blocks are all zeros, so an untouched buffer would pass for one.
                    args[0][0][0] = 1
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return call(file, *args, **options)

        return guarded

    for name in ("open", "pread", "preadv", "pwrite"):
        monkeypatch.setattr(os, name, guard(getattr(os, name)))
    return names


@pytest.fixture
def worker(start_sidecar, attach, tmp_path, monkeypatch, broken):
    monkeypatch.setattr(slots, "BATCH_BYTES", 4096)
    monkeypatch.setattr(keeper, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(disk, "_MIN_RETRY_SECONDS", 0.02)
    monkeypatch.setattr(disk, "_MAX_RETRY_SECONDS", 0.1)
    worker = attach(start_sidecar(store_bytes="16KiB", disk_dir=tmp_path / "drive{rank}", disk_bytes=8 * 4160), num_ranks=3)
    for number, keys in enumerate(PREFIXES):
        worker.store(keys)
        worker.wait_for_disk(number + 1)
    flush_memory(worker, 12)
    return worker


def read(worker, keys):
    num_blocks = len(worker.call(api.LEASE, Lease("reader", keys)))
    worker.call(api.RELEASE, "reader")
    return num_blocks


def wait_for_drives(worker, count):
    wait_until(lambda: (use := worker.status().disk) and use.room == 8 * count)


@pytest.mark.parametrize("number", [0, 2])
def test_failed_drive_makes_only_its_own_blocks_miss_until_it_is_repaired(worker, broken, caplog, number):
    broken.add(f"drive{number}")
    assert read(worker, PREFIXES[number]) == 0
    wait_for_drives(worker, 2)
    assert [read(worker, keys) for keys in PREFIXES] == [each != number for each in range(3)]
    assert f"drive{number} (Input/output error)" in worker.status().disk_error
    worker.store(later := chain("later", 6))
    worker.wait_for_disk(8)
    flush_memory(worker, 12)
    assert read(worker, later) == 6
    broken.clear()
    wait_for_drives(worker, 3)
    flush_memory(worker, 12)
    assert [read(worker, keys) for keys in (*PREFIXES, later)] == [1, 1, 1, 6]
    assert not worker.status().disk_error
    assert [record.levelname for record in caplog.records].count("ERROR") == 1


@pytest.mark.parametrize("deleted", ["", "index", "blocks"], ids=["directory", "index", "blocks"])
@pytest.mark.parametrize("num_drives", [1, 3])
def test_disk_tier_recreates_its_files_if_they_are_deleted_while_it_runs(
    start_sidecar, attach, tmp_path, monkeypatch, caplog, num_drives, deleted
):
    monkeypatch.setattr(slots, "BATCH_BYTES", 4096)
    monkeypatch.setattr(disk, "_MIN_RETRY_SECONDS", 0.02)
    sidecar = start_sidecar(store_bytes="16KiB", disk_dir=tmp_path / "drive{rank}", disk_bytes=8 * 4160)
    worker = attach(sidecar, num_ranks=num_drives)
    wait_for_drives(worker, num_drives)
    if deleted:
        (tmp_path / "drive0" / deleted).unlink()
    else:
        # The sidecar may create its files again at once, which would fail a removal in place.
        shutil.rmtree((tmp_path / "drive0").rename(tmp_path / "deleted"))
    worker.store(keys := chain("after the deletion", 3))
    wait_until(lambda: "files were deleted" in caplog.text)
    wait_for_drives(worker, num_drives)
    worker.wait_for_disk(3)
    worker.close()
    sidecar.stop()
    sidecar.start()
    assert read(attach(sidecar, num_ranks=num_drives), keys) == 3


def test_deleting_blocks_raises_if_a_failed_drive_may_still_have_them(worker, broken):
    broken.add("drive1")
    worker.store(chain("fails to be written", 3))
    wait_for_drives(worker, 2)
    with pytest.raises(PeerUnavailableError, match=r"may still be on disk.*drive1"):
        worker.call(api.DELETE_BLOCKS, PREFIXES[0])
    assert read(worker, PREFIXES[0]) == 0


def test_disk_tier_resumes_with_one_repaired_drive_after_all_drives_have_failed(worker, broken):
    broken.update(f"drive{number}" for number in range(3))
    assert read(worker, PREFIXES[0]) == 0
    wait_until(lambda: "It resumes" in worker.status().disk_error)
    broken.remove("drive0")
    wait_for_drives(worker, 1)
    assert [read(worker, keys) for keys in PREFIXES] == [1, 0, 0]


def test_pinned_prefixes_survive_a_sidecar_restart_with_a_failed_first_drive(worker, attach, broken, tmp_path):
    for keys in PREFIXES[:2]:
        read(worker, keys)
        pin(worker, keys, Pin.HARD)
    worker.close()
    worker.sidecar.stop()
    broken.add("drive0")
    worker.sidecar.start()
    worker = attach(worker.sidecar, num_ranks=3)
    wait_until(lambda: list(list_prompts(worker).values()) == [(1, Pin.HARD)])
    assert "drive0" in worker.status().disk_error
    broken.clear()
    wait_for_drives(worker, 3)
    assert read(worker, PREFIXES[0]) == 1
    wait_until(lambda: list(list_prompts(worker).values()) == [(1, Pin.HARD)] * 2)


def test_a_wrong_path_or_the_loss_of_every_drive_is_refused_at_start(tmp_path, broken):
    (tmp_path / "file").touch()
    broken.add("dead")
    for paths in (["good", "file"], ["dead"]):
        with pytest.raises(ConfigError, match="cannot open the disk tier"):
            lock_working_folders([tmp_path / path for path in paths])


def test_hung_drive_makes_only_its_own_blocks_miss_until_it_responds(worker, monkeypatch):
    resume = threading.Event()
    preadv = os.preadv
    wait = futures.wait
    is_hanging = threading.Event()

    def hang(fd, *args):
        if "drive1" in Path(f"/proc/self/fd/{fd}").resolve().parts and not resume.is_set():
            is_hanging.set()
            resume.wait()
        return preadv(fd, *args)

    def wait_briefly(pending, seconds):
        """Make only the first wait for the hung read time out, however slow the machine is."""
        while (result := wait(pending, 0.01)).not_done:
            if is_hanging.is_set() and hung.setdefault("read", pending) == pending:
                break
        return result

    hung = {}
    monkeypatch.setattr(os, "preadv", hang)
    monkeypatch.setattr(watched_drive, "futures", SimpleNamespace(wait=wait_briefly))
    try:
        assert read(worker, PREFIXES[1]) == 0
        wait_for_drives(worker, 2)
        assert [read(worker, keys) for keys in PREFIXES] == [1, 0, 1]
        assert "drive1 (the drive is not responding)" in worker.status().disk_error
    finally:
        resume.set()
    wait_for_drives(worker, 3)
    assert read(worker, PREFIXES[1]) == 1


@pytest.mark.parametrize(("call", "is_at_start"), [("pwrite", False), ("pread", True), ("open", True)])
def test_status_shows_a_disk_error_while_the_disk_tiers_only_drive_hangs(
    start_sidecar, attach, tmp_path, monkeypatch, call, is_at_start
):
    resume = threading.Event()
    real = getattr(os, call)

    def hang(file, *args, **options):
        path = Path(f"/proc/self/fd/{file}").resolve() if isinstance(file, int) else Path(os.fsdecode(file))
        if "only-drive" in path.parts:
            resume.wait(70)
        return real(file, *args, **options)

    monkeypatch.setattr(watched_drive, "HANG_SECONDS", 0.02)
    monkeypatch.setattr(drives, "HANG_SECONDS", 0.1)
    monkeypatch.setattr(disk, "_MIN_RETRY_SECONDS", 0.02)
    if is_at_start:
        monkeypatch.setattr(os, call, hang)
    try:
        worker = attach(start_sidecar(disk_dir=tmp_path / "only-drive", disk_bytes=8 * 4160))
        if not is_at_start:
            wait_for_drives(worker, 1)
            monkeypatch.setattr(os, call, hang)
        worker.store(PREFIXES[0])
        wait_until(lambda: "not responding" in worker.status().disk_error)
        assert [read(worker, keys) for keys in PREFIXES] == [1, 0, 0]
    finally:
        resume.set()
    worker.wait_for_disk(1)
    wait_until(lambda: not worker.status().disk_error)
