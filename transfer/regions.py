"""Register local memory for transfers, and validate the memory that same-host peers share.

A peer could truncate a shared file at any time. Only descriptors sealed against shrinking are mapped. Others are read with system
calls, so that truncation causes a short read instead of SIGBUS. A sealed file is mapped only where it is read and has no holes.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from kvferry.common.memfd import is_shrink_sealed
from kvferry.errors import InternalError, ProtocolError
from kvferry.node import RailUse
from kvferry.transfer import native
from kvferry.transfer.native.verbs import register_iova
from kvferry.transfer.protocol.wire import MAX_REGIONS, RegionInfo, RegionKind
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.device import Port
from kvferry.transfer.verbs.dmabuf_region import DmaBuf, Piece
from kvferry.types import Path

__all__ = ["Bytes", "Memory", "Regions", "peer_memories"]

Bytes = npt.NDArray[np.uint8]
Memory = tuple[int, int, int, int, int]
"""A peer's region in the format of the native API: (kind, fd, pid, address, size)."""

_NO_DESCRIPTOR = -1


@dataclass(frozen=True, slots=True)
class _Region:
    info: RegionInfo
    fd: int
    memory: Bytes


_EMPTY_REGION = _Region(RegionInfo(0, RegionKind.PROCESS, 0), _NO_DESCRIPTOR, np.empty(0, dtype=np.uint8))


class Regions:
    """Owns a native endpoint and the memory regions registered with it. Thread-safe.

    Args:
        copy_threads: Number of threads for shared-memory copies. 0 uses one per core, up to a limit.
        ports: RDMA ports to open. Every region is also registered with their devices.
    """

    def __init__(self, copy_threads: int = 0, ports: Sequence[Port] = ()) -> None:
        self.adapters = Adapters(ports)
        self.endpoint = native.Endpoint(copy_threads)
        self.has_device_memory = False
        self._lock = threading.Lock()
        self._regions: dict[int, _Region] = {}
        self._deregistered: set[int] = set()

    def register(self, memory: Bytes, fd: int | None = None, *, is_sparse: bool = False) -> int:
        """Register ``memory`` for transfers and return its region ID. IDs count from 0.

        Args:
            memory: The buffer to register.
            fd: File that ``memory`` maps from offset 0. Keep it open until :meth:`deregister`. Without it, same-host peers use
                process_vm_readv, if the kernel permits.
            is_sparse: Whether the caller backs the memory later. No page is touched or registered with an RDMA device then, and
                transfers may use only the ranges that have been passed to :meth:`extend`.

        Raises:
            InternalError: MAX_REGIONS regions have already been registered.
        """
        kind = RegionKind.PROCESS if fd is None else RegionKind.MEMFD if _is_shrink_sealed(fd) else RegionKind.FILE
        with self._lock:
            if len(self._regions) >= MAX_REGIONS:
                raise InternalError(f"cannot register more than {MAX_REGIONS} regions")
            region = self.endpoint.register(memory, is_sparse=is_sparse)
            self.adapters.register(region, memory, is_sparse=is_sparse)
            info = RegionInfo(len(memory), kind, memory.ctypes.data)
            self._regions[region] = _Region(info, _NO_DESCRIPTOR if fd is None else fd, memory)
        return region

    def extend(self, region: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Let transfers use more of a sparse region. This blocks while the RDMA devices register the memory.

        ``ranges`` are page-aligned (offset, size) pairs that the caller has backed with memory, and keeps backed. The devices
        register up to 2 GiB next to each range again, so extend a region in steps that grow geometrically.

        Raises:
            KvferryError: An RDMA device refuses, or the region has been closed. No device holds any of the new memory then.
        """
        self.adapters.extend(region, ranges)

    def register_dma_buf(self, fd: int, offset: int, nbytes: int) -> int:
        """Register ``nbytes`` of GPU memory, at ``offset`` in the dma-buf ``fd``, for RDMA sends, and return its region ID.

        Peers cannot write this memory.
        """
        return self.register_dma_bufs([DmaBuf(fd, offset, nbytes, False)], [(0, nbytes, 0, 0)])

    def register_dma_bufs(self, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]) -> int:
        """Register ranges of GPU memory as one contiguous region, and return its region ID.

        Each of the ``pieces`` maps a range of the region to one of the dma-bufs in ``buffers``. They must cover the region in
        ascending order, and no byte range of a transfer may span two of them. The CPU cannot access this memory, so this object
        then supports only RDMA.
        """
        nbytes = sum(size for _, size, _, _ in pieces)
        with self._lock:
            self.has_device_memory = True
            region = register_iova(self.endpoint, 0, nbytes)
            self.adapters.register_dma_bufs(region, buffers, pieces)
            self._regions[region] = _Region(RegionInfo(nbytes, RegionKind.PROCESS, 0), _NO_DESCRIPTOR, _EMPTY_REGION.memory)
        return region

    def deregister(self, region: int, seconds: float) -> bool:
        """Reject new transfers on ``region`` and wait up to ``seconds`` for those in flight.

        Returns False if some are still in flight, in which case the caller must call this again.
        """
        with self._lock:
            if region in self._deregistered:
                return True
            self._regions[region] = _EMPTY_REGION
        drained = self.endpoint.deregister(region, seconds)
        if drained:
            self.adapters.deregister(region)
            with self._lock:
                self._deregistered.add(region)
        return drained

    def memory(self, region: int) -> Bytes:
        """Return the buffer of ``region``, or an empty array if it has been deregistered."""
        with self._lock:
            return self._regions[region].memory

    def told(self, path: Path) -> tuple[RegionInfo, ...]:
        """Return the regions to advertise to a peer, indexed by ID. Virtual addresses are disclosed only over shm."""
        with self._lock:
            regions = [self._regions[region] for region in sorted(self._regions)]
        if path is Path.SHM:
            return tuple(each.info for each in regions)
        return tuple(RegionInfo(each.info.size, each.info.kind, 0) for each in regions)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the registered regions, to send to a same-host peer. Do not close them."""
        with self._lock:
            regions = [self._regions[region] for region in sorted(self._regions)]
        return [r.fd for r in regions if r.info.has_descriptor]

    def rails(self) -> tuple[RailUse, ...]:
        """Return the outgoing traffic statistics of each RDMA port."""
        return self.adapters.uses.counts()

    def close(self) -> None:
        """End all transfers and links. Registered memory is not accessed after this returns."""
        self.endpoint.close()
        self.adapters.close()
        with self._lock:
            self._regions = dict.fromkeys(self._regions, _EMPTY_REGION)


def peer_memories(infos: Sequence[RegionInfo], fds: Sequence[int], pid: int) -> list[Memory]:
    """Validate a same-host peer's regions and convert them for the native API.

    Args:
        infos: The regions that the peer advertised.
        fds: The descriptors sent with them. The caller keeps ownership.
        pid: The peer's process ID.

    Raises:
        ProtocolError: The descriptors do not match the regions.
    """
    has_fd = [info.has_descriptor for info in infos]
    if sum(has_fd) != len(fds):
        raise ProtocolError(f"received {len(fds)} region descriptors", why=f"the peer advertised {sum(has_fd)}")
    fd_iter = iter(fds)
    return [_convert_region(info, next(fd_iter) if has else _NO_DESCRIPTOR, pid) for info, has in zip(infos, has_fd, strict=True)]


def _convert_region(info: RegionInfo, fd: int, pid: int) -> Memory:
    if fd == _NO_DESCRIPTOR:
        in_process = info.size > 0 and info.kind is RegionKind.PROCESS
        return (
            RegionKind.PROCESS.value,
            fd,
            pid if in_process else 0,
            info.address if in_process else 0,
            info.size,
        )
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        raise ProtocolError("a region descriptor from the peer is not a regular file")
    if status.st_size < info.size:
        raise ProtocolError(f"a region's backing file has only {status.st_size} bytes", why=f"the peer advertised {info.size}")
    kind = RegionKind.MEMFD if _is_shrink_sealed(fd) else RegionKind.FILE
    return (kind.value, fd, 0, 0, info.size)


def _is_shrink_sealed(fd: int) -> bool:
    try:
        return is_shrink_sealed(fd)
    except OSError:  # The file does not support seals.
        return False
