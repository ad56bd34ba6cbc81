"""The volumes and users that a sidecar meets in a pod. tests/system/deploy runs the same cases with real processes."""

import errno
import os
import socket
import stat
from types import SimpleNamespace
from unittest import mock

import pytest

from kvferry.errors import MemoryUnavailableError
from kvferry.kvstore.arena import create_arena
from kvferry.kvstore.socket_paths import allow_sidecar, explain_denied, resolve_socket_dir

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner needs root")
UNSIZED_HUGETLBFS = SimpleNamespace(f_bsize=2 << 20, f_frsize=2 << 20, f_blocks=0, f_bavail=0)


@needs_root
@pytest.mark.parametrize(
    ("owner", "mode", "expected"),
    [(0, 0o777, "sidecar"), (0, 0o2777, "sidecar"), (0, 0o1777, "sidecar"), (0, 0o700, ""), (0, 0o755, ""), (10001, 0o777, "")],
)
def test_sockets_go_in_a_subdirectory_only_if_the_socket_directory_is_root_owned_and_world_writable(
    tmp_path, owner, mode, expected
):
    os.chown(tmp_path, owner, 0)
    tmp_path.chmod(mode)
    assert resolve_socket_dir(tmp_path) == tmp_path / expected
    assert resolve_socket_dir(tmp_path / "missing") == tmp_path / "missing"


@needs_root
@pytest.mark.parametrize(("name", "mode", "expected"), [("s", 0o700, 0o666), ("s", 0o755, 0o600), ("link", 0o700, 0o600)])
def test_engine_socket_is_opened_only_in_a_private_directory(tmp_path, name, mode, expected):
    os.chown(tmp_path, 10001, 0)
    tmp_path.chmod(mode)
    (tmp_path / "link").symlink_to("s")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
    (tmp_path / "s").chmod(0o600)
    allow_sidecar(tmp_path / name)
    assert stat.S_IMODE((tmp_path / "s").stat().st_mode) == expected


def test_permission_error_names_the_private_directory_and_its_owner(tmp_path):
    assert explain_denied(tmp_path) is None
    assert explain_denied(tmp_path / "missing") is None
    with mock.patch("os.access", lambda path, *_, **__: path != tmp_path):
        assert explain_denied(tmp_path / "rank1").startswith(f"{tmp_path} is private to user {os.geteuid()}")


def test_hugetlbfs_without_a_size_is_accepted(tmp_path):
    with mock.patch("os.statvfs", return_value=UNSIZED_HUGETLBFS):
        arena = create_arena(3 << 20, tmp_path)
    assert arena.size == 4 << 20
    arena.close()


def test_exhausted_huge_page_pool_is_reported(tmp_path):
    with (
        mock.patch("os.statvfs", return_value=UNSIZED_HUGETLBFS),
        mock.patch("mmap.mmap", side_effect=OSError(errno.ENOMEM, "Cannot allocate memory")),
        pytest.raises(MemoryUnavailableError, match=r"needs 2 huge pages of 2\.0 MiB.*nr_hugepages"),
    ):
        create_arena(3 << 20, tmp_path)
