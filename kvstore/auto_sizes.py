"""Chooses the sizes of ``--store-bytes auto`` and ``--disk-bytes auto``.

The stores of a host together take half of its memory or drive, in equal parts for each GPU. A part follows from the capacity and
not from what is free, so sidecars that start at the same time or in any order get the same size without knowing of each other.
A store stops growing before it has that size if too little is free, or if the stores have their half already, as when engines
share a GPU. See ``growth``. A store that starts after the half is taken gets 1/32 of its size. Other programs' shared memory
counts towards the half, except for their files in /dev/shm. Reserved huge pages count only if they can hold the store.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import mmap
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kvferry.errors import MemoryUnavailableError
from kvferry.kvstore.arena import Arena, create_arena
from kvferry.kvstore.disk.formats import list_formats
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES
from kvferry.kvstore.growth import count_room
from kvferry.kvstore.machine_memory import free_huge_pages, measure_huge_pages, read_huge_page_limits, read_limits
from kvferry.kvstore.numa import NumaNode

log = logging.getLogger(__name__)

# A host whose accelerators cannot be counted is taken for the usual server.
_ASSUMED_GPUS = 8
_GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
_UNIT_BYTES = 2 << 20
_MIN_CHECKS = 512
# A check allows for the chunks that other threads are reserving, and for small allocations of other processes.
_TOLERANCE = 1.125


class Size(NamedTuple):
    """The bytes for one rank, and the bound that has determined them."""

    nbytes: int
    why: str


def size_store(num_ranks: int, arena_dir: Path | None = None, root: Path = Path("/")) -> Size:
    """Return the memory for each of the ``num_ranks`` ranks of a new store pool. ``root`` contains proc, sys and dev."""
    num_on_host = max(num_ranks, _count_gpus(root))
    num_in_job = max(num_ranks, _count_job_gpus(num_on_host, root))
    huge_bytes = measure_huge_pages(root)
    huge = free_huge_pages(root)
    num_free_huge = huge.free * huge.page_bytes
    if arena_dir is not None and _has_huge_pages(arena_dir):
        # The kernel sets these pages aside when the arena is created, so they must be free now.
        bounds = [_share(huge_bytes, num_on_host, "the huge pages"), _share(num_free_huge, num_ranks, "the free huge pages")]
        if (mount := os.statvfs(arena_dir)).f_blocks:
            bounds.append(_share(mount.f_blocks * mount.f_frsize, num_in_job, str(arena_dir)))
            bounds.append(_share(mount.f_bavail * mount.f_frsize, num_ranks, f"what is left of {arena_dir}"))
        return min(bounds)
    host, *others = read_limits(arena_dir, root)
    bounds = [_share(limit.total, num_in_job, limit.name) for limit in others]
    # The store uses huge pages if they cover all of it. Otherwise it has no use for them, and they do not count.
    size = min([_share(host.total + huge_bytes, num_on_host, host.name), *bounds])
    if arena_dir is None and size.nbytes * num_ranks <= num_free_huge:
        return size
    return min([_share(host.total, num_on_host, host.name), *bounds])


def create_store_arena(
    max_bytes: int, arena_dir: Path | None, *, nodes: Sequence[NumaNode], on_progress: Callable[[int], None]
) -> Arena:
    """Reserve all of a store of automatic size now, and start again with half as much whenever it lacks the room.

    This is for engines that cannot use a growing store. Raises the errors of ``create_arena``.
    """
    huge = free_huge_pages()
    has_huge_pages = _has_huge_pages(arena_dir) if arena_dir else max_bytes <= huge.free * huge.page_bytes

    def check_room(nbytes: int, num_reserved: int) -> None:
        on_progress(num_reserved)
        limits = read_huge_page_limits() if has_huge_pages else read_limits(arena_dir)
        room = count_room(limits, max_bytes, num_reserved, is_auto=True)
        if nbytes > max(_TOLERANCE * (num_reserved + room.nbytes), _UNIT_BYTES):
            raise OSError(errno.ENOMEM, room.why)

    nbytes = max_bytes
    while True:
        chunk_bytes = _round_down(nbytes // _MIN_CHECKS)
        check = partial(check_room, nbytes)
        try:
            return create_arena(nbytes, arena_dir, nodes=nodes, on_progress=check, max_chunk_bytes=chunk_bytes)
        except MemoryUnavailableError as error:
            if nbytes <= _UNIT_BYTES:
                raise
            log.info("halving the store: %s", error.why)
        nbytes = _round_down(nbytes // 2)


def size_disk(directories: Sequence[Path], root: Path = Path("/")) -> Size:
    """Return the space for each of a pool's disk directories, which need not exist. The call blocks on the drives.

    The result is never less than what a directory holds, so that a restart loses no block.
    """
    mounts: dict[int, os.statvfs_result] = {}
    held: defaultdict[int, list[int]] = defaultdict(list)
    for directory in directories:
        with contextlib.suppress(OSError):  # The disk tier reports a failed drive when it opens it.
            existing = next(path for path in (directory, *directory.parents) if path.exists())
            device = existing.stat().st_dev
            mounts[device] = os.statvfs(existing)
            num_bytes = _measure_files(directory)
            held[device].append(num_bytes)
    if not held:
        return Size(_UNIT_BYTES, "no drive responds")
    num_per_drive = math.ceil(_count_gpus(root) / len(held))
    bounds = []
    for device, sizes in held.items():
        mount = mounts[device]
        bounds.append(_share(mount.f_blocks * mount.f_frsize, max(len(sizes), num_per_drive), "the drive"))
        bounds.append(_share(mount.f_bavail * mount.f_frsize + sum(sizes), len(sizes), "what is left of the drive"))
    largest = max(max(sizes) for sizes in held.values())
    return max(min(bounds), Size(largest, "the size of its existing files"))


def _share(nbytes: int, num_ranks: int, resource: str) -> Size:
    return Size(_round_down(nbytes // 2 // num_ranks), f"1/{2 * num_ranks} of {resource}")


def _round_down(nbytes: int) -> int:
    return max(1, nbytes // _UNIT_BYTES) * _UNIT_BYTES


def _has_huge_pages(arena_dir: Path) -> bool:
    return os.statvfs(arena_dir).f_bsize > mmap.PAGESIZE


def _count_job_gpus(num_on_host: int, root: Path) -> int:
    """Count the GPUs whose engines share this process's memory limit."""
    # A container has device files only for its own GPUs.
    num_files = len(list(root.glob("dev/nvidia[0-9]*")))
    if 0 < num_files < num_on_host:
        return num_files
    # A batch job sees all device files, and gets its GPUs by name. It may divide those further among its engines.
    names = next(filter(None, map(os.environ.get, _GPU_VARIABLES)), "")
    num_named = len([name for name in names.split(",") if name.strip()])
    num_in_slurm = os.environ.get("SLURM_GPUS_ON_NODE", "")
    if num_in_slurm.isdecimal():
        num_named = max(num_named, int(num_in_slurm))
    # A process without any, such as one in a sidecar's container, may serve all of the host's.
    return min(num_named, num_on_host) or num_on_host


def _count_gpus(root: Path) -> int:
    """Count the host's GPUs on the PCI bus, where a container also sees those that it may not use."""
    drivers = root / "sys/bus/pci/drivers"
    devices = [*drivers.glob("nvidia/*:*"), *drivers.glob("amdgpu/*:*")]
    return len(devices) or _ASSUMED_GPUS


def _measure_files(directory: Path) -> int:
    """Return the bytes in a disk directory that count towards ``--disk-bytes``."""
    total = 0
    for folder in list_formats(directory):
        with contextlib.suppress(FileNotFoundError):
            total += (folder / "blocks").stat().st_size
            total += max(0, (folder / "index").stat().st_size - DESCRIPTION_BYTES)
    return total
