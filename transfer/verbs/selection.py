"""Selects the ports that a process opens, and ranks them for the two ends of a rail. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple
from zlib import crc32

from kvferry.config.rdma_settings import RdmaSettings
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.transfer.verbs.device import Gid, LinkLayer, PciLocation, Port
from kvferry.transfer.verbs.gid import ports_toward

__all__ = ["Tier", "choose_inbound", "rank_route", "select_ports", "shuffle_key"]


class Tier(NamedTuple):
    """A port's rank, where lower is better. Rails are spread over the ports of the best tier that works."""

    is_avoided: bool = False
    is_foreign: bool = False
    negative_rate: float = 0.0
    is_ethernet: bool = False
    gpu_distance: int = 0


def select_ports(ports: Sequence[Port], settings: RdmaSettings) -> tuple[Port, ...]:
    """Return the ports that ``settings`` lists, with the settings attached. Raises ConfigError if that excludes all of them."""
    selected = tuple(replace(port, settings=settings) for port in ports if settings.devices.allows(port.device, port.number))
    if ports and not selected:
        raise ConfigError(
            f"--rdma-devices {settings.devices} selects no port",
            why=f"this host has {', '.join(map(str, ports))}",
            hint="Name RDMA devices as `ibv_devices` lists them, not their network interfaces.",
        )
    return selected


def rank_route(port: Port, gid: Gid, gpu: PciLocation | None, avoided: Collection[str]) -> Tier:
    is_ethernet = port.link_layer is LinkLayer.ETHERNET
    return Tier(str(port) in avoided, not gid.is_local, -port.gbps, is_ethernet, _measure_distance(port, gpu) if gpu else 0)


def _measure_distance(port: Port, gpu: PciLocation) -> int:
    """Return 1 across NUMA nodes, 0 within one, and less for each PCIe bridge that the devices share."""
    if None not in (port.numa_node, gpu.numa_node) and port.numa_node != gpu.numa_node:
        return 1
    return -len(set(port.pci_path) & set(gpu.path))


def shuffle_key(seed: str, port: Port) -> int:
    """Return a sort key that orders equal ports differently for each seed, but alike in every process."""
    return crc32(str(crc32(f"{seed} {port}".encode())).encode())  # One CRC is linear and would favour some ports.


def choose_inbound(
    ports: Sequence[Port],
    peer: QueueAddress,
    seed: str,
    loads: Mapping[str, int],
    gpu: PciLocation | None = None,
    avoided: Collection[str] = (),
) -> tuple[Port, Gid]:
    """Return the port and GID on which to accept a rail from ``peer``. Raises ConfigError if none can reach it.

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

    def order(route: tuple[Port, Gid]) -> tuple[float, ...]:
        port, tier = route[0], rank_route(*route, gpu, avoided)
        # An equal rate suggests the same fabric. An equal name suggests the same rail, which may not reach the other rails.
        is_alike = port.mbps == peer.mbps
        is_aligned = is_alike and str(port) == peer.port
        fit = (tier.is_avoided, tier.is_foreign, not is_alike, tier.negative_rate, not is_aligned)
        return (*fit, tier.gpu_distance, loads.get(str(port), 0), shuffle_key(seed, port))

    best, *others = sorted(ports_toward(matching, peer.ip, None), key=order)
    if str(best[0]) != peer.port:  # Every port of the initiator would get this one, which may be the one that is failing.
        return [best, *others][peer.num_link_failures % (1 + len(others))]
    # Retries alternate with the best port, which is the only one that can recover if rails are isolated from each other.
    return others[peer.num_failures // 2 % len(others)] if others and peer.num_failures % 2 else best
