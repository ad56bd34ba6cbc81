"""The records of LinkService, through which routers have sidecars measure the network between them.

A rail is a sidecar's way into the network: an RDMA port, a ``--data-from`` address, or "" if the kernel chooses.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvferry.handoff import DataEndpoint
from kvferry.types import NodeAddress

MAX_ORDERS = 64


@dataclass(frozen=True, slots=True)
class ProbeOrder:
    """A request to probe a peer once per interval for ``lease_seconds``. With no lease, it covers the current interval only.

    Attributes:
        control: The peer's gRPC target.
        interval_seconds: 0 requests a new probe however recent the last one is.
        rail: The local rail to probe, or "" for all.
    """

    peer: str
    control: str
    interval_seconds: float = 0.0
    lease_seconds: float = 0.0
    rail: str = ""


@dataclass(frozen=True, slots=True, order=True)
class AvoidedRail:
    """A local rail that should carry no KV to the sidecar ``peer``, or to any if that is empty."""

    rail: str
    peer: str = ""


@dataclass(frozen=True, slots=True)
class ReportLinks:
    """A router's poll for link measurements. ``after`` is the cursor of its last report from this run of the sidecar."""

    after: int = 0
    orders: tuple[ProbeOrder, ...] = ()
    avoided_rails: tuple[AvoidedRail, ...] = ()
    avoid_seconds: float = 0.0
    skips_traffic: bool = False


@dataclass(frozen=True, slots=True)
class PortLoad:
    """What an RDMA port carried during a probe, apart from that probe.

    Attributes:
        loss_fraction: Sequence errors per packet in the probe's direction, including its own.
        line_bytes_per_second: The port's nominal rate.
    """

    sent_bytes_per_second: float = 0.0
    received_bytes_per_second: float = 0.0
    loss_fraction: float = 0.0
    line_bytes_per_second: float = 0.0


@dataclass(frozen=True, slots=True)
class Probe:
    """One measurement of one rail to a peer.

    Attributes:
        path: "rdma", "tcp" or "shm". Empty if the probe could not start.
        unreachable: It could not start because the peer's control port did not respond.
        latency_seconds: Round-trip time of a small write.
        cross_bytes_per_second: Other traffic during the probe, in the busiest direction of the two ports.
        cpu_wait_fraction: The fraction of the probe for which the more starved of its two hosts lacked a CPU.
        counters: Recent increases of both ports' error and congestion counters.
        sender_load: None over TCP, as is ``receiver_load``.
    """

    peer: str
    path: str
    rail: str = ""
    peer_rail: str = ""
    bytes_per_second: float = 0.0
    latency_seconds: float = 0.0
    cross_bytes_per_second: float = 0.0
    counters: Mapping[str, int] = field(default_factory=dict)
    error: str = ""
    unreachable: bool = False
    cpu_wait_fraction: float = 0.0
    age_seconds: float = 0.0
    sender_load: PortLoad | None = None
    receiver_load: PortLoad | None = None


@dataclass(frozen=True, slots=True)
class RailTraffic:
    """The KV that one RDMA port has sent to one port of the sidecar ``peer`` in the last two seconds.

    Attributes:
        active_bytes_per_second: The rate of one queue pair while it had data in flight.
    """

    peer: str
    rail: str
    peer_rail: str
    bytes_per_second: float
    active_bytes_per_second: float


@dataclass(frozen=True, slots=True)
class SentTransfer:
    """A KV transfer to the pool ``peer`` that ended ``age_seconds`` ago. ``seconds`` counts only time with data in flight."""

    peer: str
    path: str
    bytes: int
    seconds: float
    failed: bool = False
    age_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class LinkReport:
    """A sidecar's latest observations, oldest first. ``num_pending`` counts the orders without an interval that are not done."""

    cursor: int
    probes: tuple[Probe, ...] = ()
    transfers: tuple[SentTransfer, ...] = ()
    num_pending: int = 0
    traffic: tuple[RailTraffic, ...] = ()


@dataclass(frozen=True, slots=True)
class ProbeGrant:
    """Permission to write to a sidecar's scratch buffer for a few seconds."""

    target: NodeAddress
    endpoint: DataEndpoint
    window: int
    has_rdma: bool
    ports: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CloseProbe:
    """Ends a probe that wrote ``bytes`` to the receiver's ``rail``."""

    window: int
    path: str
    rail: str
    bytes: int


@dataclass(frozen=True, slots=True)
class PortActivity:
    """The unrelated traffic, port counters and CPU waits that one end of a link observed during a probe."""

    cross_bytes_per_second: float = 0.0
    counters: Mapping[str, int] = field(default_factory=dict)
    cpu_wait_fraction: float = 0.0
    load: PortLoad | None = None


def format_rate(bytes_per_second: float) -> str:
    """Format a rate in decimal units, such as ``48.2 GB/s``."""
    power = next((power for power in (3, 2, 1) if bytes_per_second >= 1000**power), 0)
    return f"{bytes_per_second / 1000**power:.1f} {('B', 'kB', 'MB', 'GB')[power]}/s"
