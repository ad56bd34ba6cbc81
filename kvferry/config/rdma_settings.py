"""The settings with which RDMA ports are selected and their queue pairs are configured. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatchcase

# NCCL accepts further fields after the port, which describe its own topology.
_ENTRY = re.compile(r"([\w.*?-]{1,64})(?:[:/](\d{0,3})(?::\d*){0,2})?", re.ASCII)
_GPU_ENTRY = re.compile(r"(?:([\da-fA-F]{4,8}):)?([\da-fA-F]{2}:[\da-fA-F]{2}\.[0-7])=([\w.-]{1,64})(?:[:/](\d{1,3}))?", re.ASCII)


class Protection(Enum):
    """What a sender's rkey covers: the pages of one grant, or the whole arena."""

    WINDOW = "window"
    REGION = "region"


@dataclass(frozen=True, slots=True)
class DeviceList:
    """A device filter in the syntax of NCCL_IB_HCA or UCX_NET_DEVICES. An entry is a name and a port number, or 0 for any."""

    entries: tuple[tuple[str, int], ...] = ()
    excludes: bool = False
    is_exact: bool = False

    @staticmethod
    def parse(text: str) -> DeviceList:
        """Parse ``[^][=]NAME[:PORT],...`` or ``all``. Raises ValueError."""
        text = text.strip().strip("\"'")
        if text.lower() in ("", "all", "auto"):
            return DeviceList()
        marks = text[: len(text) - len(text.lstrip("^="))]
        matches = [_ENTRY.fullmatch(item.removeprefix(marks)) for item in re.findall(r"[^,;\s]+", text[len(marks) :])]
        if not matches or not all(matches):
            raise ValueError("expected a list such as mlx5_0,mlx5_1:1; a leading ^ or = applies to the whole list")
        return DeviceList(tuple((match[1], int(match[2] or 0)) for match in matches if match), "^" in marks, "=" in marks)

    def allows(self, device: str, number: int) -> bool:
        is_listed = any(self._matches(name, device) and port in (0, number) for name, port in self.entries)
        return not self.entries or is_listed != self.excludes

    def _matches(self, name: str, device: str) -> bool:
        # A prefix never splits a number, so mlx5_1 does not select mlx5_10.
        suffix = "" if self.is_exact else "[!0-9]*" if name[-1].isdigit() else "*"
        return fnmatchcase(device, name) or fnmatchcase(device, name + suffix)

    def __str__(self) -> str:
        names = ",".join(f"{name}:{port}" if port else name for name, port in self.entries)
        return "^" * self.excludes + "=" * self.is_exact + names or "all"


@dataclass(frozen=True, slots=True)
class GpuDevices:
    """The ports that an operator has assigned to GPUs. An entry is a PCI address, a device and a port number, or 0 for any."""

    entries: tuple[tuple[str, str, int], ...] = ()

    @staticmethod
    def parse(text: str) -> GpuDevices:
        """Parse ``GPU=NAME[:PORT],...``, with addresses as sysfs, lspci or nvidia-smi print them. Raises ValueError."""
        items = re.findall(r"[^,;\s\"']+", text)
        matches = [_GPU_ENTRY.fullmatch(item) for item in items]
        if not all(matches):
            raise ValueError(
                "expected a list of GPUs by PCI address, such as 0000:1b:00.0=mlx5_0,0000:43:00.0=mlx5_1:1, "
                f"but found {items[matches.index(None)]!r:.80}; to give a GPU several NICs, repeat its address"
            )
        rows = (match.groups("0") for match in matches if match)
        return GpuDevices(tuple((f"{int(domain, 16):04x}:{rest.lower()}", name, int(port)) for domain, rest, name, port in rows))

    def list_gpus(self, device: str, number: int) -> list[str]:
        """Return the PCI addresses of the GPUs that a port is assigned to."""
        return [gpu for gpu, name, port in self.entries if name == device and port in (0, number)]

    def __str__(self) -> str:
        return ",".join(f"{gpu}={name}:{port}" if port else f"{gpu}={name}" for gpu, name, port in self.entries)


@dataclass(frozen=True, slots=True, kw_only=True)
class RdmaSettings:
    """The values of the ``--rdma-*`` options, which ``RdmaOptions`` describes."""

    devices: DeviceList = DeviceList()
    gpu_devices: GpuDevices = GpuDevices()
    gid_index: int | None = None
    traffic_class: int | None = None
    service_level: int = 0
    pkey: int | None = None
    pkey_index: int = 0
    mtu: int = 4096
    # Six retransmissions, each after 4.096 µs * 2 ** 14 = 67 ms. ConnectX firmware waits about 0.5 s instead, so a queue pair
    # fails after 0.5 to 4 s. Soft-RoCE would treat 7 retries as unlimited.
    timeout: int = 14
    retries: int = 6
    queue_depth: int = 4096
    chain_length: int = 0
    protection: Protection = Protection.WINDOW
    max_windows: int = 1024

    @property
    def uses_region_keys(self) -> bool:
        return self.protection is Protection.REGION

    @property
    def max_rail_bytes(self) -> int:
        """The limit on a rail's bytes in flight. It grows with the depth, which would otherwise not matter for large pages."""
        return self.queue_depth * 2048


DEFAULT_RDMA = RdmaSettings()
