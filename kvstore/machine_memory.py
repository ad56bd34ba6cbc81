"""Reports how much memory the host or container has available.

The sidecar checks this before it gives an arena memory, because exceeding the limit triggers the OOM killer instead of an error.
"""

from __future__ import annotations

import contextlib
import os
import resource
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from kvferry.kvstore.growth import Limit

_CAP_IPC_LOCK = 14
_INITIAL_USER_NAMESPACE = "user:[4026531837]"  # The kernel's PROC_USER_INIT_INO.
_MIN_SLACK_BYTES = 64 << 20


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
    for directory, version in list_cgroups(root, "memory"):
        found = _read_cgroup(directory, version)
        if found is not None:
            bounds.append(Available(found.free, f"the memory cgroup {directory}"))
    return min(bounds, key=lambda bound: bound.size)


def read_limits(arena_dir: Path | None = None, root: Path = Path("/")) -> list[Limit]:
    """Return the bounds on an arena of normal pages. The host's is first, and the mount's is last if there is one."""
    limits = [_read_host_limit(root), *_read_cgroup_limits(root), *_read_process_limit(root)]
    num_in_files = _measure_shm_files(arena_dir, root)
    for index, limit in enumerate(limits):
        # Leave room for the process's own small allocations, and for page tables.
        slack = max(min(_MIN_SLACK_BYTES, limit.total // 16), limit.total // 1024)
        limits[index] = replace(limit, free=max(0, limit.free - slack), stored=max(0, limit.stored - num_in_files))
    if arena_dir is not None and (mount := os.statvfs(arena_dir)).f_blocks:  # A mount without size= reports no blocks.
        total = mount.f_blocks * mount.f_frsize
        free = mount.f_bavail * mount.f_frsize
        limits.append(Limit(str(arena_dir), total, free, total - free))
    return limits


def measure_huge_pages(root: Path = Path("/")) -> int:
    """Return the bytes that the host has set aside as huge pages, whether they are in use or not."""
    info = _read_meminfo(root)
    return info.get("Hugetlb", info.get("HugePages_Total", 0) * info.get("Hugepagesize", 0))


def count_lockable_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory this process may register with RDMA devices. Each device's registration counts."""
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit == resource.RLIM_INFINITY or may_exceed_memlock(root):
        return sys.maxsize
    return max(0, limit - (int(_read_status(root).get("VmPin", "0")) << 10))


def may_exceed_memlock(root: Path = Path("/")) -> bool:
    """Return whether this process has the IPC_LOCK capability in the host's user namespace. In another, it has no effect."""
    namespace = root / "proc/self/ns/user"
    if namespace.is_symlink() and str(namespace.readlink()) != _INITIAL_USER_NAMESPACE:
        return False
    capabilities = int(_read_status(root).get("CapEff", "0"), 16)
    return bool(capabilities >> _CAP_IPC_LOCK & 1)


def free_huge_pages(root: Path = Path("/")) -> HugePages:
    """Return the pages of the default huge page pool that are free and fit into the cgroups' limits."""
    pages = _read_huge_page_pool(root)
    if not pages.free:
        return pages
    bounds = [limit.free // pages.page_bytes for limit in read_huge_page_limits(root)]
    return replace(pages, free=min([pages.free, *bounds]))


def read_huge_page_limits(root: Path = Path("/")) -> list[Limit]:
    """Return the bounds on an arena of huge pages. Cgroups count those only with a mount option, which recent systemd sets."""
    with contextlib.suppress(OSError):
        if b"memory_hugetlb_accounting" in (root / "proc/self/mounts").read_bytes():
            return _read_cgroup_limits(root)
    return []


def _read_huge_page_pool(root: Path) -> HugePages:
    info = _read_meminfo(root)
    return HugePages(info.get("Hugepagesize", 0), max(0, info.get("HugePages_Free", 0) - info.get("HugePages_Rsvd", 0)))


def _read_host_limit(root: Path) -> Limit:
    info = _read_meminfo(root)
    huge_bytes = measure_huge_pages(root)
    huge = _read_huge_page_pool(root)
    # Stores may have all huge pages. What they have beyond half of those counts against their half of the other memory.
    num_excess = max(0, huge_bytes // 2 - huge.free * huge.page_bytes)
    stored = info.get("Shmem", 0) + num_excess
    return Limit("the host's memory", info.get("MemTotal", 0) - huge_bytes, info.get("MemAvailable", 0), stored)


def _read_cgroup_limits(root: Path) -> list[Limit]:
    host_bytes = _read_meminfo(root).get("MemTotal", 0)
    limits = []
    for directory, version in list_cgroups(root, "memory"):
        limit = _read_cgroup(directory, version)
        if limit is not None and limit.total < host_bytes:
            limits.append(limit)
    return limits


def _read_process_limit(root: Path) -> list[Limit]:
    """Return the limit of ``ulimit -m``, if there is one. Linux does not enforce it, but batch systems do."""
    total, _ = resource.getrlimit(resource.RLIMIT_RSS)
    if total == resource.RLIM_INFINITY:
        return []
    status = _read_status(root)
    used = int(status.get("VmRSS", "0")) << 10
    stored = int(status.get("RssShmem", "0")) << 10
    return [Limit("the process's memory limit (ulimit -m)", total, total - used, stored)]


def _measure_shm_files(arena_dir: Path | None, root: Path) -> int:
    """Return the shared memory that is known to be no store's: the files in /dev/shm, unless arenas are there too."""
    shm = root / "dev/shm"
    with contextlib.suppress(OSError):
        if shm.is_mount() and (arena_dir is None or arena_dir.stat().st_dev != shm.stat().st_dev):
            mount = os.statvfs(shm)
            return (mount.f_blocks - mount.f_bfree) * mount.f_frsize
    return 0


def _read_status(root: Path) -> dict[str, str]:
    """Return the first word of each field in /proc/self/status."""
    fields = {}
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/status").read_text().splitlines():
            name, _, rest = line.partition(":")
            fields[name] = rest.strip().partition(" ")[0]
    return fields


def _read_meminfo(root: Path) -> dict[str, int]:
    values = {}
    for line in (root / "proc/meminfo").read_text().splitlines():
        name, _, rest = line.partition(":")
        number, _, unit = rest.strip().partition(" ")
        values[name] = int(number) * (1024 if unit == "kB" else 1)
    return values


def list_cgroups(root: Path, controller: str) -> list[tuple[Path, int]]:
    """Return the directory and the version of each cgroup in which ``controller`` may limit this process, innermost first."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            found += [(directory, 2) for directory in _ancestors(root / "sys/fs/cgroup", path)]
        elif controller in controllers.split(","):
            found += [(directory, 1) for directory in _ancestors(root / "sys/fs/cgroup" / controller, path)]
    return found


def _ancestors(mount: Path, path: str) -> list[Path]:
    """Return ``mount/path`` and its parents up to ``mount``. In a container, some of them may not exist."""
    inner = mount / path.lstrip("/")
    return [inner, *(parent for parent in inner.parents if parent.is_relative_to(mount))]


def _read_cgroup_bound(directory: Path, version: int) -> int | None:
    """Return the usage above which the kernel kills a cgroup's processes or, with ``memory.high``, throttles them."""
    bounds = []
    for name in ("memory.max", "memory.high") if version == 2 else ("memory.limit_in_bytes",):
        with contextlib.suppress(OSError, ValueError):  # The cgroup does not exist, or its limit is "max".
            bounds.append(int((directory / name).read_text()))
    return min(bounds, default=None)


def _read_cgroup(directory: Path, version: int) -> Limit | None:
    """Return a cgroup's limit, counting reclaimable page cache as free, or None if it has none."""
    if (limit := _read_cgroup_bound(directory, version)) is None:
        return None
    try:
        used = int((directory / ("memory.current" if version == 2 else "memory.usage_in_bytes")).read_text())
        stat = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    except (OSError, ValueError):
        return None
    # Active page cache counts as reclaimable too, because weights that several ranks have read are on the active list. Neither
    # list includes shared memory, tmpfs files or locked pages.
    names = ("inactive_file", "active_file", "slab_reclaimable")
    # In cgroup v1, only the total_* fields include child cgroups.
    reclaimable = sum(int(stat.get(f"total_{name}", stat.get(name, 0))) for name in names)
    free = max(0, limit - max(0, used - reclaimable))
    stored = int(stat.get("total_shmem", stat.get("shmem", 0))) + int(stat.get("hugetlb", 0))
    return Limit("the cgroup's memory limit", limit, free, stored)
