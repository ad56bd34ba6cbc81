"""Samples the counters of the RDMA ports, interfaces and TCP connections that a sidecar uses."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from kvferry.common.supervisor import restarting
from kvferry.kvstore.daemon.identity import find_sidecar
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.transfer.fabric import netlink
from kvferry.transfer.fabric.diagnosis import Counts, Signal
from kvferry.transfer.fabric.port_counters import PortCounters
from kvferry.transfer.fabric.tcp_info import TcpConnections
from kvferry.transfer.send.rate_limit import RateLimiter
from kvferry.transfer.verbs.device import Port

log = logging.getLogger(__name__)

_INTERVAL_SECONDS = 2.0
_MAX_SAMPLES = 60
_ADDRESS_REFRESH_SECONDS = 60.0
_MAX_NETDEVS = 32


@dataclass(slots=True)
class Usage:
    """The counter increases of an RDMA port, or of the TCP connections to a peer, and the interfaces that they use."""

    deltas: Counter[Signal] = field(default_factory=Counter)
    netdevs: set[str] = field(default_factory=set)
    rtt_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class Sample:
    """The increases of the network counters in the interval that ended at the monotonic time ``at``."""

    at: float
    ports: dict[str, Usage]
    peers: dict[str, Usage]
    carrier_changes: dict[str, int]
    throttled_seconds: float


class FabricMonitor:
    """Samples the host's network counters, and keeps the last two minutes.

    The ``watch_*`` methods are thread-safe; use the others on the event loop.

    Args:
        host: The address of the data port. Its interface is always watched, and 0.0.0.0 or :: selects every interface that has an
            IP address.
        limiter: The sidecar's rate limiter, if it has one.
        root: The directory that contains /sys.
    """

    def __init__(self, host: str, limiter: RateLimiter | None = None, root: Path = Path("/")) -> None:
        self.limiter = limiter
        self.on_sample: Callable[[Sample], None] = lambda _: None
        self._host = host
        self._root = root
        self._ports: dict[str, tuple[PortCounters, set[str]]] = {}
        self._connections = TcpConnections()
        self._samples: deque[Sample] = deque(maxlen=_MAX_SAMPLES)
        self._addresses: dict[str, str] = {}
        self._addresses_at = -math.inf
        self._carrier_changes: dict[str, int] = {}
        self._throttled_seconds = 0.0

    def watch_ports(self, ports: Iterable[Port]) -> None:
        for port in ports:
            counters = PortCounters(self._root / f"sys/class/infiniband/{port.device}/ports/{port.number}")
            counters, netdevs = self._ports.get(str(port), (counters, set()))
            self._ports[str(port)] = counters, {gid.netdev for gid in port.gids if gid.netdev} or netdevs

    def watch_connection(self, node: str, sock: socket.socket) -> None:
        self._connections.add(find_sidecar(node), sock)

    @restarting("the sampling of NIC counters")
    async def run(self) -> None:
        """Sample the network counters until cancelled."""
        while True:
            try:
                await self.refresh()
            except OSError as error:  # Reading the counters can fail, for example for lack of a file descriptor.
                log.debug("cannot read the fabric counters: %s", error)
            await asyncio.sleep(_INTERVAL_SECONDS)

    async def refresh(self) -> None:
        """Sample the network counters once, on a thread.

        Calls must not overlap, so do not call this while :meth:`run` samples periodically.
        """
        sample = await in_own_thread(self._read)
        self._samples.append(sample)
        self.on_sample(sample)

    def get_deltas(self, seconds: float, peer: str = "", port: str = "") -> Counts:
        """Return the counter increases in the last ``seconds``, for all local ports and interfaces by default.

        Args:
            peer: Selects the outgoing TCP connections to this sidecar, or to the sidecar of this pool.
            port: Selects an RDMA port, such as ``mlx5_0/1``.
        """
        since = time.monotonic() - seconds
        peer = find_sidecar(peer)
        total: Counter[Signal] = Counter()
        # Collect a peer's interfaces from older samples too, because an outage closes the connections that name them.
        netdevs: set[str] = set()
        for sample in self._samples:
            if peer or port:
                usages = [each for each in (sample.peers.get(peer), sample.ports.get(port)) if each]
                netdevs.update(*(each.netdevs for each in usages))
            else:
                usages = list(sample.ports.values())
                netdevs = set(sample.carrier_changes)
            if sample.at > since:
                for usage in usages:
                    total.update(usage.deltas)
                total[Signal.CARRIER_CHANGES] += sum(sample.carrier_changes.get(name, 0) for name in netdevs)
                total[Signal.THROTTLED_MICROSECONDS] += round(sample.throttled_seconds * 1e6)
        if self._samples:
            latest = self._samples[-1].ports
            selected = [usage for name, usage in latest.items() if name == port or not (peer or port)]
            total[Signal.PORTS_WITHOUT_COUNTERS] = sum(not usage.deltas for usage in selected)
        return +total

    def _read(self) -> Sample:
        if time.monotonic() - self._addresses_at > _ADDRESS_REFRESH_SECONDS:
            self._addresses = netlink.list_addresses()
            self._addresses_at = time.monotonic()
        peers: dict[str, Usage] = defaultdict(Usage)
        for connection in self._connections.sample():
            usage = peers[connection.peer]
            usage.deltas.update(connection.deltas)
            usage.rtt_seconds = max(usage.rtt_seconds, connection.rtt_seconds)
            if netdev := self._addresses.get(connection.local_address.removeprefix("::ffff:")):
                usage.netdevs.add(netdev)
        ports = {name: Usage(counters.read_deltas(), netdevs) for name, (counters, netdevs) in self._ports.copy().items()}
        changes = self._read_carriers(name for usage in (*ports.values(), *peers.values()) for name in usage.netdevs)
        before = self._throttled_seconds
        self._throttled_seconds = self.limiter.throttled_seconds if self.limiter else 0.0
        return Sample(time.monotonic(), ports, dict(peers), changes, self._throttled_seconds - before)

    def _read_carriers(self, used: Iterable[str]) -> dict[str, int]:
        listening = [name for address, name in self._addresses.items() if self._host in (address, "0.0.0.0", "::")]  # noqa: S104
        before = self._carrier_changes
        names = list(dict.fromkeys([*used, *before, *listening]))[:_MAX_NETDEVS]
        self._carrier_changes = {name: count for name in names if (count := netlink.read_carrier_changes(name)) is not None}
        return {name: max(0, count - before.get(name, count)) for name, count in self._carrier_changes.items()}
