"""Discovers RDMA devices, ports and GIDs from sysfs without opening a device."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path

from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings

IPAddress = IPv4Address | IPv6Address
IPNetwork = IPv4Network | IPv6Network

_PCI_ADDRESS = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
_ROCE_TRAFFIC_CLASS = 106
"""DSCP 26, ECN-capable. UCX has the same default, and switches' RoCE profiles map it to priority 3, which has PFC and ECN."""
_MAX_GID_GAP = 64
"""To save sysfs reads, the scan of a port's GID table stops after this many consecutive empty entries.

The kernel fills the table from the start, so the rest is then assumed to be empty. Other network namespaces that share the device
can leave longer gaps, so the whole table is read if one of their GIDs has been seen.
"""
_UNUSED_GIDS = ("", IPv6Address("::").exploded, IPv6Address("fe80::").exploded)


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
    """Reported by devices that use neither InfiniBand nor Ethernet, such as AWS EFA."""


@dataclass(frozen=True, slots=True)
class Gid:
    """An entry in a port's GID table.

    Attributes:
        netdev: The interface that has this address. Empty for InfiniBand, or if it is in another network namespace.
        network: The directly connected subnet.
        is_local: False for an address of another network namespace. A shared device also lists the host's and other pods'.
    """

    index: int
    kind: GidKind
    address: IPAddress
    netdev: str
    network: IPNetwork
    is_local: bool = True

    @property
    def raw(self) -> str:
        """The 128-bit GID as eight groups of four hex digits."""
        # Format the bytes directly, because recent Python versions print IPv4-mapped addresses in dotted notation, even in
        # `exploded`.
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
        pci_path: The PCI host bridge, the bridges below it and the device itself. Empty for a software device.
        settings: How the port is configured when it is opened.
        instance: Identifies the device in this kernel. A rename keeps it, and a driver reload changes it.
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
    pci_path: tuple[str, ...] = ()
    settings: RdmaSettings = DEFAULT_RDMA
    instance: int = field(default=0, compare=False)

    def __hash__(self) -> int:
        # Leave the GID table out of the hash, because ports are hashed on every poll of a link.
        return hash((self.device, self.number))

    @property
    def mbps(self) -> int:
        """The link rate in megabits per second."""
        return round(self.gbps * 8000)

    @property
    def traffic_class(self) -> int:
        """The configured traffic class, or the default of the port's link layer."""
        if self.settings.traffic_class is not None:
            return self.settings.traffic_class
        return _ROCE_TRAFFIC_CLASS if self.link_layer is LinkLayer.ETHERNET else 0

    @property
    def active(self) -> bool:
        return self.state == "ACTIVE"

    def __str__(self) -> str:
        return f"{self.device}/{self.number}"


@dataclass(frozen=True, slots=True)
class PciLocation:
    """Where a device is attached. ``path`` names its host bridge, the bridges below that, and the device itself.

    ``numa_distances`` pairs each NUMA node with its distance from the device's. A socket can have several nodes.
    """

    path: tuple[str, ...]
    numa_node: int | None
    numa_distances: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Limits:
    """An RDMA device's resource limits.

    ``sge``, ``wr``, ``cqe`` and ``reads`` apply to each queue. ``qp``, ``cq``, ``mr`` and ``memory_windows`` are totals across
    all processes.
    """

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
    if not _list_dir(devices):
        return ()
    networks = _read_networks(root / "proc/net")
    local = _read_local_addresses(root / "proc/net")
    return tuple(
        _read_port(device, number, root, networks, local)
        for device in _list_dir(devices)
        for number in sorted(int(port.name) for port in _list_dir(device / "ports"))
    )


def read_port_states(root: Path = Path("/")) -> list[tuple[str, int, str]]:
    """Return a value that changes when a port comes, goes or changes its state, at a fraction of the cost of a discovery."""
    files = sorted(root.glob("sys/class/infiniband/*/ports/*/state"))
    return [(str(file), file.parents[2].stat().st_ino, _read(file)) for file in files]


def has_rdma_stack(root: Path = Path("/")) -> bool:
    """Return whether the kernel has loaded its RDMA subsystem, so that a device may appear."""
    return (root / "sys/class/infiniband").is_dir()


def locate_pci_device(address: str, root: Path = Path("/")) -> PciLocation | None:
    """Return the location of the device with an address such as ``0000:1b:00.0``, or None if sysfs has no such device."""
    folder = root / "sys/bus/pci/devices" / address
    if not (_PCI_ADDRESS.fullmatch(address) and folder.exists()):
        return None
    location = _read_location(folder)
    nodes = root / "sys/devices/system/node"
    numbers = sorted(int(node.name.removeprefix("node")) for node in nodes.glob("node[0-9]*"))
    distances = map(int, _read(nodes / f"node{location.numa_node}/distance").split())
    return replace(location, numa_distances=tuple(zip(numbers, distances, strict=False)))


def _read_location(device: Path) -> PciLocation:
    path = tuple(part for part in device.resolve().parts if re.fullmatch(rf"pci\w+:\w+|{_PCI_ADDRESS.pattern}", part))
    numa_node = int(_read(device / "numa_node") or -1)
    return PciLocation(path, numa_node if numa_node >= 0 else None)


def _read_port(device: Path, number: int, root: Path, networks: dict[str, list[IPNetwork]], local: set[IPAddress]) -> Port:
    folder = device / "ports" / str(number)
    link_layer = LinkLayer(_read(folder / "link_layer") or LinkLayer.INFINIBAND.value)
    iwarp = _read(device / "node_type").endswith("RNIC")
    gids = () if iwarp else tuple(_read_gids(folder, link_layer, networks, local))
    netdev = next((gid.netdev for gid in gids if gid.netdev), "")
    driver = device / "device/driver"
    location = _read_location(device / "device")
    return Port(
        device=device.name,
        number=number,
        # A software device such as soft-RoCE has no driver symlink in sysfs, so its node description is used instead.
        driver=driver.resolve().name if driver.exists() else _read(device / "node_desc"),
        link_layer=link_layer,
        iwarp=iwarp,
        state=_read(folder / "state").partition(": ")[2],
        mtu=int(_read(root / "sys/class/net" / netdev / "mtu") or 0) if netdev else 0,
        gbps=float(re.match(r"[\d.]*", _read(folder / "rate"))[0] or 0) / 8,  # type: ignore[index]
        numa_node=location.numa_node,
        gids=gids,
        pci_path=location.path,
        instance=device.stat().st_ino,
    )


def _read_gids(port: Path, link_layer: LinkLayer, networks: dict[str, list[IPNetwork]], local: set[IPAddress]) -> Iterator[Gid]:
    last_used = 0
    is_shared = False
    has_local = False
    names = os.listdir(port / "gids") if (port / "gids").exists() else []  # noqa: PTH208 - a thousand Paths are slow
    for index in sorted(map(int, names)):
        if index > last_used + _MAX_GID_GAP and has_local and not is_shared:
            return
        if (text := _read(f"{port}/gids/{index}")) in _UNUSED_GIDS:
            continue
        raw = IPv6Address(text)
        address = raw.ipv4_mapped or raw
        # A GID belongs to this network namespace if its IP address does. Its interface name proves nothing, because sysfs shows
        # the names of all namespaces, and every pod has a net1.
        is_known = link_layer is LinkLayer.ETHERNET and any(own.version == address.version for own in local)
        is_local = address in local or not is_known
        last_used = index
        has_local |= is_local
        # A GID with a foreign IP address shows that another network namespace shares the device. The GID table can then have long
        # gaps, and must be read to its end. Ignore link-local GIDs here, because a port's default GID is link-local and may match
        # no interface even on an unshared device.
        is_shared |= not (is_local or address.is_link_local)
        netdev = _read(port / "gid_attrs/ndevs" / str(index)) if is_local else ""
        if link_layer is LinkLayer.INFINIBAND:
            kind = GidKind.INFINIBAND
        else:
            kind = GidKind.ROCE_V2 if _read(port / "gid_attrs/types" / str(index)) == "RoCE v2" else GidKind.ROCE_V1
        subnets = [network for network in networks.get(netdev, []) if address in network]
        network = max(subnets, key=lambda found: found.prefixlen, default=ipaddress.ip_network(address))
        yield Gid(index, kind, address, netdev, network, is_local)


def _read_local_addresses(proc: Path) -> set[IPAddress]:
    """Return the IP addresses of this network namespace."""
    ipv4 = re.findall(r"-- ([\d.]+)\n(?:\s+/.*\n)*?\s+/32 host LOCAL", _read(proc / "fib_trie"))
    ipv6 = [int(line.split()[0], 16) for line in _read(proc / "if_inet6").splitlines()]
    return {*map(IPv4Address, ipv4), *map(IPv6Address, ipv6)}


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


def _read(file: Path | str) -> str:
    """Return a file's stripped text, or "" if it is unreadable, as the attributes of unused GID entries are."""
    try:
        # Use os.open(), because a GID table has up to 1,024 files and the built-in open() makes twice as many system calls.
        fd = os.open(file, os.O_RDONLY)
        try:
            return b"".join(iter(lambda: os.read(fd, 1 << 16), b"")).decode(errors="replace").strip()
        finally:
            os.close(fd)
    except OSError as error:
        # Re-raise if file descriptors have run out. Returning "" would make a healthy port appear to have lost its GIDs.
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return ""
