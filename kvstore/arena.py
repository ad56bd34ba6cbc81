"""Creates the arena, the shared memory that holds a sidecar's block pool, and passes it to the engine's worker.

Memory is reserved before it is used, so writes cannot fail. A staging pool's arena gets all of it up front. A store's arena is
*sparse*: it has its full size from the start, but gets its memory range by range, and a range that has memory is *backed*.

The arena has no file name, so the kernel frees it when the last process closes it.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
import socket
import struct
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from enum import Enum
from functools import partial
from pathlib import Path

import numpy as np
import numpy.typing as npt

from kvferry.common.memfd import create_memfd, seal_size
from kvferry.errors import (
    ConfigError,
    KvferryError,
    MemoryUnavailableError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    Where,
)
from kvferry.kvstore import arena_locks
from kvferry.kvstore.machine_memory import available_memory, free_huge_pages
from kvferry.kvstore.numa import NumaNode
from kvferry.kvstore.populating import choose_node, discard, drop_page_tables, fill_in_parallel, fill_queues, prefault

__all__ = ["Arena", "ArenaKind", "attach_arena", "create_arena", "send_arena"]

log = logging.getLogger(__name__)

# The message that the sidecar sends to a worker on memory.sock: magic, version, arena size in bytes, and the number of the
# worker's session (attachment). It carries the arena's descriptor.
_MESSAGE = struct.Struct("<4sIQQ")
_MAGIC = b"kvfm"
_VERSION = 3

_SHM = Path("/dev/shm")  # noqa: S108 - only unnamed files are created there
_CHUNK_BYTES = 64 << 20  # Threads allocate the arena in chunks of this size, and each chunk goes to one NUMA node.
_MAX_BLOCKING_TOUCH_BYTES = 4 << 30
_MAX_BLOCKING_UNMAP_BYTES = 256 << 20
# Prefaulting holds the address space's lock, for about a millisecond per MiB of new memory. A process that is serving therefore
# does this much at a time, which is one transparent huge page.
_SLICE_BYTES = 2 << 20
_TOUCH_POLL_SECONDS = 0.05
_MAX_TOUCH_POLL_SECONDS = 2.0
_HINT = "Reduce --pool-bytes"

# This lock makes threads create large arenas one at a time, so that each check of available memory accounts for the others.
_creating = threading.Lock()


class ArenaKind(Enum):
    """The kind of memory that backs an arena."""

    MEMFD = "memfd"
    HUGE_MEMFD = "memfd of huge pages"
    FILE = "unlinked file"
    ATTACHED = "attached"


class Arena:
    """Shared memory mapped into this process. ``array`` is a writable uint8 view, and ``fd`` can be sent to other processes."""

    def __init__(self, fd: int, size: int, kind: ArenaKind) -> None:
        """Map ``fd`` and take ownership of it. If mapping fails, close it and raise OSError."""
        self.fd = fd
        self.size = size
        self.kind = kind
        self._sparse_fd = -1  # In the sidecar, the descriptor whose locks mark the ranges that are not backed.
        self.is_sparse = arena_locks.is_sparse(fd)
        try:
            self._map = mmap.mmap(fd, size)
        except OSError:
            os.close(fd)
            self.fd = -1
            raise
        self.array: npt.NDArray[np.uint8] = np.frombuffer(self._map, dtype=np.uint8)

    @property
    def page_bytes(self) -> int:
        return max(mmap.PAGESIZE, os.fstatvfs(self.fd).f_bsize)

    def is_backed(self, start: int, stop: int) -> bool:
        """Return whether the sidecar has reserved memory for all bytes from ``start`` up to ``stop``. Thread-safe.

        Only such a range may be pinned or prefaulted, because accessing any other would allocate memory that may not exist. For
        a sparse arena, the result is False once it is closed or its sidecar has exited.
        """
        return not self.is_sparse or start >= stop or (self.fd >= 0 and arena_locks.is_backed(self.fd, start, stop - start))

    def touch(self) -> None:
        """Prefault the arena, with transparent huge pages if available, so that transfers incur no page faults.

        This saves a fifth of the CPU time for copying scattered 4 KiB pages. If it fails, pages are mapped on first use. All but
        the first 4 GiB are done in the background. A sparse arena is done entirely in the background, as it gets its memory.
        """
        self._advise_huge_pages()
        if self.is_sparse:
            with suppress(RuntimeError):
                arguments = (weakref.ref(self), self.size)
                threading.Thread(target=_touch_backed, args=arguments, name="kvferry-touch", daemon=True).start()
            return
        array = self.array
        chunks = range(0, self.size, _CHUNK_BYTES)
        num_blocking = _MAX_BLOCKING_TOUCH_BYTES // _CHUNK_BYTES

        def touch_chunk(start: int) -> None:
            if self.fd >= 0:
                prefault(array[start : start + _CHUNK_BYTES])

        fill_in_parallel(chunks[:num_blocking], touch_chunk)
        if rest := chunks[num_blocking:]:
            # If the process cannot start another thread, the remaining pages are mapped on first use.
            with suppress(RuntimeError):
                threading.Thread(target=fill_in_parallel, args=(rest, touch_chunk), name="kvferry-touch", daemon=True).start()

    def reserve(self, offsets: Sequence[range], nodes: Sequence[NumaNode], is_cancelled: Callable[[], bool]) -> None:
        """Give memory to page-aligned ranges of a sparse arena, on the NUMA ``nodes``. This blocks, and uses half of the CPUs.

        Raises OSError if the kernel has too little, or once ``is_cancelled`` returns True. The ranges then stay without memory.
        """
        page_bytes = self.page_bytes
        slice_bytes = max(_SLICE_BYTES, page_bytes)
        chunk_bytes = max(min(_CHUNK_BYTES, self.size // max(1, len(nodes))), page_bytes)
        num_chunks = -(-self.size // chunk_bytes)
        queues = [deque[range]() for _ in nodes or (None,)]
        for each in offsets:
            for part in _split(each, slice_bytes):
                queues[choose_node(nodes, part.start // chunk_bytes, num_chunks)].append(part)

        def allocate(part: range) -> None:
            if is_cancelled():
                raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
            if page_bytes > _SLICE_BYTES:  # Zero a gigantic page without holding the address space's lock.
                os.posix_fallocate(self.fd, part.start, len(part))
            self._allocate_range(part.start, len(part))

        try:
            fill_queues(queues, allocate, nodes, len(os.sched_getaffinity(0)) // 2)
        except OSError:
            if not is_cancelled():
                self._punch(offsets)
            raise
        for each in offsets:
            arena_locks.mark_backed(self._sparse_fd, each.start, len(each))

    def release(self, offsets: Sequence[range]) -> None:
        """Free all memory of a sparse arena, whose backed ranges are ``offsets``. Nothing may be using it. This blocks."""
        arena_locks.mark_unbacked(self._sparse_fd)
        self._punch(offsets)

    def close(self) -> None:
        """Release the arena. The mapping remains until all outstanding array views are gone.

        A worker must stop all copies before it calls this. Closing tells the sidecar that it may reuse the blocks that it has
        kept reserved (quarantined) in case the worker still accesses them.
        """
        if self.fd < 0:
            return
        if self.kind is ArenaKind.ATTACHED:
            arena_locks.unlock(self.fd)
        # Unmapping holds the address space's lock for as long as it takes to drop all page tables, so a thread drops those in
        # pieces. A sidecar's staging pool is exempt, because its memory must be free before a larger one is allocated.
        if self.size > _MAX_BLOCKING_UNMAP_BYTES and (self.is_sparse or self.kind is ArenaKind.ATTACHED):
            with suppress(RuntimeError):
                threading.Thread(target=_unmap_gradually, args=(self.array,), name="kvferry-unmap", daemon=True).start()
        if self._sparse_fd >= 0:
            os.close(self._sparse_fd)
            self._sparse_fd = -1
        os.close(self.fd)
        self.fd = -1
        self.array = np.empty(0, dtype=np.uint8)
        try:
            self._map.close()
        except BufferError:
            log.debug("the arena stays mapped until its remaining views are released")
        del self._map  # Drop the reference, so that the arena is unmapped as soon as its last view is gone.

    def __del__(self) -> None:
        # An engine that shuts down cannot call close() while its KV cache may still be in the arena, because close() drops the
        # file locks that keep the sidecar from reusing that memory. So close only the descriptor here, to avoid leaking it. The
        # mapping has its own descriptor, which keeps the locks until the last array view is gone.
        if self.kind is ArenaKind.ATTACHED and self.fd >= 0:
            os.close(self.fd)

    def _advise_huge_pages(self) -> None:
        try:
            self._map.madvise(mmap.MADV_HUGEPAGE)
        except (AttributeError, OSError) as error:
            log.debug("no huge pages for the arena: %s", error)

    def _allocate(self, nodes: Sequence[NumaNode], on_progress: Callable[[int], None], max_chunk_bytes: int) -> None:
        """Allocate physical memory for the whole arena now. Raises OSError if the kernel has too little."""
        self._advise_huge_pages()
        chunk_bytes = max(min(_CHUNK_BYTES, max_chunk_bytes), os.fstatvfs(self.fd).f_bsize)
        done = 0
        reporting = threading.Lock()

        def allocate_chunk(start: int) -> None:
            nonlocal done
            nbytes = min(chunk_bytes, self.size - start)
            self._allocate_range(start, nbytes)
            with reporting:
                done += nbytes
                on_progress(done)

        fill_in_parallel(range(0, self.size, chunk_bytes), allocate_chunk, nodes)

    def _allocate_range(self, start: int, nbytes: int) -> None:
        # Prefaulting allocates the pages in parallel and can use huge pages, but ignores failures. posix_fallocate then
        # guarantees that all pages are reserved. On its own it would be slower, because it locks the whole file against the
        # other threads, and it ignores MADV_HUGEPAGE.
        prefault(self.array[start : start + nbytes])
        os.posix_fallocate(self.fd, start, nbytes)

    def _make_sparse(self) -> None:
        self._advise_huge_pages()
        self._sparse_fd = arena_locks.open_sparse(self.fd)
        self.is_sparse = True

    def _punch(self, offsets: Sequence[range]) -> None:
        slice_bytes = max(_SLICE_BYTES, self.page_bytes)
        for each in offsets:
            for part in _split(each, slice_bytes):
                discard(self.array[part.start : part.stop])


def _touch_backed(reference: weakref.ref[Arena], size: int) -> None:
    """Prefault each range of a sparse arena once it is backed. This ends with the arena, which it does not keep alive."""
    pending = [range(size)]
    seconds = _TOUCH_POLL_SECONDS
    while pending and (arena := reference()) is not None:
        unbacked: list[range] = []
        for offsets in pending:
            while offsets:
                try:
                    hole = arena_locks.find_unbacked(arena.fd, offsets)
                except (OSError, ValueError):  # The arena is closed.
                    return
                if not _touch_range(arena, range(offsets.start, hole.start)):
                    return
                unbacked += [hole] if hole else []
                offsets = range(hole.stop, offsets.stop)  # noqa: PLW2901 - the rest of the range
        seconds = _TOUCH_POLL_SECONDS if unbacked != pending else min(2 * seconds, _MAX_TOUCH_POLL_SECONDS)
        pending = unbacked
        del arena
        time.sleep(seconds)


def _touch_range(arena: Arena, offsets: range) -> bool:
    """Prefault a backed range. Return False if the arena is closed or its sidecar exits meanwhile."""
    for part in _split(offsets, _SLICE_BYTES):
        if not arena.is_backed(part.start, part.stop):
            return False
        prefault(arena.array[part.start : part.stop])
    return True


def _unmap_gradually(memory: npt.NDArray[np.uint8]) -> None:
    for start in range(0, memory.nbytes, _CHUNK_BYTES):
        drop_page_tables(memory[start : start + _CHUNK_BYTES])


def _split(offsets: range, nbytes: int) -> Iterator[range]:
    """Split a range at the multiples of ``nbytes``."""
    start = offsets.start
    while start < offsets.stop:
        stop = min(start - start % nbytes + nbytes, offsets.stop)
        yield range(start, stop)
        start = stop


_Allocate = Callable[[Arena], None] | None
"""Reserves a new arena's memory. None makes it sparse."""


def create_arena(
    pool_bytes: int,
    arena_dir: Path | None,
    *,
    huge_pages: bool = True,
    nodes: Sequence[NumaNode] = (),
    on_progress: Callable[[int], None] = lambda _: None,
    max_chunk_bytes: int = _CHUNK_BYTES,
) -> Arena:
    """Reserve at least ``pool_bytes`` of shared memory, rounded up to whole pages.

    Args:
        nodes: The NUMA nodes over which to spread the arena. If one is full, the kernel takes pages from other nodes.
        on_progress: Called on any thread with the number of bytes reserved so far. It may raise OSError to give up.
        max_chunk_bytes: The most that a thread reserves between two such calls.

    Raises:
        MemoryUnavailableError: There is not enough memory. The message gives the requested and available sizes.
        ConfigError: The size is not positive, or ``arena_dir`` is not a writable directory.
    """
    if pool_bytes < 1:
        raise ConfigError(f"cannot create an arena of {pool_bytes} bytes", hint="Set --pool-bytes to a size such as 1GiB.")
    allocate = partial(Arena._allocate, nodes=nodes, on_progress=on_progress, max_chunk_bytes=max_chunk_bytes)
    with _creating if pool_bytes > _CHUNK_BYTES else nullcontext():
        return _create(pool_bytes, arena_dir, allocate, huge_pages=huge_pages)


def create_sparse_arena(pool_bytes: int, arena_dir: Path | None) -> Arena:
    """Create an arena that has no memory until :meth:`Arena.reserve` is called. Raises the errors of :func:`create_arena`.

    Huge pages are set aside by the kernel now, and only zeroed later.
    """
    return _create(pool_bytes, arena_dir, None, huge_pages=True)


def _create(pool_bytes: int, arena_dir: Path | None, allocate: _Allocate, *, huge_pages: bool) -> Arena:
    if arena_dir is not None:
        return _create_file(_round_up(pool_bytes, _get_mount_page_size(arena_dir)), arena_dir, allocate)
    huge = _try_huge(pool_bytes, allocate) if huge_pages else None
    return huge or _create_memfd(_round_up(pool_bytes, mmap.PAGESIZE), allocate)


def _create_memfd(size: int, allocate: _Allocate) -> Arena:
    if allocate:
        _require_memory(size)
    try:
        fd = create_memfd("kvferry-arena")
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM):
            raise _out_of_memory(size, str(error)) from error
        log.warning("memfd_create is unavailable (%s); using an unnamed file in %s for the arena", error.strerror, _SHM)
        return _create_file(size, _SHM, allocate)
    return _reserve(fd, size, ArenaKind.MEMFD, allocate)


def send_arena(client: socket.socket, arena: Arena, attachment: int, fd: int | None = None) -> None:
    """Send a worker the file descriptor of the KV pool's shared memory (arena) over a unix socket.

    The worker receives it with :func:`attach_arena`. Raises OSError if the worker has disconnected.

    Args:
        fd: A descriptor to send instead of ``arena.fd``, so that each worker can have its own file locks.
    """
    message = _MESSAGE.pack(_MAGIC, _VERSION, arena.size, attachment)
    socket.send_fds(client, [message], [arena.fd if fd is None else fd])


def attach_arena(socket_path: Path, arena_bytes: int, attachment: int, timeout: float) -> Arena:
    """Receive the arena from a sidecar's memory.sock and map it, for the worker session numbered ``attachment``.

    Raises:
        PeerUnavailableError: The sidecar sent nothing within ``timeout`` seconds, or another worker has attached since.
        ProtocolError: The response is not an arena of ``arena_bytes`` bytes.
        MemoryUnavailableError: This process is out of file descriptors or address space.
    """
    where = Where(stage=Stage.ATTACH, peer=str(socket_path))
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(timeout)
            client.connect(str(socket_path))
            data, fds, flags, _ = socket.recv_fds(client, _MESSAGE.size, 1, socket.MSG_WAITALL)
    except OSError as error:
        raise PeerUnavailableError(
            "the sidecar's shared memory cannot be reached", where=where, why=str(error) or type(error).__name__
        ) from error
    try:
        if flags & socket.MSG_CTRUNC and not fds:  # The kernel dropped the descriptor because this process is at its limit.
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        _check(data, fds, arena_bytes, attachment, where)
        return Arena(fds.pop(0), arena_bytes, ArenaKind.ATTACHED)
    except OSError as error:
        _close_all(fds)
        raise MemoryUnavailableError("the sidecar's arena cannot be mapped", where=where, why=str(error)) from error
    except KvferryError:
        _close_all(fds)
        raise


def _check(data: bytes, fds: list[int], arena_bytes: int, attachment: int, where: Where) -> None:
    """Validate the message and descriptor received from the memory socket."""
    if not data:
        raise PeerUnavailableError(
            "the sidecar closed the memory socket",
            where=where,
            why="it shares memory with processes of root and its own user only, and only while a worker is attached",
        )
    if len(data) != _MESSAGE.size or len(fds) != 1:
        why = f"received {len(data)} bytes and {len(fds)} file descriptors"
        raise ProtocolError("malformed response on the sidecar's memory socket", where=where, why=why)
    magic, version, size, number = _MESSAGE.unpack(data)
    if (magic, version, size) != (_MAGIC, _VERSION, arena_bytes) or os.fstat(fds[0]).st_size < size:
        raise ProtocolError(
            "the sidecar's arena does not match its Attach response",
            where=where,
            why=f"{magic!r} version {version} of {size} bytes, expected {arena_bytes}",
            hint="Check that the sidecar and the worker run the same kvferry version.",
        )
    if number != attachment:
        raise PeerUnavailableError(
            "another worker has attached to the sidecar",
            where=where,
            why=f"attachment {number}, expected {attachment}",
            hint="Retry.",
        )


def _try_huge(pool_bytes: int, allocate: _Allocate) -> Arena | None:
    """Create the arena from the kernel's huge page pool, or return None if that is not possible."""
    pages = free_huge_pages()
    if not pages.free or not pages.page_bytes:
        return None
    size = _round_up(pool_bytes, pages.page_bytes)
    if size > pages.free * pages.page_bytes:
        log.info("free huge pages cover only %d of the arena's %d bytes; using normal pages", pages.free * pages.page_bytes, size)
        return None
    try:
        fd = create_memfd("kvferry-arena", huge_pages=True)
        return _reserve(fd, size, ArenaKind.HUGE_MEMFD, allocate)
    except (OSError, MemoryUnavailableError) as error:
        log.info("cannot allocate huge pages for the arena (%s); using normal pages", error)
        return None


def _create_file(size: int, directory: Path, allocate: _Allocate) -> Arena:
    try:
        stats = os.statvfs(directory)
    except OSError as error:
        hint = "Set --arena-dir to an existing directory on tmpfs or hugetlbfs."
        raise ConfigError(f"cannot create the arena in {directory}", why=str(error), hint=hint) from error
    free = stats.f_bavail * stats.f_frsize
    # A mount without the size= option reports f_blocks == 0. It has no size limit, so its free space is not checked.
    if allocate and stats.f_blocks and size > free:
        raise _mount_too_small(size, directory, f"{_format_size(free)} are free on that mount")
    is_unlimited_tmpfs = not stats.f_blocks and stats.f_bsize == mmap.PAGESIZE
    if allocate and (is_unlimited_tmpfs or directory.resolve().is_relative_to(_SHM)):
        _require_memory(size)
    try:
        fd = _create_unnamed_file(directory)
    except OSError as error:
        hint = "Set --arena-dir to a writable directory."
        raise ConfigError(f"cannot create the arena in {directory}", why=str(error), hint=hint) from error
    try:
        return _reserve(fd, size, ArenaKind.FILE, allocate)
    except MemoryUnavailableError as error:
        if stats.f_bsize > mmap.PAGESIZE and not stats.f_blocks:
            raise _out_of_huge_pages(size, directory, stats.f_bsize, error.why) from error
        raise _mount_too_small(size, directory, error.why) from error


def _create_unnamed_file(directory: Path) -> int:
    try:
        return os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
            raise
    fd, name = tempfile.mkstemp(prefix=".kvferry-arena-", dir=directory)  # hugetlbfs may not support O_TMPFILE.
    Path(name).unlink()
    return fd


def _reserve(fd: int, size: int, kind: ArenaKind, allocate: _Allocate) -> Arena:
    """Size, map, preallocate and seal ``fd``. On failure, close it and raise MemoryUnavailableError."""
    try:
        os.ftruncate(fd, size)
    except OSError as error:
        os.close(fd)
        raise _out_of_memory(size, error.strerror or str(error)) from error
    try:
        arena = Arena(fd, size, kind)
    except OSError as error:
        raise _out_of_memory(size, error.strerror or str(error)) from error
    try:
        (allocate or Arena._make_sparse)(arena)
        if kind is not ArenaKind.FILE:
            seal_size(fd)
    except OSError as error:
        arena.close()
        raise _out_of_memory(size, error.strerror or str(error)) from error
    log.info("arena of %s: %s", _format_size(size), kind.value)
    return arena


def _require_memory(size: int) -> None:
    available = available_memory()
    if size > available.size:
        raise _out_of_memory(size, f"{available.limit} allows {_format_size(available.size)} more")


def _out_of_memory(size: int, why: str) -> MemoryUnavailableError:
    return MemoryUnavailableError(
        f"the arena needs {_format_size(size)} of shared memory",
        where=Where(stage=Stage.START),
        why=why,
        hint=f"{_HINT}, or give the machine or container more memory.",
    )


def _mount_too_small(size: int, directory: Path, why: str) -> MemoryUnavailableError:
    return MemoryUnavailableError(
        f"the arena needs {_format_size(size)} in {directory}",
        where=Where(stage=Stage.START),
        why=why,
        hint=f"{_HINT}, or enlarge the mount (for example: mount -o remount,size=… {directory}).",
    )


def _out_of_huge_pages(size: int, directory: Path, page_bytes: int, why: str) -> MemoryUnavailableError:
    return MemoryUnavailableError(
        f"the arena needs {size // page_bytes} huge pages of {_format_size(page_bytes)} in {directory}",
        where=Where(stage=Stage.START),
        why=why,
        hint=f"{_HINT}, or raise vm.nr_hugepages and the container's hugepages limit.",
    )


def _get_mount_page_size(directory: Path) -> int:
    """Return the mount's allocation unit in bytes: the huge page size on hugetlbfs, and at least one normal page."""
    try:
        return max(mmap.PAGESIZE, os.statvfs(directory).f_bsize)
    except OSError:
        return mmap.PAGESIZE  # If the directory is unusable, creating the arena's file reports the error.


def _round_up(size: int, page: int) -> int:
    return -(-size // page) * page


def _format_size(size: int) -> str:
    return f"{size / (1 << 20):.1f} MiB"


def _close_all(fds: list[int]) -> None:
    for fd in fds:
        os.close(fd)
