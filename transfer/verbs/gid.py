"""Selects the local ports and source GIDs that can reach a peer. Pure (no I/O)."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv6Address

from kvferry.errors import ConfigError
from kvferry.transfer.verbs.device import Gid, GidKind, IPAddress, LinkLayer, Port
from kvferry.transfer.verbs.efa import EFA_ADVICE, EFA_CAUSE, is_efa


def require_supported(port: Port) -> None:
    """Raise ConfigError if the port's type, or its lack of the configured GID, rules it out."""
    if port.iwarp:
        raise ConfigError(
            f"{port} cannot be used",
            why="iWARP devices need the RDMA connection manager, which kvferry does not support",
            hint="Use a RoCE or InfiniBand device, or --path tcp.",
        )
    if port.link_layer is LinkLayer.UNKNOWN:
        if is_efa(port):
            raise ConfigError(f"{port} cannot be used", why=EFA_CAUSE, hint=EFA_ADVICE)
        raise ConfigError(
            f"{port} cannot be used",
            why="it is neither RoCE nor InfiniBand",
            hint="Use --path tcp, with one --data-from address per interface.",
        )
    if (index := _get_fixed_index(port)) is not None and all(gid.index != index for gid in port.gids):
        raise ConfigError(
            f"{port} has no GID at index {index}",
            why=f"available GIDs: {', '.join(f'{gid.index} ({gid})' for gid in port.gids) or 'none'}",
            hint="Change or omit --rdma-gid-index. Indices differ between pods that share a device.",
        )


def _get_fixed_index(port: Port) -> int | None:
    return port.settings.gid_index if port.link_layer is LinkLayer.ETHERNET else None


def choose_gid(port: Port, peer: IPAddress) -> Gid:
    """Return the source GID on ``port`` for ``peer``, preferring this network namespace, then RoCE v2, then the peer's subnet.

    On InfiniBand, every GID qualifies. Raises ConfigError if the port is unsupported or no GID can reach the peer.
    """
    require_supported(port)
    if (index := _get_fixed_index(port)) is not None:
        return next(gid for gid in port.gids if gid.index == index)
    peer = _unmap_ipv4(peer)
    reaching = [gid for gid in port.gids if _reaches(gid, peer)]
    if not reaching:
        raise ConfigError(
            f"no GID of {port} reaches {peer}",
            why=f"available GIDs: {', '.join(map(str, port.gids)) or 'none'}",
            hint=f"Assign an IPv{peer.version} address to the port's network interface. `kvferry doctor` lists ports and GIDs.",
        )
    return min(reaching, key=lambda gid: (not gid.is_local, gid.kind is GidKind.ROCE_V1, peer not in gid.network, gid.index))


def rank_gids(port: Port, peer: IPAddress | None = None) -> list[Gid]:
    """Return every GID of ``port`` that might reach a peer, best guess first.

    ``peer`` is the IP address of the peer's TCP listener. It is only a hint, because RDMA often has a network of its own.
    """
    if (index := _get_fixed_index(port)) is not None:
        return [gid for gid in port.gids if gid.index == index]
    if port.link_layer is LinkLayer.INFINIBAND:
        return list(port.gids[:1])
    hint = None if peer is None else _unmap_ipv4(peer)

    def order(gid: Gid) -> tuple[int, ...]:
        is_unlikely = hint is not None and not _reaches(gid, hint)
        is_routed = hint is None or hint not in gid.network
        return is_unlikely, gid.address.is_link_local, gid.kind is GidKind.ROCE_V1, is_routed, gid.index

    own = [gid for gid in port.gids if gid.is_local] or port.gids
    by_address: dict[IPAddress, Gid] = {}
    for gid in sorted(own, key=order):
        is_other_host = gid.address.is_loopback and hint is not None and not hint.is_loopback
        if not (gid.address.is_unspecified or is_other_host):
            by_address.setdefault(gid.address, gid)
    return list(by_address.values())


def is_likely(gid: Gid, peer: IPAddress) -> bool:
    """Return whether ``gid`` could route to ``peer``, the peer's TCP address, which makes it a good first guess for RDMA."""
    return _reaches(gid, _unmap_ipv4(peer))


def find_routes(ports: Sequence[Port], peer: IPAddress) -> list[tuple[Port, Gid]]:
    """Return the active ports that may reach the host with the address ``peer``, each with its source GID.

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
    return reaching


def ports_toward(ports: Sequence[Port], peer: IPAddress, numa_node: int | None) -> list[tuple[Port, Gid]]:
    """Return the active local ports that may reach the RDMA address ``peer``, each with its source GID, best first.

    If any port is in the peer's subnet, only such ports are returned. Ports on ``numa_node`` come first, then faster ones.
    """
    reaching = find_routes(ports, peer)
    peer = _unmap_ipv4(peer)
    same_subnet = [found for found in reaching if found[1].kind is not GidKind.INFINIBAND and peer in found[1].network]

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
