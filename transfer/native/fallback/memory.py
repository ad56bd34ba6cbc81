"""The memory that transfers access: local regions and read-only views of the regions of peers on this host."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from collections.abc import Sequence
from enum import IntEnum
from typing import Protocol

import numpy as np

from kvferry.common.memfd import is_shrink_sealed
from kvferry.transfer.native.fallback.copying import Bytes, Words, copy_rows

__all__ = ["PeerMemory", "Region", "Source", "SourceLostError", "open_sources", "region_views"]

PeerMemory = tuple[int, int, int, int, int, bool]
"""Describes how to access a memory region of a peer on this host, as (kind, fd, pid, address, size, readable).

With kind 0, ``fd`` is a sealed memfd to map. With kind 1, it is a file to read. With kind 2, the region is at ``address`` in
process ``pid``. ``readable`` says whether the peer allows READ operations on the region.
"""

_MAX_IOVECS = 512
_BLOCK_BYTES = 512  # The unit of st_blocks on every file system.


class Region:
    """A registered local buffer. ``users`` counts the pending outbound batches that access it."""

    __slots__ = ("closed", "memory", "number", "remote_read", "size", "users", "view")

    def __init__(self, number: int, memory: Bytes, remote_read: bool) -> None:
        self.number = number
        self.memory = memory
        self.view = memory.data
        self.size = len(memory)
        self.remote_read = remote_read
        self.closed = False
        self.users = 0

    def forget(self) -> None:
        """Release the buffer, even if other objects still refer to this region."""
        self.memory = np.empty(0, dtype=np.uint8)
        self.view = self.memory.data
        self.size = 0


def region_views(region: Region, offsets: Words, lengths: Words) -> list[memoryview]:
    """Return a view of each non-empty extent, for scatter/gather system calls."""
    rows = zip(offsets.tolist(), (offsets + lengths).tolist(), strict=True)
    return [region.view[start:end] for start, end in rows if start < end]


class SourceLostError(Exception):
    """A peer's memory is unreadable because its file was truncated, its process exited or the kernel denied access."""


class Source(Protocol):
    """A read-only view of memory that a peer process on this host has registered for transfers."""

    size: int
    readable: bool

    def copy(self, target: Region, to: Words, of: Words, lengths: Words) -> None:
        """Copy validated extents from offsets ``of`` to offsets ``to`` in ``target``. Raises SourceLostError on failure."""

    def close(self) -> None: ...


def open_sources(memories: Sequence[PeerMemory]) -> list[Source]:
    """Open the memory regions of a peer process on this host, so that data can be copied from them.

    Raises ValueError if an entry of ``memories`` is invalid, or OSError if a region cannot be mapped.
    """
    sources: list[Source] = []
    try:
        for kind, fd, pid, address, size, readable in memories:
            if size < 0 or address < 0:
                raise ValueError("a region's size and address must not be negative")
            match _Kind(kind):
                case _Kind.MAPPED:
                    sources.append(_open_memfd(fd, size, readable))
                case _Kind.FILE:
                    sources.append(_File(fd, size, readable))
                case _Kind.PROCESS:
                    sources.append(_Process(pid, address, size, readable))
    except (OSError, ValueError):
        for source in sources:
            source.close()
        raise
    return sources


class _Kind(IntEnum):
    MAPPED = 0
    FILE = 1
    PROCESS = 2


def _open_memfd(fd: int, size: int, readable: bool) -> Source:
    status = os.fstat(fd)
    if status.st_size < size:
        raise ValueError(f"the peer's file is smaller than its region ({status.st_size} < {size} bytes)")
    # Require a seal against shrinking, because reading a mapped file that the peer has truncated would raise SIGBUS.
    if not is_shrink_sealed(fd):
        raise ValueError("a mapped peer region must be a memfd sealed against shrinking")
    # Do not map a sparse file: reading a hole through the mapping would allocate memory charged to this process.
    if status.st_blocks * _BLOCK_BYTES < status.st_size:
        return _File(fd, size, readable)
    return _Mapped(fd, status.st_size, size, readable)


class _Mapped:
    def __init__(self, fd: int, length: int, size: int, readable: bool) -> None:
        self.size = size
        self.readable = readable
        # Map the whole file, because a huge-page mapping cannot be unmapped at an arbitrary length.
        self._mapping = mmap.mmap(fd, length, flags=mmap.MAP_SHARED, prot=mmap.PROT_READ) if length else None
        self._bytes: Bytes | None = np.frombuffer(self._mapping or b"", dtype=np.uint8)

    def copy(self, target: Region, to: Words, of: Words, lengths: Words) -> None:
        if self._bytes is None:
            raise SourceLostError("the mapping is closed")
        copy_rows(target.memory, self._bytes, to, of, lengths)

    def close(self) -> None:
        self._bytes = None
        if self._mapping is not None:
            self._mapping.close()
            self._mapping = None


class _File:
    """A peer's file, read with ``preadv`` so that truncation causes a short read instead of SIGBUS."""

    def __init__(self, fd: int, size: int, readable: bool) -> None:
        self.size = size
        self.readable = readable
        self._fd = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3)

    def copy(self, target: Region, to: Words, of: Words, lengths: Words) -> None:
        for start, offset, length in zip(to.tolist(), of.tolist(), lengths.tolist(), strict=True):
            self._read(target.view[start : start + length], offset)

    def _read(self, view: memoryview, offset: int) -> None:
        while view:
            try:
                done = os.preadv(self._fd, [view], offset)
            except OSError as error:
                raise SourceLostError(f"the peer's file cannot be read: {error}") from error
            if not done:
                raise SourceLostError("the peer's file ends before the requested pages")
            view = view[done:]
            offset = offset + done

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class _Process:
    """A peer's private memory, read with ``process_vm_readv``."""

    def __init__(self, pid: int, address: int, size: int, readable: bool) -> None:
        self.size = size
        self.readable = readable
        self._pid = pid
        self._address = address
        read = ctypes.CDLL(None, use_errno=True).process_vm_readv
        read.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_ulong]
        read.restype = ctypes.c_ssize_t
        self._read = read

    def copy(self, target: Region, to: Words, of: Words, lengths: Words) -> None:
        base = target.memory.ctypes.data
        for at in range(0, len(to), _MAX_IOVECS):
            chunk = lengths[at : at + _MAX_IOVECS]
            local = _iovecs(to[at : at + _MAX_IOVECS] + np.uint64(base), chunk)
            remote = _iovecs(of[at : at + _MAX_IOVECS] + np.uint64(self._address), chunk)
            done = self._read(self._pid, local.ctypes.data, len(chunk), remote.ctypes.data, len(chunk), 0)
            if done < 0:
                raise SourceLostError(f"cannot read the memory of process {self._pid}: {os.strerror(ctypes.get_errno())}")
            if done != int(chunk.sum()):
                raise SourceLostError(f"part of the region announced by process {self._pid} is not mapped")

    def close(self) -> None:
        return


def _iovecs(addresses: Words, lengths: Words) -> Words:
    return np.ascontiguousarray(np.stack([addresses, lengths], axis=1))
