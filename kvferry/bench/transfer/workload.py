"""Generates workloads deterministically, so that both sides of every contender use the same pages in the same order.

Each region has a source half and a destination half. Pages go from one side's source half to the other side's destination
half, so no measurement changes the data that a later one reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from kvferry.bench.transfer.config import BenchPattern

Offsets = npt.NDArray[np.uint64]

_SCATTER_FACTOR = 16
_MAX_REGION_BYTES = 1 << 30


@dataclass(frozen=True, slots=True)
class Pages:
    """One batch of pages, as byte offsets into the initiator's (``local``) and the target's (``remote``) region."""

    local: Offsets
    remote: Offsets
    lengths: Offsets

    @property
    def nbytes(self) -> int:
        return int(self.lengths.sum())


@dataclass(frozen=True, slots=True)
class Workload:
    """A transfer of ``total`` bytes in ``size``-byte pages, split into ``batches`` batches. ``seed`` selects the pages."""

    pattern: BenchPattern
    size: int
    total: int
    region: int
    seed: int
    batches: int = 1

    def sides(self) -> tuple[Offsets, Offsets]:
        """Return the pages' byte offsets in the source region and in the destination region."""
        half = self.region // 2
        count = self.total // self.size
        slots = half // self.size
        rng = np.random.default_rng([self.seed, self.size])
        if self.pattern is BenchPattern.CONTIGUOUS:
            first = rng.integers(0, slots - count, size=2, endpoint=True)
            source = np.arange(count) + first[0]
            destination = np.arange(count) + first[1]
        else:
            source, destination = (rng.choice(slots, count, replace=False) for _ in range(2))
        return (source * self.size).astype(np.uint64), (destination * self.size + half).astype(np.uint64)

    def pages(self) -> list[Pages]:
        """Return the batches to transfer. Both sides compute the same result."""
        local, remote = self.sides()
        lengths = np.full(len(local), self.size, np.uint64)
        parts = (np.array_split(array, self.batches) for array in (local, remote, lengths))
        return [Pages(*(np.ascontiguousarray(array) for array in batch)) for batch in zip(*parts, strict=True)]


@dataclass(frozen=True, slots=True)
class Warmup:
    """A workload that transfers the entire source half once, to warm up every mapping."""

    region: int
    size: int = 1 << 20

    def pages(self) -> list[Pages]:
        """Return batches of 64 consecutive pages, at the same offsets within both halves."""
        half = self.region // 2
        starts = np.arange(0, half, self.size, dtype=np.uint64)
        lengths = np.minimum(np.uint64(self.size), np.uint64(half) - starts)
        destination = starts + np.uint64(half)
        cuts = range(64, len(starts), 64)
        parts = (np.split(array, cuts) for array in (starts, destination, lengths))
        return [Pages(*batch) for batch in zip(*parts, strict=True)]


@dataclass(frozen=True, slots=True)
class PageList:
    """A workload of one batch whose pages the caller has chosen."""

    batch: Pages

    def pages(self) -> list[Pages]:
        return [self.batch]


@dataclass(frozen=True, slots=True)
class Task:
    """A request to run each batch of ``work`` ``turns`` times."""

    number: int
    work: Workload | Warmup | PageList
    turns: int = 1


@dataclass(frozen=True, slots=True)
class Timing:
    """A task's wall time and the CPU time of both processes, in seconds.

    ``each`` holds the duration of each batch.
    """

    seconds: float
    cpu_seconds: float
    each: tuple[float, ...]


def region_bytes(total: int, sizes: Sequence[int]) -> int:
    """Return the size of each side's region in bytes.

    It is 16 times ``total`` so that pages are scattered, capped at 1 GiB but never below 4 times ``total``. It is rounded up so
    that each half holds a whole number of pages of every size.
    """
    unit = 2 * int(np.lcm.reduce(np.array(sizes, dtype=np.int64)))
    min_bytes = 4 * total
    return -(-max(min_bytes, min(_SCATTER_FACTOR * total, _MAX_REGION_BYTES)) // unit) * unit
