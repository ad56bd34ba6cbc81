"""The description of a queue pair that peers exchange. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import NamedTuple

from kvferry.transfer.verbs.device import IPAddress, LinkLayer

__all__ = ["QueueAddress"]

MAX_ADDRESSES = 128
"""The maximum number of RDMA addresses that a handshake lists."""
MAX_TRIALS = 128
"""The maximum number of routes (pairs of a local and a remote RDMA address) that one handshake asks a peer to test."""


class PortGid(NamedTuple):
    """One end of an RDMA route: a port's name, such as ``mlx5_0/1``, and a GID as eight groups of four hex digits."""

    port: str
    gid: str

    def __str__(self) -> str:
        return f"{self.port} ({_parse_gid(self.gid)})"


class PortAddress(NamedTuple):
    """An RDMA port and GID at which a KV pool accepts queue pair connections, with the port's link layer and MTU in bytes."""

    port: str
    gid: str
    is_infiniband: bool
    mtu: int

    @property
    def key(self) -> PortGid:
        return PortGid(self.port, self.gid)

    @property
    def ip(self) -> IPAddress:
        return _parse_gid(self.gid)


def _parse_gid(text: str) -> IPAddress:
    gid = IPv6Address(text)
    return gid.ipv4_mapped or gid


@dataclass(frozen=True, slots=True)
class QueueAddress:
    """The parameters that a peer needs to connect to a queue pair.

    The *initiator* is the end that connects, and the *target* the end that accepts.

    Attributes:
        packet_sequence: Initial packet sequence number (PSN).
        gid: The GID as eight groups of four hex digits.
        mtu: Largest path MTU in bytes.
        reads: Maximum number of incoming RDMA READs in flight.
        port: Name of the port, such as ``mlx5_0/1``.
        mbps: The port's rate in megabits per second.
        num_failures: From an initiator: its consecutive failures to connect on this port.
        num_link_failures: From an initiator: its failed attempts and broken queue pairs, on any port, since it last connected a
            queue pair of this link.
        is_only_layer: From a target: whether all its ports have this port's link layer.
        keeps_rail: From an initiator: whether the target should prefer its port on the same rail of the fabric as this one,
            instead of the port nearest to its GPU.
        excluded: From an initiator: the ports and GIDs that the target should not choose, because this GID is not known to reach
            them.
    """

    qp_number: int
    packet_sequence: int
    gid: str
    lid: int
    mtu: int
    reads: int
    port: str = ""
    mbps: int = 0
    num_failures: int = 0
    num_link_failures: int = 0
    is_only_layer: bool = False
    keeps_rail: bool = False
    excluded: tuple[PortGid, ...] = ()

    @property
    def key(self) -> PortGid:
        return PortGid(self.port, self.gid)

    @property
    def ip(self) -> IPAddress:
        return _parse_gid(self.gid)

    @property
    def link_layer(self) -> LinkLayer:
        """The port's link layer, inferred from its LID: every active InfiniBand port has one, and no RoCE port does."""
        return LinkLayer.INFINIBAND if self.lid else LinkLayer.ETHERNET
