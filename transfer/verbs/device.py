"""Discovers RDMA devices, ports and GIDs from sysfs without opening a device."""

from __future__ import annotations

import ipaddress
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path

__all__ = ["Gid", "GidKind", "IPAddress", "Limits", "LinkLayer", "Port", "discover", "node_of_memory"]

IPAddress = IPv4Address | IPv6Address
IPNetwork = IPv4Network | IPv6Network


class GidKind(Enum):
    """The wire protocol that a GID selects."""

    INFINIBAND = "InfiniBand"
    ROCE_V1 = "RoCE v1"
    """Ethernet frames without an IP header, which cannot be routed."""
    ROCE_V2 = "RoCE v2"


class LinkLayer(Enum):
    """A port's link layer, as named in sysfs."""

    INFINIBAND = "InfiniBand"
    ETHERNET = "Ethernet"
    UNKNOWN = "Unknown"
    """Reported by devices that use neither, such as AWS EFA."""


@dataclass(frozen=True, slots=True)
class Gid:
    """An entry in a port's GID table.

    Attributes:
        netdev: The interface that has this address. Empty for InfiniBand, or if it is in another network namespace.
        network: The directly connected subnet.
    """

    index: int
    kind: GidKind
    address: IPAddress
    netdev: str
    network: IPNetwork

    @property
    def raw(self) -> str:
        """The 128-bit GID as eight groups of four hex digits."""
        # Recent Python versions format IPv4-mapped addresses in dotted notation, even in `exploded`.
        return (IPv6Address(f"::ffff:{self.address}") if self.address.version == 4 else self.address).packed.hex(":", 2)

    def __str__(self) -> str:
        return f"{self.kind.value} {self.address}"


@dataclass(frozen=True, slots=True)
class Port:
    """One port of an RDMA device.

    Attributes:
        iwarp: Whether the device uses iWARP, which needs the RDMA connection manager.
        state: The kernel's port state. Only ACTIVE ports are usable.
        mtu: MTU of the network interface in bytes, or 0 if no interface is visible.
        gbps: Link rate in gigabytes (not gigabits) per second.
        numa_node: The device's NUMA node, or None if unknown.
    """

    device: str
    number: int
    driver: str
    link_layer: LinkLayer
    iwarp: bool
    state: str
    mtu: int
    gbps: float
    numa_node: int | None
    gids: tuple[Gid, ...]

    @property
    def active(self) -> bool:
        return self.state == "ACTIVE"

    def __str__(self) -> str:
        return f"{self.device}/{self.number}"


@dataclass(frozen=True, slots=True)
class Limits:
    """A device's resource limits. The first four apply per queue; the rest are totals across all processes."""

    sge: int
    wr: int
    cqe: int
    reads: int

    qp: int
    cq: int
    mr: int
    memory_windows: int


def discover(root: Path = Path("/")) -> tuple[Port, ...]:
    """Return the RDMA ports in this network namespace, sorted by name. ``root`` contains /sys and /proc."""
    devices = root / "sys/class/infiniband"
    networks = _read_networks(root / "proc/net")
    return tuple(
        _read_port(device, number, root, networks)
        for device in _list_dir(devices)
        for number in sorted(int(port.name) for port in _list_dir(device / "ports"))
    )


def node_of_memory(address: int, root: Path = Path("/")) -> int | None:
    """Return the NUMA node that holds most pages of the mapping that starts at ``address``, or None if unknown."""
    for line in _read(root / "proc/self/numa_maps").splitlines():
        if int(line.partition(" ")[0], 16) == address:
            pages = {int(node): int(count) for node, count in re.findall(r" N(\d+)=(\d+)", line)}
            return max(pages, key=lambda node: pages[node], default=None)
    return None


def _read_port(device: Path, number: int, root: Path, networks: dict[str, list[IPNetwork]]) -> Port:
    folder = device / "ports" / str(number)
    link_layer = LinkLayer(_read(folder / "link_layer") or LinkLayer.INFINIBAND.value)
    iwarp = _read(device / "node_type").endswith("RNIC")
    gids = () if iwarp else tuple(_read_gids(folder, link_layer, networks))
    netdev = next((gid.netdev for gid in gids if gid.netdev), "")
    driver = device / "device/driver"
    numa_node = int(_read(device / "device/numa_node") or -1)
    return Port(
        device=device.name,
        number=number,
        driver=driver.resolve().name if driver.exists() else _read(device / "node_desc"),  # Software devices have no driver link.
        link_layer=link_layer,
        iwarp=iwarp,
        state=_read(folder / "state").partition(": ")[2],
        mtu=int(_read(root / "sys/class/net" / netdev / "mtu") or 0) if netdev else 0,
        gbps=float(re.match(r"[\d.]*", _read(folder / "rate"))[0] or 0) / 8,  # type: ignore[index]
        numa_node=numa_node if numa_node >= 0 else None,
        gids=gids,
    )


def _read_gids(port: Path, link_layer: LinkLayer, networks: dict[str, list[IPNetwork]]) -> Iterator[Gid]:
    for index in sorted(int(entry.name) for entry in _list_dir(port / "gids")):
        raw = IPv6Address(_read(port / "gids" / str(index)) or 0)
        if raw.is_unspecified:
            continue  # Unused table entry.
        address = raw.ipv4_mapped or raw
        netdev = _read(port / "gid_attrs/ndevs" / str(index))
        if link_layer is LinkLayer.INFINIBAND:
            kind = GidKind.INFINIBAND
        else:
            kind = GidKind.ROCE_V2 if _read(port / "gid_attrs/types" / str(index)) == "RoCE v2" else GidKind.ROCE_V1
        subnets = [network for network in networks.get(netdev, []) if address in network]
        network = max(subnets, key=lambda found: found.prefixlen, default=ipaddress.ip_network(address))
        yield Gid(index, kind, address, netdev, network)


def _read_networks(proc: Path) -> dict[str, list[IPNetwork]]:
    """Return the directly connected subnets of each network interface."""
    found: dict[str, list[IPNetwork]] = {}
    for line in _read(proc / "route").splitlines()[1:]:
        netdev, destination, gateway, *_, mask = line.split()[:8]
        if int(gateway, 16) == 0:
            found.setdefault(netdev, []).append(IPv4Network((_parse_ipv4(destination), str(_parse_ipv4(mask)))))
    for line in _read(proc / "if_inet6").splitlines():
        address, _, prefix, *_, netdev = line.split()
        found.setdefault(netdev, []).append(IPv6Network((int(address, 16), int(prefix, 16)), strict=False))
    return found


def _parse_ipv4(word: str) -> IPv4Address:
    """Parse an address from /proc/net/route, which prints network-order bytes as a host-order hex integer."""
    return IPv4Address(int(word, 16).to_bytes(4, sys.byteorder))


def _list_dir(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.exists() else []


def _read(file: Path) -> str:
    """Return a file's stripped text, or "" if it is unreadable, as the attributes of unused GID entries are."""
    try:
        return file.read_text().strip()
    except OSError:
        return ""
