"""Chooses the sizes of ``--store-bytes auto`` and ``--disk-bytes auto``.

The stores of a host together take half of its memory or drive, in equal parts for each GPU. A part follows from the capacity and
not from what is free, so sidecars that start at the same time or in any order get the same size without knowing of each other.
It is smaller only if it would take more than half of what is free.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from kvferry.kvstore.disk.formats import list_formats
from kvferry.kvstore.disk.records import DESCRIPTION_BYTES
from kvferry.kvstore.machine_memory import available_memory, free_huge_pages, read_memory_limits

# A host whose accelerators cannot be counted is taken for the usual server.
_ASSUMED_GPUS = 8
_UNIT_BYTES = 2 << 20


class Size(NamedTuple):
    """The bytes for one rank, and the bound that has determined them."""

    nbytes: int
    why: str


def size_store(num_ranks: int, arena_dir: Path | None = None, root: Path = Path("/")) -> Size:
    """Return the memory for each of the ``num_ranks`` ranks of a new store pool. ``root`` contains proc, sys and dev."""
    num_on_host = max(num_ranks, _count_gpus(root))
    # A container has device files only for its own GPUs. One without any, such as a sidecar's, may serve all of the host's.
    num_visible = len(list(root.glob("dev/nvidia[0-9]*")))
    num_in_cgroup = max(num_ranks, num_visible or num_on_host)
    host_bytes, cgroup_bytes = read_memory_limits(root)
    available = available_memory(root)
    bounds = [
        _share(host_bytes, num_on_host, "the host's memory"),
        _share(available.size, num_ranks, f"what is left of {available.limit}"),
    ]
    if cgroup_bytes < host_bytes:
        bounds.append(_share(cgroup_bytes, num_in_cgroup, "the cgroup's memory limit"))
    if arena_dir is not None:
        mount = os.statvfs(arena_dir)
        if mount.f_bsize > mmap.PAGESIZE:  # Reserved huge pages count neither as available memory nor towards a cgroup's limit.
            huge = free_huge_pages(root)
            bounds = [_share(huge.free * huge.page_bytes, num_in_cgroup, "the free huge pages")]
        if mount.f_blocks:
            bounds.append(_share(mount.f_blocks * mount.f_frsize, num_in_cgroup, str(arena_dir)))
            bounds.append(_share(mount.f_bavail * mount.f_frsize, num_ranks, f"what is left of {arena_dir}"))
    return min(bounds)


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
    num_units = max(1, nbytes // 2 // num_ranks // _UNIT_BYTES)
    return Size(num_units * _UNIT_BYTES, f"1/{2 * num_ranks} of {resource}")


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
