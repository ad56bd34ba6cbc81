"""Memory checks: arena allocation, huge pages and cross-process reads."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import secrets
import subprocess
import sys
from pathlib import Path

from kvferry.cli.checks.row import CheckState, Row, shown_bytes
from kvferry.errors import KvferryError
from kvferry.kvstore.arena import ArenaKind, create_arena
from kvferry.kvstore.machine_memory import available_memory, free_huge_pages

_ROOT = Path("/")
_CHILD_SECONDS = 20.0

# Prints a range of another process's memory in hex, or exits with the errno of process_vm_readv.
_READER = """
import ctypes, sys
pid, address, size = map(int, sys.argv[1:])
class Span(ctypes.Structure):
    _fields_ = [("start", ctypes.c_void_p), ("size", ctypes.c_size_t)]
libc = ctypes.CDLL(None, use_errno=True)
copy = ctypes.create_string_buffer(size)
here, there = Span(ctypes.addressof(copy), size), Span(address, size)
libc.process_vm_readv.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_ulong]
libc.process_vm_readv.restype = ctypes.c_ssize_t
if libc.process_vm_readv(pid, ctypes.byref(here), 1, ctypes.byref(there), 1, 0) != size:
    sys.exit(ctypes.get_errno())
print(copy.raw.hex())
"""


def shared() -> Row:
    """Check shared memory by creating a one-page arena."""
    what = "shared memory"
    try:
        with contextlib.closing(create_arena(mmap.PAGESIZE, None)) as arena:
            kind = arena.kind
    except KvferryError as error:
        return Row(what, CheckState.MISSING, error.why or error.what, error.hint, needed=True)
    if kind is ArenaKind.FILE:
        why = "memfd_create is blocked, so arenas are files in /dev/shm and limited by its size"
        return Row(what, CheckState.SLOW, why, "Allow memfd_create in the sandbox or seccomp profile.", needed=True)
    return Row(what, CheckState.OK, f"arenas are shared by file descriptor ({kind.value})", needed=True)


def available(pool_bytes: int, root: Path = _ROOT) -> Row:
    """Check that an arena of ``pool_bytes`` fits within the host and container memory limits."""
    found = available_memory(root)
    huge = free_huge_pages(root)  # Reserved pages do not count as available, but an arena uses them first.
    enough = pool_bytes <= max(found.size, huge.free * huge.page_bytes)
    why = f"{shown_bytes(found.size)} available ({found.limit}); the block pools need {shown_bytes(pool_bytes)}"
    hint = "" if enough else "Lower --pool-bytes, or give the host or container more memory."
    return Row("memory", CheckState.OK if enough else CheckState.MISSING, why, hint, needed=True)


def huge_pages(pool_bytes: int, root: Path = _ROOT) -> Row:
    """Check whether enough reserved huge pages are free for an arena of ``pool_bytes``."""
    what = "huge pages"
    pages = free_huge_pages(root)
    free = pages.free * pages.page_bytes
    if pages.page_bytes and pool_bytes <= free:
        return Row(what, CheckState.OK, f"{shown_bytes(free)} free in {shown_bytes(pages.page_bytes)} pages")
    why = f"{shown_bytes(free)} free, so a {shown_bytes(pool_bytes)} arena will use normal pages"
    num_pages = -(-pool_bytes // pages.page_bytes) if pages.page_bytes else 0
    return Row(what, CheckState.SLOW, why, f"Reserve enough huge pages: sysctl vm.nr_hugepages={num_pages}" if num_pages else "")


def transparent_huge_pages(root: Path = _ROOT) -> Row:
    """Check whether transparent huge pages are enabled for shared memory that requests them, as arenas do."""
    what = "transparent huge pages"
    switch = root / "sys/kernel/mm/transparent_hugepage/shmem_enabled"
    try:
        mode = switch.read_text().partition("[")[2].partition("]")[0]
    except OSError:
        return Row(what, CheckState.SLOW, "not supported for shared memory by this kernel")
    if mode in ("always", "within_size", "advise", "force"):
        return Row(what, CheckState.OK, f"enabled for shared memory ({mode})")
    return Row(
        what, CheckState.SLOW, f"disabled for shared memory ({mode})", f"Before starting sidecars, run: echo advise > {switch}"
    )


def dev_shm(pool_bytes: int, needed: bool, root: Path = _ROOT) -> Row:
    """Check the free space in /dev/shm. Pass ``needed`` if arenas are stored there because memfd_create is blocked."""
    mount = root / "dev/shm"
    what = "/dev/shm"  # noqa: S108 (the name of the check; no file is created)
    try:
        status = os.statvfs(mount)
    except OSError as error:
        return Row(what, CheckState.MISSING, f"{error.strerror}", f"Mount a tmpfs at {mount}." if needed else "", needed)
    free = status.f_bavail * status.f_frsize
    if not needed:
        return Row(what, CheckState.OK, f"{shown_bytes(free)} free; used only with --arena-dir {mount}")
    enough = pool_bytes <= free
    why = f"{shown_bytes(free)} free; the block pools need {shown_bytes(pool_bytes)}"
    hint = "" if enough else f"Enlarge it with `mount -o remount,size=SIZE {mount}` or `docker run --shm-size`."
    return Row(what, CheckState.OK if enough else CheckState.MISSING, why, hint, needed)


def reading_peers() -> Row:
    """Check whether another process of the same user can read this process's memory with process_vm_readv.

    A child reads its parent. The reverse would prove less: Yama allows access to descendants, and daemons are not descendants
    of each other.
    """
    what = "reading a peer's memory"
    secret = secrets.token_bytes(16)
    memory = ctypes.create_string_buffer(secret, len(secret))
    numbers = [str(number) for number in (os.getpid(), ctypes.addressof(memory), len(secret))]
    child = [sys.executable, "-I", "-c", _READER, *numbers]
    try:
        done = subprocess.run(child, capture_output=True, text=True, timeout=_CHILD_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        return Row(what, CheckState.MISSING, f"process_vm_readv timed out after {_CHILD_SECONDS:g} s")
    if done.returncode == 0 and done.stdout.strip() == secret.hex():
        return Row(what, CheckState.OK, "process_vm_readv is allowed")
    cause = os.strerror(done.returncode) if done.returncode > 0 and not done.stderr else done.stderr.strip()[-200:] or "no data"
    hint = "Needed only for memory outside an arena. Set kernel.yama.ptrace_scope=0 or grant the SYS_PTRACE capability."
    return Row(what, CheckState.MISSING, f"process_vm_readv failed: {cause}", hint)
