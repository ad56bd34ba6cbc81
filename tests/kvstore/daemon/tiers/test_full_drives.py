"""Deletes work on a drive that is too small for its tier, or that other files have filled."""

import errno
import os
from pathlib import Path

import pytest

from kvferry import Client
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.kvstore.order.spare import SPARE_FILE
from kvferry.proto.codec import api
from tests.workers.conftest import wait_until

PAGE = 4096


class SmallDrive:
    """Makes writes under ``path`` fail once its files would take more than ``max_bytes``, in whole pages."""

    def __init__(self, path, monkeypatch):
        self.path = path
        self.max_bytes = 8 << 20
        pwrite = os.pwrite
        fallocate = os.posix_fallocate
        fstatvfs = os.fstatvfs

        def write(fd, data, offset):
            self._require_room(fd, offset + len(data))
            return pwrite(fd, data, offset)

        def allocate(fd, offset, nbytes):
            self._require_room(fd, offset + nbytes)
            fallocate(fd, offset, nbytes)

        def describe(fd):
            num_free = (self.max_bytes - self._count_used()) // PAGE if self._has(fd) else None
            return fstatvfs(fd) if num_free is None else os.statvfs_result((PAGE, PAGE, 0, num_free, num_free, 0, 0, 0, 0, 0))

        monkeypatch.setattr(os, "pwrite", write)
        monkeypatch.setattr(os, "posix_fallocate", allocate)
        monkeypatch.setattr(os, "fstatvfs", describe)

    def fill(self):
        self.max_bytes = self._count_used()

    def _has(self, fd):
        return Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(self.path)

    def _count_used(self):
        try:
            return sum(round_up(each.stat().st_size) for each in self.path.iterdir())
        except FileNotFoundError:  # A file has just been renamed.
            return self._count_used()

    def _require_room(self, fd, end):
        if self._has(fd) and round_up(end) - round_up(os.fstat(fd).st_size) > self.max_bytes - self._count_used():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def round_up(nbytes):
    return -(-nbytes // PAGE) * PAGE


@pytest.fixture
def drive(tmp_path, monkeypatch):
    (tmp_path / "drive").mkdir()
    return SmallDrive(tmp_path / "drive", monkeypatch)


def connect(sidecar):
    return Client(None, sidecar.path, value_block_bytes=PAGE)


def test_values_are_deleted_although_the_tier_has_never_fitted_on_its_drive(drive, start_sidecar):
    sidecar = start_sidecar(disk_dir=drive.path)
    with connect(sidecar) as client:
        client.put_value("key", b"value")
        assert client.delete_value("key")
        assert client.get_value("key") is None
        assert "needs" in sidecar.status("store0").disk_error


def test_delete_removes_a_value_from_a_tier_that_no_longer_fits(drive, start_sidecar):
    sidecar = start_sidecar(disk_dir=drive.path, disk_bytes="1MiB")
    with connect(sidecar) as client:
        client.put_values(["first", "second", "kept"], [b"value"] * 3)
    sidecar.stop()
    too_large = start_sidecar(disk_dir=drive.path)
    with connect(too_large) as client:
        client.delete_value("first")
        client.delete_values(["second", "absent"])
        assert "needs" in too_large.status("store0").disk_error
    too_large.stop()
    (drive.path / "order.log").unlink()  # The log alone would hide the values.
    with connect(start_sidecar(disk_dir=drive.path, disk_bytes="1MiB")) as client:
        assert client.get_values(["first", "second", "kept"]) == [None, None, b"value"]


def test_sidecar_without_a_disk_fails_the_calls_that_its_full_socket_directory_cannot_record(start_sidecar, monkeypatch):
    def write(fd, data, offset, pwrite=os.pwrite):
        if Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(sidecar.path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(fd, data, offset)

    sidecar = start_sidecar()
    with connect(sidecar) as client:
        client.put_values(["deleted", "replaced"], [b"old"] * 2)
        calls = (
            lambda: client.delete_value("deleted"),
            lambda: client.put_value("replaced", b"new"),
            lambda: client.put_value("added", b"new"),
        )
        for call in calls:
            with monkeypatch.context() as patch:
                patch.setattr(os, "pwrite", write)
                with pytest.raises(PeerUnavailableError, match="No space left"):
                    call()
            call()
        assert client.get_values(["deleted", "replaced", "added"]) == [None, b"new", b"new"]

        monkeypatch.setattr(os, "pwrite", write)
        [record] = [each for each in sidecar.call(api.ERASE, Erase(Scope())).tiers if each.problem]
        assert not record.is_done
        assert "No space left" in record.problem


def test_deletes_are_recorded_on_a_full_drive_until_its_spare_space_is_gone_and_then_status_warns(drive, start_sidecar):
    sidecar = start_sidecar(disk_dir=drive.path, disk_bytes="1MiB")
    with connect(sidecar) as client:
        client.put_value("key", b"value")
        wait_until((drive.path / SPARE_FILE).exists)
        drive.fill()
        for number in range(300):
            client.delete_value(str(number))
        assert client.delete_value("key")
        assert (drive.path / "order.log").stat().st_size > 300 * 32
        assert not sidecar.status("store0").disk_error

        (drive.path / SPARE_FILE).unlink()
        drive.fill()
        with pytest.raises(PeerUnavailableError):
            client.delete_values([str(number) for number in range(300)])
        assert "No space left" in sidecar.status("store0").disk_error
