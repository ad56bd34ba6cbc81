"""Arenas: what they reserve, how they are passed, how they refuse, and that nothing with a name stays behind."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import socket
import struct
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from kvferry.errors import ConfigError, MemoryUnavailableError, PeerUnavailableError, ProtocolError
from kvferry.kvstore import arena as arena_module
from kvferry.kvstore.arena import Arena, ArenaKind, attach_arena, create_arena, send_arena
from kvferry.kvstore.machine_memory import Available, HugePages, available_memory, free_huge_pages
from tests.support import linux

MIB = 1 << 20


def serve_once(path: Path, arena: Arena | None) -> threading.Thread:
    """Answer one client on ``path``: with the arena, or by closing."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(str(path))
    listener.listen()

    def answer() -> None:
        client, _ = listener.accept()
        with client, listener:
            if arena is not None:
                send_arena(client, arena, 3)

    thread = threading.Thread(target=answer)
    thread.start()
    return thread


def test_creator_and_attacher_of_an_arena_share_the_same_memory(tmp_path: Path) -> None:
    ours = create_arena(MIB + 1, None)
    thread = serve_once(tmp_path / "memory.sock", ours)
    theirs = attach_arena(tmp_path / "memory.sock", ours.size, 3, 60)
    thread.join()
    theirs.array[12345] = 77
    assert (ours.array[12345], ours.size % 4096, len(theirs.array)) == (77, 0, ours.size)
    assert ours.size >= MIB + 1
    theirs.close()
    ours.close()
    ours.close()


def test_memory_is_really_reserved_and_cannot_change_its_size() -> None:
    arena = create_arena(4 * MIB, None)
    assert os.fstat(arena.fd).st_blocks * 512 >= 4 * MIB, "the kernel counts the pages as allocated"
    for size in (0, arena.size - 4096, arena.size + 4096):
        with pytest.raises(PermissionError):
            os.ftruncate(arena.fd, size)
    seals = fcntl.fcntl(arena.fd, linux.F_GET_SEALS)
    assert seals == linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL
    arena.close()


def mapped(arena: Arena, what: str) -> int:
    """Bytes of the arena that this process has mapped; ``what`` is a row of /proc/self/smaps."""
    inode = f" {os.fstat(arena.fd).st_ino} "
    here = False
    total = 0
    for line in Path("/proc/self/smaps").read_text().splitlines():
        if "-" in line.split(" ", 1)[0]:
            here = inode in line
        elif here and line.startswith(f"{what}:"):
            total += int(line.split()[1]) * 1024
    return total


def test_all_pages_are_mapped_before_the_first_copy() -> None:
    if tuple(int(number) for number in os.uname().release.split(".")[:2]) < (5, 14):
        pytest.skip("Linux maps pages beforehand since 5.14")
    arena = create_arena(3 * MIB + 1, None)
    assert mapped(arena, "Rss") == arena.size
    arena.close()


def test_an_arena_lies_in_huge_pages_where_the_kernel_has_them() -> None:
    switch = Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled")
    chosen = switch.read_text().partition("[")[2].partition("]")[0] if switch.exists() else "no such switch"
    if chosen not in ("advise", "within_size", "always", "force"):
        pytest.skip(f"{switch}: {chosen}")
    arena = create_arena(64 * MIB, None)
    assert mapped(arena, "ShmemPmdMapped") > 0
    arena.close()


@pytest.mark.parametrize("has_huge_pages", [False, True])
def test_memory_is_reserved_even_if_the_kernel_rejects_madvise(has_huge_pages: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.kvstore.populating._MADV_POPULATE_WRITE", 9999)
    if not has_huge_pages:
        monkeypatch.setattr(mmap, "MADV_HUGEPAGE", 9999)
    arena = create_arena(4 * MIB, None)
    assert os.fstat(arena.fd).st_blocks * 512 >= 4 * MIB
    arena.close()


def test_huge_pages_are_advised_before_the_memory_is_populated(monkeypatch: pytest.MonkeyPatch) -> None:
    """After posix_fallocate it would be too late: the pages would be there, and small."""
    taken: list[int] = []

    class Watching(mmap.mmap):
        def madvise(self, option: int, start: int = 0, length: int = 0) -> None:
            taken.append(os.fstat(fds[-1]).st_blocks)

    fds: list[int] = []
    make = linux.memfd_create

    def remembered(name: str, flags: int) -> int:
        fds.append(make(name, flags))
        return fds[-1]

    monkeypatch.setattr(mmap, "mmap", Watching)
    monkeypatch.setattr(os, "memfd_create", remembered, raising=False)
    create_arena(4 * MIB, None).close()
    assert taken
    assert set(taken) == {0}


def test_arena_closes_its_memfd_if_preallocation_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(fd: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    taken = []
    take = linux.memfd_create

    def taking(name: str, flags: int) -> int:
        taken.append(take(name, flags))
        return taken[-1]

    closed = []
    close = os.close

    def closing(fd: int) -> None:
        closed.append(fd)
        close(fd)

    monkeypatch.setattr(os, "posix_fallocate", full)
    monkeypatch.setattr(os, "memfd_create", taking, raising=False)
    monkeypatch.setattr(os, "close", closing)
    with pytest.raises(MemoryUnavailableError, match="No space left"):
        create_arena(4 * MIB, None)
    assert taken
    assert set(taken) <= set(closed)


def test_array_view_of_an_arena_stays_writable_after_the_arena_is_closed() -> None:
    arena = create_arena(MIB, None)
    view = arena.array[:10]
    view[1] = 2
    arena.close()
    view[0] = 1
    assert view[:3].tolist() == [1, 2, 0]


def test_file_backed_arena_leaves_no_entry_in_its_directory(tmp_path: Path) -> None:
    arena = create_arena(MIB, tmp_path)
    assert arena.kind is ArenaKind.FILE
    assert list(tmp_path.iterdir()) == []
    assert os.fstat(arena.fd).st_nlink == 0
    arena.close()


def test_arena_leaves_no_file_behind_on_a_file_system_without_o_tmpfile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_open = os.open

    def no_tmpfile(path: Path, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(errno.EOPNOTSUPP, "not supported")
        return real_open(path, flags, mode)

    monkeypatch.setattr(os, "open", no_tmpfile)
    create_arena(MIB, tmp_path).close()
    assert list(tmp_path.iterdir()) == []


def test_error_for_a_mount_that_is_too_small_states_the_needed_and_free_sizes() -> None:
    room = os.statvfs("/dev/shm")
    asked = room.f_bavail * room.f_frsize + 64 * MIB
    with pytest.raises(MemoryUnavailableError, match=r"needs .* MiB in /dev/shm.*MiB are free.*--pool-bytes.*enlarge the mount"):
        create_arena(asked, Path("/dev/shm"))


def test_arena_larger_than_the_memory_is_refused_before_allocation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arena_module, "available_memory", lambda: Available(3 * MIB, "the memory cgroup /x"))
    with pytest.raises(MemoryUnavailableError, match=r"needs 4\.0 MiB.*the memory cgroup /x allows 3\.0 MiB.*--pool-bytes"):
        create_arena(4 * MIB, None)
    create_arena(3 * MIB, None).close()


def test_where_memfd_is_forbidden_an_unnamed_file_in_dev_shm_serves(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def forbidden(name: str, flags: int) -> int:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    before = set(Path("/dev/shm").iterdir())
    monkeypatch.setattr(os, "memfd_create", forbidden, raising=False)
    arena = create_arena(MIB, None)
    assert arena.kind is ArenaKind.FILE
    assert "memfd_create is unavailable" in caplog.text
    named = {path for path in Path("/dev/shm").iterdir() if "kvferry" in path.name}
    assert named <= before
    arena.close()


def test_arena_uses_normal_pages_if_huge_page_allocation_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arena_module, "free_huge_pages", lambda: HugePages(2 * MIB, 1 << 40))
    monkeypatch.setattr(os, "memfd_create", partial(_no_huge, linux.memfd_create), raising=False)
    arena = create_arena(MIB, None)
    assert arena.kind is ArenaKind.MEMFD
    arena.close()


def _no_huge(make: Callable[[str, int], int], name: str, flags: int) -> int:
    if flags & linux.MFD_HUGETLB:
        raise OSError(errno.ENOSYS, "no hugetlbfs")
    return make(name, flags)


@pytest.mark.parametrize("directory", ["/nowhere/at/all", "/proc"])
def test_unusable_arena_directory_is_a_configuration_error(directory: str) -> None:
    with pytest.raises((ConfigError, MemoryUnavailableError), match=directory):
        create_arena(MIB, Path(directory))


def test_failed_or_refused_attach_is_a_typed_error(tmp_path: Path) -> None:
    with pytest.raises(PeerUnavailableError, match="cannot be reached"):
        attach_arena(tmp_path / "memory.sock", MIB, 3, 1)
    thread = serve_once(tmp_path / "closed.sock", None)
    with pytest.raises(PeerUnavailableError, match="own user only"):
        attach_arena(tmp_path / "closed.sock", MIB, 3, 60)
    thread.join()


def test_sidecar_with_another_version_of_the_memory_socket_is_refused_as_such(tmp_path: Path) -> None:
    def answer_with_three_descriptors() -> None:
        with listener.accept()[0] as client:
            socket.send_fds(client, [struct.pack("<4sIQQ", b"kvfm", 2, MIB, 3)], [ours.fd] * 3)

    ours = create_arena(MIB, None)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "memory.sock"))
        listener.listen()
        thread = threading.Thread(target=answer_with_three_descriptors)
        thread.start()
        with pytest.raises(ProtocolError, match="same kvferry version"):
            attach_arena(tmp_path / "memory.sock", MIB, 3, 60)
        thread.join()
    ours.close()


def test_mapping_shared_memory_of_the_wrong_size_or_session_fails_without_leaking_a_descriptor(tmp_path: Path) -> None:
    ours = create_arena(MIB, None)
    before = len(list(Path("/proc/self/fd").iterdir()))
    thread = serve_once(tmp_path / "memory.sock", ours)
    with pytest.raises(ProtocolError, match="expected 2097152"):
        attach_arena(tmp_path / "memory.sock", 2 * MIB, 3, 60)
    thread.join()
    thread = serve_once(tmp_path / "again.sock", ours)
    with pytest.raises(PeerUnavailableError, match="attachment 3, expected 4"):
        attach_arena(tmp_path / "again.sock", MIB, 4, 60)
    thread.join()
    assert len(list(Path("/proc/self/fd").iterdir())) <= before
    ours.close()


def machine(root: Path, available_kib: int, cgroup: str) -> None:
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/meminfo").write_text(
        f"MemTotal: 9999 kB\nMemAvailable: {available_kib} kB\nHugePages_Free: 7\nHugePages_Rsvd: 2\nHugepagesize: 2048 kB\n"
    )
    (root / "proc/self/cgroup").write_text(cgroup)


def group(directory: Path, limit_name: str, limit: str, usage_name: str, usage: int, inactive_name: str, inactive: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / limit_name).write_text(limit + "\n")
    (directory / usage_name).write_text(f"{usage}\n")
    (directory / "memory.stat").write_text(f"anon 5\n{inactive_name} {inactive}\n")


def test_available_memory_is_the_lowest_of_the_host_and_enclosing_cgroup_limits(tmp_path: Path) -> None:
    machine(tmp_path, 1000, "0::/a/b\n")
    assert available_memory(tmp_path) == Available(1000 * 1024, "the machine's available memory")
    mount = tmp_path / "sys/fs/cgroup"
    group(mount / "a/b", "memory.max", "max", "memory.current", 10, "inactive_file", 0)
    assert available_memory(tmp_path).size == 1000 * 1024
    group(mount / "a", "memory.max", "5000", "memory.current", 4000, "inactive_file", 300)
    assert available_memory(tmp_path) == Available(1300, f"the memory cgroup {mount / 'a'}")


def test_available_memory_respects_cgroup_v1_limits(tmp_path: Path) -> None:
    machine(tmp_path, 1000, "4:memory:/box\n0::/\n")
    mount = tmp_path / "sys/fs/cgroup/memory"
    group(mount, "memory.limit_in_bytes", "7000", "memory.usage_in_bytes", 7500, "total_inactive_file", 100)
    assert available_memory(tmp_path).size == 0


@pytest.mark.parametrize(
    ("cgroup", "folder", "limit", "usage", "prefix"),
    [
        ("0::/", "", "memory.max", "memory.current", ""),
        ("4:memory:/", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ],
)
def test_active_page_cache_is_reclaimable_but_shared_memory_is_not(tmp_path, cgroup, folder, limit, usage, prefix):
    machine(tmp_path, 1 << 30, f"{cgroup}\n")
    mount = tmp_path / "sys/fs/cgroup" / folder
    group(mount, limit, str(100 << 30), usage, 95 << 30, "inactive_file", 0)
    sizes = {"file": 89, "cache": 89, "shmem": 4, "active_file": 84, "inactive_file": 1}
    (mount / "memory.stat").write_text("".join(f"{prefix}{name} {gib << 30}\n" for name, gib in sizes.items()))
    assert available_memory(tmp_path).size == 90 << 30


def test_free_huge_page_count_excludes_reserved_pages(tmp_path: Path) -> None:
    machine(tmp_path, 1, "")
    assert free_huge_pages(tmp_path) == HugePages(2048 * 1024, 5)
