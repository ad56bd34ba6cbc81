"""The memory regions that all contenders share, and data verification that is independent of the transports."""

from __future__ import annotations

import mmap
import os

import numpy as np
import numpy.typing as npt

from kvferry.bench.transfer.workload import Workload
from kvferry.kvstore.arena import create_arena

_POISON = 0xA5
_GUARD_BYTES = 4 << 20


class WrongBytesError(Exception):
    """A contender transferred wrong data or wrote outside the requested pages."""


class Region:
    """One side's shared memory, mapped into this process and prefaulted."""

    def __init__(self, fd: int, size: int) -> None:
        self.fd = fd
        self.size = size
        self._map = mmap.mmap(fd, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self.array: npt.NDArray[np.uint8] = np.frombuffer(self._map, dtype=np.uint8)

    @staticmethod
    def of(process: int, fd: int, size: int) -> Region:
        """Map the region that the process with PID ``process`` has open as ``fd``."""
        return Region(os.open(f"/proc/{process}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC), size)

    @property
    def address(self) -> int:
        return int(self.array.ctypes.data)

    def pages(self, size: int) -> npt.NDArray[np.uint8]:
        """Return a view of the region with shape (num_pages, size)."""
        return self.array[: self.size // size * size].reshape(-1, size)


class Regions:
    """The initiator's and the target's region in the parent process. The first half of each holds random source data."""

    def __init__(self, size: int) -> None:
        arenas = [create_arena(size, None) for _ in range(2)]
        self.size = size
        self.initiator, self.target = (Region(os.dup(arena.fd), size) for arena in arenas)
        for arena in arenas:
            arena.close()
        rng = np.random.default_rng(7)
        for region in (self.initiator, self.target):
            words = region.array[: size // 2].view(np.uint64)
            words[:] = rng.integers(0, 1 << 64, words.size, dtype=np.uint64)
            region.array[size // 2 :] = 0
        self._sums = self._source_sums()

    def before(self, work: Workload) -> Check:
        """Poison the destination pages, snapshot the adjacent pages, and return the check to run after the transfer."""
        return Check(self, work)

    def check_sources(self) -> None:
        """Raise WrongBytesError if the source half of either region has changed since it was filled."""
        if self._source_sums() != self._sums:
            raise WrongBytesError("source pages were modified")

    def _source_sums(self) -> list[tuple[int, int]]:
        halves = [region.array[: self.size // 2].view(np.uint64) for region in (self.initiator, self.target)]
        return [(int(np.bitwise_xor.reduce(half)), int(half.sum(dtype=np.uint64))) for half in halves]


class Check:
    """Verifies one transfer. Create it before the transfer and call :meth:`verify` afterwards."""

    def __init__(self, regions: Regions, work: Workload) -> None:
        source = regions.initiator
        destination = regions.target
        self._source = source.pages(work.size)
        self._destination = destination.pages(work.size)
        source_pages, destination_pages = (offsets // np.uint64(work.size) for offsets in work.sides())
        self._source_pages = source_pages.astype(np.int64)
        self._destination_pages = destination_pages.astype(np.int64)
        self._guards = self._choose_guard_pages(len(self._destination))
        self._destination[self._destination_pages] = _POISON
        self._guard_snapshot = self._destination[self._guards]

    def verify(self) -> None:
        """Raise WrongBytesError if a destination page differs from its source or an adjacent guard page changed."""
        wrong = np.flatnonzero((self._destination[self._destination_pages] != self._source[self._source_pages]).any(axis=1))
        if wrong.size:
            page = int(wrong[0])
            untouched = bool((self._destination[self._destination_pages[page]] == _POISON).all())
            raise WrongBytesError(
                f"{wrong.size} of {self._destination_pages.size} pages are wrong, the first is page {page}, "
                + ("which was never written" if untouched else "in which some bytes differ")
            )
        if not np.array_equal(self._destination[self._guards], self._guard_snapshot):
            raise WrongBytesError("a page adjacent to the destination pages was overwritten")

    def _choose_guard_pages(self, slots: int) -> npt.NDArray[np.int64]:
        """Return the indices of up to 4 MiB of pages that are adjacent to destination pages but not written themselves."""
        adjacent = np.union1d(self._destination_pages - 1, self._destination_pages + 1)
        adjacent = np.setdiff1d(adjacent[(adjacent >= slots // 2) & (adjacent < slots)], self._destination_pages)
        max_guards = max(1, _GUARD_BYTES // self._destination.shape[1])
        return np.random.default_rng(0).permutation(adjacent)[:max_guards]
