"""Selects the local ports and source GIDs that can reach a peer. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv6Address

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Gid, GidKind, IPAddress, Port

__all__ = ["choose_gid", "ports_toward"]


def choose_gid(port: Port, peer: IPAddress) -> Gid:
    """Return the source GID on ``port`` for ``peer``, preferring RoCE v2 over v1, then a GID in the peer's subnet.

    On InfiniBand, every GID qualifies. Raises ConfigError if the port uses iWARP or no GID can reach the peer.
    """
    if port.iwarp:
        raise ConfigError(
            f"{port} cannot be used",
            why="iWARP devices need the RDMA connection manager, which kvferry does not support",
            hint="Use a RoCE or InfiniBand device, or --path tcp.",
        )
    peer = _unmap_ipv4(peer)
    reaching = [gid for gid in port.gids if _reaches(gid, peer)]
    if not reaching:
        raise ConfigError(
            f"no GID of {port} reaches {peer}",
            why=f"available GIDs: {', '.join(map(str, port.gids)) or 'none'}",
            hint=f"Assign an IPv{peer.version} address to the port's network interface. `kvferry doctor` lists ports and GIDs.",
        )
    return min(reaching, key=lambda gid: (gid.kind is GidKind.ROCE_V1, peer not in gid.network, gid.index))


def ports_toward(ports: Sequence[Port], peer: IPAddress, numa_node: int | None) -> list[tuple[Port, Gid]]:
    """Return the active ports that can reach ``peer``, each with its source GID, best first.

    If any port is in the peer's subnet, only such ports are returned. Ports on ``numa_node`` come first, then faster ones.

    Raises:
        ConfigError: No port can reach the peer. The message gives the reason for each port.
    """
    peer = _unmap_ipv4(peer)
    reaching: list[tuple[Port, Gid]] = []
    reasons = []
    for port in ports:
        if not port.active:
            reasons.append(f"{port} is {port.state or 'in an unknown state'}")
            continue
        try:
            reaching.append((port, choose_gid(port, peer)))
        except ConfigError as error:
            reasons.append(f"{error.what}: {error.why}")
    if not reaching:
        raise ConfigError(
            f"no RDMA port reaches {peer}",
            why="; ".join(reasons) or "there is no RDMA device",
            hint="Run `kvferry doctor` to check ports and GIDs.",
        )
    same_subnet = [found for found in reaching if peer in found[1].network]

    def distance(found: tuple[Port, Gid]) -> tuple[bool, float, str, int]:
        port, _ = found
        far = None not in (numa_node, port.numa_node) and numa_node != port.numa_node
        return far, -port.gbps, port.device, port.number

    return sorted(same_subnet or reaching, key=distance)


def _reaches(gid: Gid, peer: IPAddress) -> bool:
    if gid.kind is GidKind.INFINIBAND:
        return True  # InfiniBand routes come from the subnet manager and do not depend on IP addresses.
    if gid.address.version != peer.version or gid.address.is_unspecified:
        return False
    unroutable = gid.kind is GidKind.ROCE_V1 or gid.address.is_link_local or gid.address.is_loopback
    return peer in gid.network or not unroutable


def _unmap_ipv4(peer: IPAddress) -> IPAddress:
    """Convert an IPv4-mapped IPv6 address, as a dual-stack socket reports it, to IPv4."""
    return (isinstance(peer, IPv6Address) and peer.ipv4_mapped) or peer
