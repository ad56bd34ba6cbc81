"""Reports how much memory the host or container has available.

The sidecar checks this before it creates an arena, because exceeding the limit triggers the OOM killer instead of an error.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

__all__ = ["Available", "HugePages", "available_memory", "free_huge_pages"]


@dataclass(frozen=True, slots=True)
class Available:
    """Available memory: its ``size`` in bytes, and a description of the ``limit`` that determines it."""

    size: int
    limit: str


@dataclass(frozen=True, slots=True)
class HugePages:
    """The default huge page size, and the number of such pages that are neither allocated nor reserved."""

    page_bytes: int
    free: int


def available_memory(root: Path = Path("/")) -> Available:
    """Return the minimum of the host's MemAvailable and the headroom of each enclosing memory cgroup (v1 or v2).

    ``root`` is the directory that contains ``proc`` and ``sys``.
    """
    bounds = [Available(_read_meminfo(root).get("MemAvailable", 0), "the machine's available memory")]
    for directory, maximum, usage in _cgroup_files(root):
        found = _read_headroom(directory, maximum, usage)
        if found is not None:
            bounds.append(Available(found, f"the memory cgroup {directory}"))
    return min(bounds, key=lambda bound: bound.size)


def read_memory_limits(root: Path = Path("/")) -> tuple[int, int]:
    """Return the host's memory in bytes, and how much of it the enclosing cgroups allow."""
    host_bytes = _read_meminfo(root).get("MemTotal", 0)
    limits = [host_bytes]
    for directory, maximum, _ in _cgroup_files(root):
        with contextlib.suppress(OSError, ValueError):  # The cgroup does not exist, or its limit is "max".
            limits.append(int((directory / maximum).read_text()))
    return host_bytes, min(limits)


def free_huge_pages(root: Path = Path("/")) -> HugePages:
    """Return the free capacity of the default huge page pool, which is 0 if none is configured."""
    info = _read_meminfo(root)
    return HugePages(info.get("Hugepagesize", 0), max(0, info.get("HugePages_Free", 0) - info.get("HugePages_Rsvd", 0)))


def _read_meminfo(root: Path) -> dict[str, int]:
    values = {}
    for line in (root / "proc/meminfo").read_text().splitlines():
        name, _, rest = line.partition(":")
        number, _, unit = rest.strip().partition(" ")
        values[name] = int(number) * (1024 if unit == "kB" else 1)
    return values


def _cgroup_files(root: Path) -> list[tuple[Path, str, str]]:
    """Return (directory, limit file name, usage file name) for each enclosing memory cgroup, innermost first."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            found += [(d, "memory.max", "memory.current") for d in _ancestors(root / "sys/fs/cgroup", path)]
        elif "memory" in controllers.split(","):
            mount = root / "sys/fs/cgroup/memory"
            found += [(d, "memory.limit_in_bytes", "memory.usage_in_bytes") for d in _ancestors(mount, path)]
    return found


def _ancestors(mount: Path, path: str) -> list[Path]:
    """Return ``mount/path`` and its parents up to ``mount``. In a container, some of them may not exist."""
    inner = mount / path.lstrip("/")
    return [inner, *(parent for parent in inner.parents if parent.is_relative_to(mount))]


def _read_headroom(directory: Path, maximum: str, usage: str) -> int | None:
    """Return a cgroup's headroom in bytes, counting reclaimable page cache as free, or None if it has no limit."""
    try:
        limit = int((directory / maximum).read_text())
        used = int((directory / usage).read_text())
        stat = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    except (OSError, ValueError):  # The cgroup does not exist, or its limit is "max".
        return None
    # Active page cache counts as reclaimable too, because weights that several ranks have read are on the active list. Neither
    # list includes shared memory, tmpfs files or locked pages.
    names = ("inactive_file", "active_file", "slab_reclaimable")
    # In cgroup v1, only the total_* fields include child cgroups.
    reclaimable = sum(int(stat.get(f"total_{name}", stat.get(name, 0))) for name in names)
    return max(0, limit - max(0, used - reclaimable))
