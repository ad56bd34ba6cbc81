"""Reads the hardware and software versions of an engine's host, for reports. Nothing here identifies the host."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from kvferry import __version__

_ROOT = Path("/")
_PACKAGES = ("vllm", "sglang", "torch", "nixl")


def describe_host(root: Path = _ROOT) -> dict[str, str]:
    """Return the host's GPUs, NICs and software versions by name. Those that it lacks or hides are left out."""
    gpus = [_read(path) for path in root.glob("proc/driver/nvidia/gpus/*/information")]
    nics = sorted(root.glob("sys/class/infiniband/*"))
    libraries = [*root.glob("usr/lib*/libibverbs.so.1.*"), *root.glob("usr/lib/*/libibverbs.so.1.*")]
    details = {
        "kvferry": __version__,
        "kernel": f"{os.uname().release} {os.uname().machine}",
        "GPU": _count(_find(r"Model:\s*(.*)", text) for text in gpus),
        "GPU firmware": _count(_find(r"Video BIOS:\s*(.*)", text) for text in gpus),
        "GPU driver": _read(root / "sys/module/nvidia/version") or _read(root / "sys/module/amdgpu/version"),
        "AMD GPU": _count(map(_read, root.glob("sys/class/drm/card*/device/product_name"))),
        "NIC": _count(f"{_read(nic / 'hca_type')} {_read(nic / 'board_id')}".strip() or "unknown" for nic in nics),
        "NIC firmware": _count(_read(nic / "fw_ver") for nic in nics),
        "NIC driver": _count(_describe_driver(nic / "device/driver") for nic in nics),
        "RDMA ports": _count(f"{_read(port / 'link_layer')} {_read(port / 'rate')}" for port in _list_active_ports(root)),
        # libibverbs.so.1.14.50.0 belongs to rdma-core 50.0.
        "rdma-core": next((_find(r"so\.1\.\d+\.(.*)", library.name) for library in libraries), ""),
    }
    for package in _PACKAGES:
        with suppress(PackageNotFoundError):
            details[package] = version(package)
    return {name: value for name, value in details.items() if value}


def find_port_rate(root: Path = _ROOT) -> float:
    """Return the bytes per second of the fastest active RDMA port, or 0."""
    return (
        max((float(_find(r"([0-9.]+) Gb", _read(port / "rate")) or 0) for port in _list_active_ports(root)), default=0) * 1e9 / 8
    )


def _list_active_ports(root: Path) -> list[Path]:
    return [port for port in root.glob("sys/class/infiniband/*/ports/*") if _read(port / "state").endswith(": ACTIVE")]


def _describe_driver(link: Path) -> str:
    return f"{link.resolve().name} {_read(link / 'module/version')}".strip() if link.exists() else ""


def _count(values: Iterable[str]) -> str:
    return ", ".join(f"{count} x {value}" for value, count in sorted(Counter(filter(None, values)).items()))


def _find(pattern: str, text: str) -> str:
    return found[1].strip() if (found := re.search(pattern, text)) else ""


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
