"""Measures a link's latency and bandwidth by timing writes into a peer's scratch buffer. It blocks for up to a few seconds.

Each measurement uses one local RDMA port or TCP source address. Five small writes give the round-trip time.

For the bandwidth, the write size grows until it reaches 16 MiB or a write takes 20 ms. With high latency or a busy CPU, that
target rises to at most 100 ms. The result is the median of three such writes, or just the first if it is about as fast as earlier
measurements. An RDMA write that is too short to outlast other traffic's bursts is repeated as :mod:`.bursts` describes.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path as FilePath
from statistics import fmean

import numpy as np

from kvferry.clock import SystemClock
from kvferry.common.protocol.links import ProbeGrant
from kvferry.common.refusals import Refusals
from kvferry.errors import KvferryError, Where
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.arena import create_arena
from kvferry.kvstore.daemon.links.bursts import CONFIRMING_RATIO, TimedWrite, repeat_between_bursts
from kvferry.kvstore.daemon.links.port_activity import WriteMeter, read_cpu_wait
from kvferry.kvstore.daemon.links.starvation import Starvation, StarvationMeter
from kvferry.layout import DType, Layout
from kvferry.native.status import Status
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.tcp_info import TcpConnections
from kvferry.transfer.protocol.wire import Identity
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transport import Batch, Op, Scope, TransportLink, error_of
from kvferry.transfer.transports.shm import ShmTransport
from kvferry.transfer.transports.tcp import TcpOptions, TcpTransport
from kvferry.transfer.transports.verbs import RdmaTransport
from kvferry.transfer.verbs.device import Port
from kvferry.types import Epoch, GrantId, NodeAddress, NodeId, Path

# The connect timeout allows for one retransmission of a SYN.
_CONNECT_SECONDS = 1.5
_WRITE_SECONDS = 1.0
_NUM_PINGS = 5
_PING_BYTES = 64
_MIN_ROUND_BYTES = 64 << 10
_MAX_GROWTH = 4
_NUM_ROUNDS = 3
_ROUND_SECONDS = 0.04
_DELAY_MULTIPLE = 4
_STARVED_FRACTION = 0.5
# Once a link probe has run this long, it stops repeating its bandwidth measurement and uses the samples that it has. This limits
# how long a probe loads a slow link.
_BUDGET_SECONDS = 0.3
# A link probe measures bandwidth by writing dummy data into a peer's scratch buffer. Both ends must agree on the following four
# constants, so they do not depend on the model that a sidecar serves.
SCRATCH_BYTES = 16 << 20
EPOCH = Epoch(1)
_LAYOUT = Layout(layers=1, tensors=2, heads=1, head_dim=128, dtype=DType("float32"), block_tokens=16, blocks=1024)
_FINGERPRINT = Fingerprint(model="link-probe", revision="1", dtype="float32", quantization="none", rope="none")


class _IgnoringGate:
    """Ignores the receiver's notifications, because the data that a probe writes is never read."""

    def arrived(self, *args: object, **kwargs: object) -> None:
        pass

    vouched = quiet = peer_failed = arrived


class Scratch:
    """The buffer that probes read and write. It has its own endpoint and registrations, so a probe cannot address any pool.

    Peers address it as ``NODE.probe``, where NODE is the sidecar's name. Construction pins memory, so run it off the event loop.
    """

    def __init__(self, address: NodeAddress, endpoint: DataEndpoint, ports: Sequence[Port], refusals: Refusals) -> None:
        address = replace(address, node=NodeId(f"{address.node}.probe"))
        unix = FilePath(endpoint.unix).with_name("probe.sock")
        self.identity = Identity(address, _LAYOUT, _FINGERPRINT)
        self.endpoint = replace(endpoint, unix=str(unix))
        with contextlib.ExitStack() as stack:
            # The probe buffer uses normal pages. The host's huge pages are sized for the pools, which may still have to grow.
            arena = stack.enter_context(contextlib.closing(create_arena(SCRATCH_BYTES, None, huge_pages=False)))
            self.regions = stack.enter_context(contextlib.closing(Regions(ports=ports)))
            self._region = self.regions.register(arena.array, arena.fd)
            self.receiver = Receiver(address, _FINGERPRINT, _LAYOUT, self.regions, _IgnoringGate(), unix, None, refusals)
            stack.callback(self.receiver.close)
            self.close = stack.pop_all().close

    def open_window(self) -> int:
        """Let peers write to the whole buffer for a link probe, and return the ID of that permission (window).

        To revoke the permission, pass the ID to ``regions.endpoint.close_window``.
        """
        window = secrets.randbits(62) + 1
        self.regions.endpoint.open_window(
            window, EPOCH, self._region, np.array([0], np.uint64), np.array([SCRATCH_BYTES], np.uint64)
        )
        return window


@dataclass(slots=True)
class Measurement:
    """The latency and bandwidth that one link probe measured, or its error.

    ``bytes`` counts the bytes of acknowledged writes, and ``counters`` come from TCP_INFO. ``port_rates`` is the other
    traffic that the local RDMA port sent and received during the timed write, in bytes per second.
    """

    peer_rail: str = ""
    local_address: str = ""
    latency_seconds: float = 0.0
    bytes_per_second: float = 0.0
    bytes: int = 0
    cpu_wait_fraction: float = 0.0
    counters: Counter[Signal] = field(default_factory=Counter)
    error: KvferryError | None = None
    port_rates: tuple[float, float] | None = None


def measure(
    scratch: Scratch, grant: ProbeGrant, path: Path, rail: str, meter: StarvationMeter | None = None, usual_rate: float = math.inf
) -> Measurement:
    """Connect one stream or queue pair, measure it and disconnect, so that probes hold no resources in between."""
    result = Measurement()
    connections = TcpConnections()

    def watch(peer: str, sock: socket.socket) -> None:
        result.local_address = sock.getsockname()[0]
        connections.add(peer, sock)

    local = (scratch.identity, scratch.regions)
    remote = (grant.endpoint, grant.target, _CONNECT_SECONDS)
    read_starvation = _start_interval(meter)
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
            _time_writes(link, grant.window, result, meter, usual_rate, WriteMeter(rail) if path is Path.RDMA else None)
        finally:
            try:
                result.counters = sum((each.deltas for each in connections.sample()), Counter())
            finally:
                link.end()
    except KvferryError as error:
        result.error = error
        # If the handshake works but a single packet then gets no response, the link is at fault and not a lack of CPU.
        is_silent = "RDMA device is unreachable" in error.what
        starvation = read_starvation()
        result.cpu_wait_fraction = starvation.stalled if is_silent else starvation.total
    return result


def _start_interval(meter: StarvationMeter | None) -> Callable[[], Starvation]:
    """Return a function that reports how much this thread or its host has waited for a CPU since this call."""
    read_host = meter.start_interval() if meter else Starvation
    waited = read_cpu_wait()
    started = time.monotonic()

    def read() -> Starvation:
        elapsed = time.monotonic() - started
        own_fraction = min(1.0, (read_cpu_wait() - waited) / elapsed)
        host = read_host()
        return Starvation(max(own_fraction, host.stalled), max(own_fraction, host.total))

    return read


def _time_writes(
    link: TransportLink,
    window: int,
    result: Measurement,
    meter: StarvationMeter | None,
    usual_rate: float,
    port: WriteMeter | None,
) -> None:
    ids = itertools.count(1)
    origin = np.zeros(1, np.uint64)

    def write(nbytes: int) -> float:
        # Enforce the write's timeout here. If the transport enforced it, it would close the connection before the probe has read
        # its TCP counters.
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
    timed = _time_rounds(write, fmean(pings), meter, usual_rate, port)
    result.bytes_per_second = timed.bytes_per_second
    result.cpu_wait_fraction = timed.cpu_wait_fraction
    result.port_rates = timed.port_rates


def _time_rounds(
    write: Callable[[int], float],
    latency: float,
    meter: StarvationMeter | None,
    usual_rate: float,
    port: WriteMeter | None = None,
) -> TimedWrite:
    """Time writes of growing size, and return the one that best represents the link's bandwidth.

    ``write`` sends a number of bytes, and returns the seconds that they took. ``port`` is given only for RDMA.
    """
    nbytes = _MIN_ROUND_BYTES
    rounds: list[TimedWrite] = []
    end = time.monotonic() + _BUDGET_SECONDS

    def time_write() -> TimedWrite:
        read_port_rates = port.start(nbytes) if port else lambda: None
        read_starvation = _start_interval(meter)
        rate = nbytes / write(nbytes)
        return TimedWrite(rate, read_starvation().total, read_port_rates())

    while True:
        latest = time_write()
        seconds = nbytes / latest.bytes_per_second
        is_full = nbytes == SCRATCH_BYTES
        if (is_full or seconds >= _ROUND_SECONDS / 2) and latest.bytes_per_second >= CONFIRMING_RATIO * usual_rate:
            return latest
        if port and is_full and seconds < _ROUND_SECONDS / 2:
            return repeat_between_bursts(latest, time_write, time.sleep, usual_rate)
        # A timed write must last long compared with the latency and the scheduling delays that it includes.
        delay = max(latest.cpu_wait_fraction * seconds, latency)
        min_seconds = min(max(_ROUND_SECONDS / 2, _DELAY_MULTIPLE * delay), _BUDGET_SECONDS / _NUM_ROUNDS)
        if seconds < min_seconds and not is_full:
            # This write finished too quickly to measure bandwidth, so treat it as a warm-up and retry with more bytes. Also
            # discard the earlier samples of this size, which lasted long enough only because something delayed them.
            nbytes = min(int(nbytes * min(2 * min_seconds / seconds, _MAX_GROWTH)), SCRATCH_BYTES)
            rounds = []
            continue
        rounds = sorted([*rounds, latest], key=lambda each: each.bytes_per_second)
        typical = rounds[len(rounds) // 2]
        # A lack of CPU can only slow a write down. On a starved host, use the fastest of at least two writes, not the median.
        is_starved = typical.cpu_wait_fraction > _STARVED_FRACTION
        min_rounds = 2 if is_starved else 1
        if len(rounds) == _NUM_ROUNDS or (len(rounds) >= min_rounds and time.monotonic() >= end):
            return rounds[-1] if is_starved else typical
