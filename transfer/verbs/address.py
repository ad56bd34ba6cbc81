"""The description of a queue pair that peers exchange. Pure (no I/O)."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple, TypeAlias

from msgspec import Meta

from kvferry.transfer.verbs.device import IPAddress, LinkLayer

MAX_ADDRESSES = 128
"""The maximum number of RDMA addresses that a handshake lists."""
MAX_TRIALS = 128
"""The maximum number of routes (pairs of a local and a remote RDMA address) that one handshake asks a peer to test."""

# The limits that a peer's values must meet.
_Port: TypeAlias = Annotated[str, Meta(max_length=256, pattern=r"\A[ -~]*\Z")]
_Gid: TypeAlias = Annotated[str, Meta(pattern=r"\A[0-9a-f]{4}(:[0-9a-f]{4}){7}\Z")]
_Uint16: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 16)]
_Uint24: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 24)]
if TYPE_CHECKING:
    _Mtu: TypeAlias = int
else:
    _Mtu = Literal[256, 512, 1024, 2048, 4096]


class PortGid(NamedTuple):
    """One end of an RDMA route: a port's name, such as ``mlx5_0/1``, and a GID as eight groups of four hex digits."""

    port: _Port
    gid: _Gid

    def __str__(self) -> str:
        return f"{self.port} ({_parse_gid(self.gid)})"


class PortAddress(NamedTuple):
    """An RDMA port and GID at which a KV pool accepts queue pair connections, with the port's link layer and MTU in bytes."""

    port: _Port
    gid: _Gid
    is_infiniband: bool
    mtu: _Uint16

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

    qp_number: _Uint24
    packet_sequence: _Uint24
    gid: _Gid
    lid: _Uint16
    mtu: _Mtu
    reads: Annotated[int, Meta(ge=0, lt=1 << 8)]
    port: _Port = ""
    mbps: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    num_failures: _Uint16 = 0
    num_link_failures: _Uint16 = 0
    is_only_layer: bool = False
    keeps_rail: bool = False
    excluded: Annotated[tuple[PortGid, ...], Meta(max_length=MAX_ADDRESSES)] = ()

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
