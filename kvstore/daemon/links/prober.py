"""Both ends of a probe: measuring a peer's rails, and lending the scratch buffer to a peer.

A probe times writes over one rail into the peer's scratch buffer, and measures what else the port carried meanwhile. That
includes the traffic of other processes, such as NCCL. Measuring blocks, for a few seconds at most.

Five small writes give the round-trip time. The writes then grow until one has 16 MiB or lasts 20 ms, or up to 100 ms if latency
or CPU waits would distort that, and the median of three such writes is the bandwidth.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path as FilePath
from statistics import fmean

import grpc.aio
import numpy as np

from kvferry.clock import SystemClock
from kvferry.common.protocol.links import CloseProbe, PortActivity, Probe, ProbeGrant, ProbeOrder
from kvferry.common.refusals import Refusals
from kvferry.common.values import name_list
from kvferry.config import DaemonConfig
from kvferry.control import Empty
from kvferry.errors import ConfigError, KvferryError, OverloadedError, StaleGrantError, Where
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.arena import create_arena
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.monitoring.fabric import FabricMonitor
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.threads import OwnThreads, in_own_thread
from kvferry.layout import DType, Layout
from kvferry.proto.codec import links, rpc
from kvferry.transfer.fabric import netlink
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.port_counters import open_counters
from kvferry.transfer.fabric.tcp_info import TcpConnections
from kvferry.transfer.native.status import Status
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Batch, Op, Scope, TransportLink, error_of
from kvferry.transfer.transports.shm import ShmTransport
from kvferry.transfer.transports.tcp import TcpOptions, TcpTransport
from kvferry.transfer.transports.verbs import RdmaTransport
from kvferry.transfer.verbs.device import Port
from kvferry.types import Epoch, GrantId, NodeAddress, NodeId, Path

__all__ = [
    "RECENT_SECONDS",
    "ByteCounts",
    "Carriers",
    "Measurement",
    "Prober",
    "Scratch",
    "describe_error",
    "find_interface",
    "measure",
    "read_byte_counts",
]

_RPC_SECONDS = 2.0
_GRANT_SECONDS = 6.0
# A peer waits this long for its turn. Two probes at once would each measure half of the port.
_TURN_SECONDS = 1.0
_MAX_TURNS = 4
_PAUSE_SECONDS = 0.05
_MAX_ERROR_CHARS = 200

# Long enough for one retransmission of a SYN.
_CONNECT_SECONDS = 1.5
_WRITE_SECONDS = 1.0
_NUM_PINGS, _PING_BYTES = 5, 64
_MIN_ROUND_BYTES, _MAX_GROWTH = 64 << 10, 4
_NUM_ROUNDS, _ROUND_SECONDS = 3, 0.04
_DELAY_MULTIPLE = 4
# After this time, one round is enough, so a slow link is loaded no longer than a fast one.
_BUDGET_SECONDS = 0.3
# Peers rely on these four values, which let sidecars of any model probe each other.
SCRATCH_BYTES = 16 << 20
EPOCH = Epoch(1)
_LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=128, dtype=DType("float32"), block_tokens=16, blocks=1024)
_FINGERPRINT = Fingerprint(model="link-probe", revision="1", dtype="float32", quantization="none", rope="none")

RECENT_SECONDS = 10.0
"""How long a flap or an error count is reported with a port's probes."""

# Files with sent and received data, and their unit in bytes. InfiniBand's counters count 32-bit words.
_RDMA_COUNTERS = (
    ("counters/port_xmit_data", "counters/port_rcv_data", 4),
    ("hw_counters/rdma_tx_bytes", "hw_counters/rdma_rx_bytes", 1),
    ("hw_counters/tx_bytes", "hw_counters/rx_bytes", 1),
    ("hw_counters/ip4OutOctets", "hw_counters/ip4InOctets", 1),
    ("hw_counters/hw_tx_bytes_cnt", "hw_counters/hw_rx_bytes_cnt", 1),
)
# Headers per payload byte at an MTU of 1,500.
_WIRE_OVERHEAD = 1.05


class _IgnoringGate:
    """No one reads what a probe has written."""

    def arrived(self, *args: object, **kwargs: object) -> None:
        pass

    vouched = quiet = peer_failed = arrived


class Scratch:
    """The buffer that probes read and write. It has its own endpoint and registrations, so a probe cannot address any pool.

    It serves the data plane as the node ``NODE.probe``. Construction pins memory, so run it off the event loop.
    """

    def __init__(self, address: NodeAddress, endpoint: DataEndpoint, ports: Sequence[Port], refusals: Refusals) -> None:
        address, unix = replace(address, node=NodeId(f"{address.node}.probe")), FilePath(endpoint.unix).with_name("probe.sock")
        self.identity = Identity(address, _LAYOUT, _FINGERPRINT)
        self.endpoint = replace(endpoint, unix=str(unix))
        with contextlib.ExitStack() as stack:
            # Reserved huge pages are sized for the pools, which may still have to grow.
            arena = stack.enter_context(contextlib.closing(create_arena(SCRATCH_BYTES, None, huge_pages=False)))
            self.regions = stack.enter_context(contextlib.closing(Regions(ports=ports)))
            self._region = self.regions.register(arena.array, arena.fd, readable=False)
            self.receiver = Receiver(address, _FINGERPRINT, _LAYOUT, self.regions, _IgnoringGate(), unix, None, refusals)
            stack.callback(self.receiver.close)
            self.close = stack.pop_all().close

    def open_window(self) -> int:
        """Allow writes to the whole buffer, and return the ID to pass to ``regions.endpoint.close_window``."""
        window = secrets.randbits(62) + 1
        self.regions.endpoint.open_window(
            window, EPOCH, self._region, np.array([0], np.uint64), np.array([SCRATCH_BYTES], np.uint64)
        )
        return window


@dataclass(slots=True)
class Measurement:
    """The result of :func:`measure`. ``bytes`` counts acknowledged writes, and ``counters`` come from TCP_INFO."""

    peer_rail: str = ""
    local_address: str = ""
    latency_seconds: float = 0.0
    bytes_per_second: float = 0.0
    bytes: int = 0
    cpu_wait_fraction: float = 0.0
    counters: Counter[Signal] = field(default_factory=Counter)
    error: KvferryError | None = None


def measure(scratch: Scratch, grant: ProbeGrant, path: Path, rail: str) -> Measurement:
    """Connect one stream or queue pair, measure it and disconnect, so that probes hold no resources in between."""
    result, connections = Measurement(), TcpConnections()

    def watch(peer: str, sock: socket.socket) -> None:
        result.local_address = sock.getsockname()[0]
        connections.add(peer, sock)

    local, remote = (scratch.identity, scratch.regions), (grant.endpoint, grant.target, _CONNECT_SECONDS)
    started, waited = time.monotonic(), read_cpu_wait()
    link: TransportLink
    try:
        if path is Path.RDMA:
            link = rdma = RdmaTransport(*local, 1, SystemClock()).connect_rail(*remote, rail)
            result.peer_rail = rdma.peer_port
        elif path is Path.TCP:
            link = TcpTransport(*local, TcpOptions(1, (rail,), on_connect=watch), SystemClock()).connect(*remote)
        else:
            link = ShmTransport(*local).connect(*remote)
        try:
            _time_writes(link, grant.window, result)
        finally:
            try:
                result.counters = sum((each.deltas for each in connections.sample()), Counter())
            finally:
                link.end()
    except KvferryError as error:
        result.error = error
        result.cpu_wait_fraction = max(0.0, read_cpu_wait() - waited) / (time.monotonic() - started)
    return result


@dataclass(frozen=True, slots=True)
class ByteCounts:
    """The (sent, received) bytes of each interface and RDMA port at the monotonic time ``at``."""

    at: float
    ports: Mapping[str, tuple[int, int]]

    def compute_cross_rate(self, earlier: ByteCounts, port: str, *, sent: int = 0, received: int = 0) -> float:
        """Return a port's bytes per second without the probe's. The busier direction counts, because ACKs queue too."""
        if port not in self.ports or port not in earlier.ports:
            return 0.0
        counts = zip(self.ports[port], earlier.ports[port], (sent, received), strict=True)
        return max(0.0, *(after - before - own * _WIRE_OVERHEAD for after, before, own in counts)) / (self.at - earlier.at)


def read_byte_counts(rdma_ports: Iterable[Port], root: FilePath = FilePath("/")) -> ByteCounts:
    """Read the counters. An RDMA port's can block on a firmware command, and a port without any uses its interface's."""
    counts = {}
    with contextlib.suppress(OSError):
        for line in (root / "proc/net/dev").read_text(errors="replace").splitlines()[2:]:
            name, _, numbers = line.rpartition(":")
            counts[name.strip()] = int(numbers.split()[8]), int(numbers.split()[0])
    for port in rdma_ports:
        read = open_counters(root / f"sys/class/infiniband/{port.device}/ports/{port.number}")
        counts[str(port)] = next((counts[gid.netdev] for gid in port.gids if gid.netdev in counts), (0, 0))
        for sent, received, unit in _RDMA_COUNTERS:
            if (num_sent := read(sent)) is not None and (num_received := read(received)) is not None:
                counts[str(port)] = unit * num_sent, unit * num_received
                break
    return ByteCounts(time.monotonic(), counts)


def read_cpu_wait() -> float:
    """Return the seconds that the calling thread has spent on a run queue, or 0 if the kernel does not count them."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(FilePath("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    return 0.0


def find_interface(address: str) -> str:
    """Return the interface that has a local IP address, or "" for loopback and unknown addresses."""
    return netlink.list_addresses().get(address.removeprefix("::ffff:"), "")


class Carriers:
    """Remembers when interfaces were last seen to have gained or lost their carrier."""

    def __init__(self) -> None:
        self._interfaces: dict[str, tuple[int, int, float]] = {}

    def count_changes(self, interface: str, now: float) -> int:
        """Return the number of changes in the current series of flaps, or 0 if none was noticed recently."""
        total = (netlink.read_carrier_changes(interface) or 0) if interface else 0
        stable, last, changed_at = self._interfaces.get(interface, (total, total, -math.inf))
        if now - changed_at > RECENT_SECONDS:
            stable = last
        self._interfaces[interface] = stable, total, changed_at if total == last else now
        return max(0, total - stable)


def _time_writes(link: TransportLink, window: int, result: Measurement) -> None:
    ids, origin = itertools.count(1), np.zeros(1, np.uint64)

    def write(nbytes: int) -> float:
        # A batch's own deadline would close the connection before its counters are read.
        link.submit(Batch(next(ids), Op.WRITE, origin, origin, np.array([nbytes], np.uint64), Scope(GrantId(window), EPOCH)))
        deadline = time.monotonic() + _WRITE_SECONDS
        while not (done := link.poll(max(0.0, deadline - time.monotonic()))):
            if time.monotonic() >= deadline:
                raise error_of(Status.DEADLINE, Where())
        if done[0].status != Status.OK:
            raise error_of(done[0].status, Where())
        result.bytes += nbytes
        return max(done[0].seconds, 1e-9)

    pings = [write(_PING_BYTES)]
    while len(pings) < _NUM_PINGS and sum(pings) < _ROUND_SECONDS:
        pings.append(write(_PING_BYTES))
    result.latency_seconds = min(pings)
    nbytes, rounds, end = _MIN_ROUND_BYTES, list[tuple[float, float]](), time.monotonic() + _BUDGET_SECONDS
    while len(rounds) < _NUM_ROUNDS and (not rounds or time.monotonic() < end):
        waited = read_cpu_wait()
        seconds = write(nbytes)
        waited = min(max(0.0, read_cpu_wait() - waited), seconds)
        # A round must be long compared with the latency and scheduling delays in it.
        min_seconds = min(max(_ROUND_SECONDS / 2, _DELAY_MULTIPLE * max(waited, fmean(pings))), _BUDGET_SECONDS / _NUM_ROUNDS)
        if seconds >= min_seconds or nbytes == SCRATCH_BYTES:
            rounds.append((nbytes / seconds, waited / seconds))
        else:  # Too short to count. It has opened the congestion window, and shows that any slower round was an outlier.
            nbytes, rounds = min(int(nbytes * min(2 * min_seconds / seconds, _MAX_GROWTH)), SCRATCH_BYTES), []
    result.bytes_per_second, result.cpu_wait_fraction = sorted(rounds)[len(rounds) // 2]


def describe_error(error: KvferryError) -> str:
    return f"{error.what}: {error.why}".removesuffix(": ")[:_MAX_ERROR_CHARS]


@dataclass(frozen=True, slots=True)
class _Inbound:
    window: int
    counts: ByteCounts
    expiry: asyncio.TimerHandle


class Prober:
    """Allocates the scratch buffer on first use. ``node`` is the primary pool, which gives only its addresses."""

    def __init__(
        self,
        config: DaemonConfig,
        node: BasePool,
        data_port: DataPort,
        fabric: FabricMonitor,
        list_ports: Callable[[], Sequence[Port]],
    ) -> None:
        self._config = config
        self._node = node
        self._data_port = data_port
        self._fabric = fabric
        self._list_ports = list_ports
        self._threads = OwnThreads()
        self._allocation: asyncio.Future[Scratch] | None = None
        self._turn = asyncio.Lock()
        self._inbound: _Inbound | None = None
        self._carriers = Carriers()
        # The local addresses of earlier probes identify the interface when a probe cannot connect.
        self._inbound_address = ""
        self._outbound_addresses: dict[str, str] = {}

    async def probe(self, order: ProbeOrder, channel: grpc.aio.Channel) -> AsyncIterator[Probe]:
        """Yield a probe for each rail of the path that hand-offs would take. Raises KvferryError if the peer grants none."""
        scratch = await self._get_scratch()
        grant, is_used = await self._request_grant(order, channel), False
        for path, rails in self._list_routes(scratch, grant, order.rail):
            has_worked = False
            for rail in rails:
                if is_used:
                    grant = await self._request_grant(order, channel)
                probe, nbytes = await self._probe_rail(scratch, order.peer, channel, grant, (path, rail))
                is_used, has_worked = True, has_worked or not probe.error
                if path is not Path.SHM or not probe.error:  # Pods on one host usually cannot share memory.
                    yield probe
                max_rate = self._config.max_send_rate
                await asyncio.sleep(max(_PAUSE_SECONDS, nbytes / max_rate if max_rate else 0))
            if has_worked:
                return
        if not is_used:
            await rpc.call(channel, links.CLOSE_PROBE, CloseProbe(grant.window, "", "", 0), _RPC_SECONDS, order.peer)
            raise ConfigError("--path allows no such rail to this peer")

    async def open_probe(self, _: Empty, __: rpc.Call) -> ProbeGrant:
        scratch = await self._get_scratch()
        try:
            async with asyncio.timeout(_TURN_SECONDS):
                await self._turn.acquire()
        except TimeoutError:
            raise OverloadedError("another peer is probing this sidecar", hint="Retry.") from None
        try:
            counts = await in_own_thread(partial(read_byte_counts, scratch.regions.adapters.ports))
            window = scratch.open_window()
        except BaseException:
            self._turn.release()
            raise
        self._inbound = _Inbound(
            window, counts, asyncio.get_running_loop().call_later(_GRANT_SECONDS, self._end_inbound, scratch)
        )
        return ProbeGrant(scratch.identity.address, scratch.endpoint, window, has_rdma=bool(scratch.regions.adapters))

    async def close_probe(self, request: CloseProbe, _: rpc.Call) -> PortActivity:
        if (inbound := self._inbound) is None or inbound.window != request.window:
            raise StaleGrantError("the probe is unknown or has expired")
        self._end_inbound(scratch := await self._get_scratch())
        port = find_interface(self._inbound_address) if request.path == Path.TCP.value else request.rail
        counts = await in_own_thread(partial(read_byte_counts, _select_port(scratch, port)))
        cross_rate = counts.compute_cross_rate(inbound.counts, port, received=request.bytes)
        return PortActivity(cross_rate, dict(self._read_counters(request.path, port)))

    async def close(self) -> None:
        """Free the scratch buffer. Stop the RPC server and cancel :meth:`probe` first."""
        if self._allocation is not None:
            await asyncio.to_thread(self._threads.is_quiet, _GRANT_SECONDS)
            await asyncio.wait([self._allocation])
            if self._allocation.exception() is None:
                self._end_inbound(scratch := self._allocation.result())
                await asyncio.to_thread(scratch.close)

    async def _get_scratch(self) -> Scratch:
        if self._allocation is None or (self._allocation.done() and self._allocation.exception()):
            node = self._node
            self._allocation = in_own_thread(partial(Scratch, node.address, node.endpoint, self._list_ports(), node.refusals))
        scratch = await asyncio.shield(self._allocation)
        self._data_port.services[scratch.identity.address.node] = partial(self._serve, scratch)
        return scratch

    def _serve(self, scratch: Scratch, sock: socket.socket, _: object) -> None:
        """Take a connection from the data port. The receiver counts its own refusals."""
        self._inbound_address = sock.getsockname()[0]
        scratch.receiver.serve(sock)

    def _end_inbound(self, scratch: Scratch) -> None:
        if (inbound := self._inbound) is not None:
            self._inbound = None
            self._turn.release()
            inbound.expiry.cancel()
            scratch.regions.endpoint.close_window(inbound.window)

    async def _request_grant(self, order: ProbeOrder, channel: grpc.aio.Channel) -> ProbeGrant:
        request = partial(rpc.call, channel, links.OPEN_PROBE, Empty(), _TURN_SECONDS + _RPC_SECONDS, order.peer)
        for _ in range(_MAX_TURNS - 1):
            with suppress(OverloadedError):
                return await request()
        return await request()

    def _list_routes(self, scratch: Scratch, peer: ProbeGrant, wanted: str) -> list[tuple[Path, list[str]]]:
        rails = {
            Path.SHM: [""] if peer.endpoint.host == scratch.endpoint.host else [],
            Path.RDMA: [str(port) for port in scratch.regions.adapters.ports] if peer.has_rdma else [],
            Path.TCP: list(name_list(self._config.data_from)) or [""],
        }
        return [(path, [rail for rail in rails[path] if wanted in ("", rail)]) for path in self._config.path.paths]

    async def _probe_rail(
        self, scratch: Scratch, peer: str, channel: grpc.aio.Channel, grant: ProbeGrant, route: tuple[Path, str]
    ) -> tuple[Probe, int]:
        """Return the result and the number of bytes sent."""
        path, rail = route

        def run() -> tuple[Measurement, str, float]:
            before = read_byte_counts(_select_port(scratch, rail))
            result = measure(scratch, grant, path, rail)
            after = read_byte_counts(_select_port(scratch, rail))
            address = self._outbound_addresses[rail] = result.local_address or self._outbound_addresses.get(rail, rail)
            port = find_interface(address) if path is Path.TCP else rail
            return result, port, after.compute_cross_rate(before, port, sent=result.bytes)

        result, port, cross_rate = await asyncio.get_running_loop().run_in_executor(self._threads, run)
        closing = CloseProbe(grant.window, path.value, result.peer_rail, result.bytes)
        remote = await rpc.call(channel, links.CLOSE_PROBE, closing, _RPC_SECONDS, peer)
        counters = self._read_counters(path.value, port) + Counter(remote.counters)
        counters += {signal.value: count for signal, count in result.counters.items()}
        probe = Probe(
            peer,
            path.value,
            rail,
            result.peer_rail,
            result.bytes_per_second,
            result.latency_seconds,
            max(cross_rate, remote.cross_bytes_per_second),
            dict(counters),
            describe_error(result.error) if result.error else "",
            cpu_wait_fraction=result.cpu_wait_fraction,
        )
        return probe, result.bytes

    def _read_counters(self, path: str, port: str) -> Counter[str]:
        if path == Path.TCP.value:
            return +Counter({Signal.CARRIER_CHANGES.value: self._carriers.count_changes(port, time.monotonic())})
        deltas = self._fabric.get_deltas(RECENT_SECONDS, port=port) if port else {}
        return Counter({signal.value: count for signal, count in deltas.items() if signal is not Signal.THROTTLED_MICROSECONDS})


def _select_port(scratch: Scratch, name: str) -> list[Port]:
    return [port for port in scratch.regions.adapters.ports if str(port) == name]
