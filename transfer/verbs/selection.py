"""Selects the RDMA ports that a process opens, and ranks them for outgoing and incoming queue pairs. Pure (no I/O)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple
from zlib import crc32

from kvferry.config.rdma_settings import RdmaSettings
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import Gid, GidKind, LinkLayer, PciLocation, Port
from kvferry.transfer.verbs.gid import find_routes, is_likely, ports_toward, rank_gids

_ASSIGNED_DISTANCE = -100
"""The GPU-to-port distance that is used for a port which the operator has assigned to that GPU.

Lower is better, and this is below any distance that is derived from the PCIe topology.
"""


class Tier(NamedTuple):
    """The sort key for preferring RDMA ports, where lower is better. A link uses the working ports with the lowest key."""

    is_avoided: bool = False
    is_foreign: bool = False
    negative_rate: float = 0.0
    is_ethernet: bool = False
    gpu_distance: int = 0


def select_ports(ports: Sequence[Port], settings: RdmaSettings) -> tuple[Port, ...]:
    """Return the ports that ``settings`` lists, with the settings attached.

    Unless ``settings`` names devices, RoCE ports whose addresses belong to other network namespaces are left out, provided that
    this namespace has a RoCE port of its own.

    Raises ConfigError if ``--rdma-devices`` matches no port, or if ``--rdma-gpu-devices`` names none of the selected ports.
    """
    selected = tuple(replace(port, settings=settings) for port in ports if settings.devices.allows(port.device, port.number))
    if ports and not selected:
        raise ConfigError(
            f"--rdma-devices {settings.devices} selects no port",
            why=f"this host has {', '.join(map(str, ports))}",
            hint="Name RDMA devices as `ibv_devices` lists them, not their network interfaces.",
        )
    is_named = bool(settings.devices.entries) and not settings.devices.excludes
    if not is_named and any(gid.is_local for port in selected for gid in _list_routable(port)):
        selected = tuple(port for port in selected if not _is_foreign(port))
    if selected and settings.gpu_devices.entries and not any(map(_list_gpus, selected)):
        raise ConfigError(
            f"--rdma-gpu-devices {settings.gpu_devices} names no selected port",
            why=f"the selected ports are {', '.join(map(str, selected))}",
            hint="Name RDMA devices as `ibv_devices` lists them, not their network interfaces.",
        )
    return selected


def _list_routable(port: Port) -> list[Gid]:
    if port.link_layer is not LinkLayer.ETHERNET:
        return []
    return [gid for gid in port.gids if not (gid.address.is_link_local or gid.address.is_loopback)]


def _is_foreign(port: Port) -> bool:
    gids = _list_routable(port)
    return bool(gids) and not any(gid.is_local for gid in gids) and not _list_gpus(port)


def list_expected_ports(ports: Sequence[Port], settings: RdmaSettings) -> list[Port]:
    """Return the active RoCE and InfiniBand ports that should carry transfers.

    If ``--rdma-devices`` matches no port, all ports are considered.
    """
    selected = [port for port in ports if settings.devices.allows(port.device, port.number)] or ports
    return [port for port in selected if port.active and not port.iwarp and port.link_layer is not LinkLayer.UNKNOWN]


def _list_gpus(port: Port) -> list[str]:
    return port.settings.gpu_devices.list_gpus(port.device, port.number)


def rank_route(port: Port, gid: Gid, gpu: PciLocation | None, avoided: Collection[str]) -> Tier:
    distance = _measure_distance(port, gpu) if gpu else 0
    # A port that the operator has assigned to this GPU counts as infinitely fast, so that it outranks faster ports.
    rate = math.inf if distance == _ASSIGNED_DISTANCE else port.gbps
    return Tier(str(port) in avoided, not gid.is_local, -rate, port.link_layer is LinkLayer.ETHERNET, distance)


def _measure_distance(port: Port, gpu: PciLocation) -> int:
    """Return the distance between an RDMA port and a GPU, where lower is closer.

    Across NUMA nodes, it is the kernel's NUMA distance. Within a node, it is minus the number of PCIe bridges that the two share.
    A port that the operator has assigned to the GPU is closest.
    """
    if gpu.path and gpu.path[-1] in _list_gpus(port):
        return _ASSIGNED_DISTANCE
    if port.numa_node is not None and gpu.numa_node not in (None, port.numa_node):
        return dict(gpu.numa_distances).get(port.numa_node, 1)
    return -len(set(port.pci_path) & set(gpu.path))


def shuffle_key(seed: str, port: Port) -> int:
    """Return a pseudo-random sort key that breaks ties between equally good RDMA ports.

    The order varies with ``seed``, but a given seed produces the same order in every process.
    """
    # Hash twice, because CRC32 is linear: with one pass, some ports would sort first for more seeds than others.
    return crc32(str(crc32(f"{seed} {port}".encode())).encode())


def choose_inbound(
    ports: Sequence[Port],
    peer: QueueAddress,
    seed: str,
    loads: Mapping[str, int],
    gpu: PciLocation | None = None,
    avoided: Collection[str] = (),
) -> tuple[Port, Gid]:
    """Choose the local RDMA port and GID for a queue pair that ``peer`` is connecting.

    Raises ConfigError if no port can reach the peer.

    Args:
        loads: The number of queue pairs by port name.
    """
    matching = [port for port in ports if port.link_layer is peer.link_layer]
    if ports and not matching:
        raise ConfigError(
            f"no RDMA port has the initiator's link layer, {peer.link_layer.value}",
            why=", ".join(f"{port} is {port.link_layer.value}" for port in ports),
            hint="Select ports of one fabric on both hosts with --rdma-devices.",
        )
    matching = _apply_exclusions(matching, peer)

    def order(route: tuple[Port, Gid], *, prefers_rail: bool = True) -> tuple[float, ...]:
        port = route[0]
        tier = rank_route(*route, gpu, avoided)
        # Prefer a port like the peer's: an equal link rate suggests the same fabric, and an equal name the same rail, which may
        # be isolated from the others.
        is_alike = port.mbps == peer.mbps
        is_aligned = prefers_rail and is_alike and str(port) == peer.port
        is_assigned = not prefers_rail and tier.gpu_distance == _ASSIGNED_DISTANCE
        fit = (tier.is_avoided, tier.is_foreign, not is_assigned, not is_alike, -port.gbps, not is_aligned)
        return (*fit, tier.gpu_distance, loads.get(str(port), 0), shuffle_key(seed, port))

    best, *others = sorted(ports_toward(matching, peer.ip, None), key=order)
    on_port = peer.num_failures
    on_link = peer.num_link_failures
    if gpu and not peer.keeps_rail:
        routes = [route for route in find_routes(matching, peer.ip) if not _is_other_fabric(route[1], peer)]
        nearest = min([best, *routes], key=lambda route: order(route, prefers_rail=False))
        if _measure_distance(nearest[0], gpu) < _measure_distance(best[0], gpu):
            if not (on_port or on_link):
                return nearest
            # The peer is retrying, because it could not connect to the local port nearest to our GPU. The code below uses the
            # failure counts as indices into the ports in order of preference. Do not count that first failure, or the most
            # preferred port would be skipped.
            on_port = max(0, on_port - 1)
            on_link = max(0, on_link - 1)
    # Equal port names on both hosts, such as mlx5_0/1, suggest the same rail of the fabric. If the best local port's name differs
    # from the peer's, it may be unreachable, so give each of the peer's retries the next local port.
    if str(best[0]) != peer.port:
        return [best, *others][on_link % (1 + len(others))]
    # The best local port has the same name as the peer's, so both are probably on the same rail of the fabric. Alternate the
    # peer's retries between this port, which is the only one that works if rails are isolated, and the other ports, in case this
    # one is faulty.
    return others[on_port // 2 % len(others)] if others and on_port % 2 else best


def _apply_exclusions(ports: list[Port], peer: QueueAddress) -> list[Port]:
    """Return the local ``ports`` without the GIDs that the connecting peer has asked this host to avoid.

    If the peer is unlikely to reach any remaining GID, return ``ports`` unchanged.
    """
    if not peer.excluded:
        return ports
    remaining = []
    for port in ports:
        gids = [gid for gid in rank_gids(port, peer.ip) if (str(port), gid.raw) not in peer.excluded]
        if any(is_likely(gid, peer.ip) for gid in gids):
            remaining.append(replace(port, gids=tuple(gids)))
    return remaining or ports


def _is_other_fabric(gid: Gid, peer: QueueAddress) -> bool:
    """Return whether InfiniBand subnet prefixes differ. Equal ones prove nothing, because most fabrics keep the default."""
    return gid.kind is GidKind.INFINIBAND and gid.address.packed[:8] != peer.ip.packed[:8]
