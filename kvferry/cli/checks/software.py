"""Checks of installed packages, CPU cores and GPUs."""

from __future__ import annotations

import math
import os
from importlib import import_module, metadata
from pathlib import Path

from packaging.requirements import Requirement

from kvferry.cli.checks.row import CheckState, Row

_ROOT = Path("/")


def native_core() -> Row:
    """Check that the native core loads."""
    try:
        import_module("kvferry.transfer.native.verbs")
    except ImportError as error:
        return Row("native core", CheckState.MISSING, str(error), needed=True)
    return Row("native core", CheckState.OK, "compiled and loaded, with RDMA")


def packages(extra: str, purpose: str) -> Row:
    """Check that the packages of a kvferry extra are installed. ``purpose`` names the component that needs them."""
    what = f"packages of {extra}"
    hint = f"pip install 'kvferry[{extra}]'"
    try:
        required = _list_requirements(extra)
    except metadata.PackageNotFoundError:
        return Row(what, CheckState.MISSING, "kvferry itself is not installed", hint)
    absent = [name for name in required if not _is_installed(name)]
    if absent:
        return Row(what, CheckState.MISSING, f"{purpose} needs {', '.join(absent)}", hint)
    return Row(what, CheckState.OK, f"all dependencies of {purpose} are installed")


def cores(root: Path = _ROOT) -> Row:
    """Check how many CPU cores the affinity mask and the cgroup quota allow."""
    allowed = len(os.sched_getaffinity(0))
    quota = _read_cpu_quota(root)
    usable = min(float(allowed), quota)
    why = f"{allowed}" + (f", of which the container's quota allows {quota:g}" if quota < allowed else "")
    if usable < 2:
        return Row(
            "cores", CheckState.SLOW, why, "Allocate at least two cores so that copies and computation can run in parallel."
        )
    return Row("cores", CheckState.OK, why)


def gpu(root: Path = _ROOT) -> Row:
    """Report the GPUs that the NVIDIA and AMD drivers expose, without importing torch."""
    names = [name for folder in _list_dir(root / "proc/driver/nvidia/gpus") if (name := _read_nvidia_name(folder))]
    if (root / "dev/kfd").exists():
        names.append("an AMD GPU")
    torch = next((metadata.version(name) for name in ["torch"] if _is_installed(name)), None)
    build = f"torch {torch}" if torch else "torch is not installed"
    if not names:
        return Row("GPU", CheckState.MISSING, f"no GPU found; the reference worker runs on the CPU ({build})")
    return Row("GPU", CheckState.SLOW, f"{', '.join(names)}: not used by the reference worker, which runs on the CPU ({build})")


def _list_requirements(extra: str) -> list[str]:
    """Return the names of the distributions that a kvferry extra requires on this Python."""
    requirements = map(Requirement, metadata.requires("kvferry") or [])
    return [each.name for each in requirements if each.marker and each.marker.evaluate({"extra": extra})]


def _is_installed(distribution: str) -> bool:
    try:
        metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return False
    return True


def _read_cpu_quota(root: Path) -> float:
    """Return the lowest CPU quota, in cores, of the enclosing v2 cgroups, or infinity if there is none."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return math.inf
    mount = root / "sys/fs/cgroup"
    inner = next((mount / line.removeprefix("0::/") for line in lines if line.startswith("0::/")), mount)
    quotas = [math.inf]
    for folder in (inner, *inner.parents):
        try:
            quota, period = (folder / "cpu.max").read_text().split()
        except (OSError, ValueError):
            continue
        if quota != "max":
            quotas.append(int(quota) / int(period))
    return min(quotas)


def _list_dir(folder: Path) -> list[Path]:
    try:
        return sorted(folder.iterdir())
    except OSError:
        return []


def _read_nvidia_name(folder: Path) -> str | None:
    try:
        lines = (folder / "information").read_text().splitlines()
    except OSError:
        return None
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("Model:")), None)
