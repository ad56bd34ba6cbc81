"""Reads what else a port did during a probe, which includes the traffic of other processes such as NCCL."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path as FilePath

from kvferry.common.protocol.links import PortActivity, PortLoad
from kvferry.transfer.fabric import netlink
from kvferry.transfer.fabric.diagnosis import Signal
from kvferry.transfer.fabric.port_counters import PortCounters, open_counters, shows_counters
from kvferry.transfer.verbs.device import Port

RECENT_SECONDS = 10.0
"""For this long after a port has flapped or counted errors, its probe results mention that."""

# The sysfs counters in which drivers report sent and received data, and their unit in bytes. InfiniBand's counters count 32-bit
# words.
_RDMA_COUNTERS = (
    ("counters/port_xmit_data", "counters/port_rcv_data", 4),
    ("hw_counters/rdma_tx_bytes", "hw_counters/rdma_rx_bytes", 1),
    ("hw_counters/tx_bytes", "hw_counters/rx_bytes", 1),
    ("hw_counters/ip4OutOctets", "hw_counters/ip4InOctets", 1),
    ("hw_counters/hw_tx_bytes_cnt", "hw_counters/hw_rx_bytes_cnt", 1),
)
# The bytes on the wire per payload byte, including headers, at an MTU of 1,500.
_WIRE_OVERHEAD = 1.05
_MIN_LOSSES = 2


@dataclass(frozen=True, slots=True)
class ByteCounts:
    """The (sent, received) bytes of each interface and RDMA port at the monotonic time ``at``."""

    at: float
    ports: Mapping[str, tuple[int, int]]


def _compute_rates(before: ByteCounts, after: ByteCounts, port: str, sent: int, received: int) -> tuple[float, float]:
    """Return the bytes per second that a port has sent and received, excluding the link probe's own bytes."""
    if port not in before.ports or port not in after.ports:
        return 0.0, 0.0

    def compute_rate(direction: int, own_bytes: int) -> float:
        nbytes = after.ports[port][direction] - before.ports[port][direction]
        return max(0.0, nbytes - own_bytes * _WIRE_OVERHEAD) / (after.at - before.at)

    return compute_rate(0, sent), compute_rate(1, received)


def read_byte_counts(rdma_ports: Iterable[Port], root: FilePath = FilePath("/")) -> ByteCounts:
    """Read the byte counters of all network interfaces and of ``rdma_ports``.

    Reading an RDMA port can block on a firmware command. A port without byte counters uses those of its network interface.
    """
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


class WriteMeter:
    """Measures the other traffic of an RDMA port, such as ``mlx5_0/1``, during single writes.

    It reads only the InfiniBand byte counters, for which mlx5 queries the firmware each time. Linux caches ``hw_counters``, so
    those could attribute an earlier write's bytes to this one.
    """

    def __init__(self, port: str, root: FilePath = FilePath("/")) -> None:
        device, _, number = port.rpartition("/")
        self._port = port
        self._folder = root / f"sys/class/infiniband/{device}/ports/{number}"

    def start(self, nbytes: int) -> Callable[[], tuple[float, float] | None]:
        """Return a function to call after writing ``nbytes``. It gives the (sent, received) bytes per second, if known."""
        before = self._read()

        def finish() -> tuple[float, float] | None:
            if before is None or (after := self._read()) is None:
                return None
            return _compute_rates(before, after, self._port, sent=nbytes, received=0)

        return finish

    def _read(self) -> ByteCounts | None:
        if not shows_counters(self._folder):
            return None
        read = open_counters(self._folder)
        sent, received, unit = _RDMA_COUNTERS[0]
        if (num_sent := read(sent)) is None or (num_received := read(received)) is None:
            return None
        return ByteCounts(time.monotonic(), {self._port: (unit * num_sent, unit * num_received)})


class ActivityReader:
    """Measures a port's traffic and packet loss during one probe at a time. Its methods can block on a firmware command."""

    def __init__(self, root: FilePath = FilePath("/"), *, is_sender: bool) -> None:
        # Packet loss is measured by sequence errors. Unlike timeouts, those do not result from a long queue or a CPU-starved
        # peer.
        self._errors = Signal.SEQUENCE_ERRORS if is_sender else Signal.OUT_OF_SEQUENCE
        self._packets = Signal.SENT_PACKETS if is_sender else Signal.RECEIVED_PACKETS
        self._root = root
        self._ports: dict[str, Port] = {}
        self._counters: dict[str, PortCounters] = {}
        self._before = ByteCounts(0.0, {})

    def start(self, rdma_ports: Sequence[Port]) -> None:
        self._ports = {str(port): port for port in rdma_ports}
        for name, port in self._ports.items():
            folder = self._root / f"sys/class/infiniband/{port.device}/ports/{port.number}"
            self._counters.setdefault(name, PortCounters(folder, (self._errors, self._packets))).read_deltas()
        self._before = read_byte_counts(rdma_ports, self._root)

    def finish(
        self, name: str, *, sent: int = 0, received: int = 0, timed_rates: tuple[float, float] | None = None
    ) -> PortActivity:
        """Return the activity of an interface or RDMA port since :meth:`start`, without the probe's own bytes.

        ``timed_rates`` is the port's other traffic during the probe's timed write. If known, it replaces the average.
        """
        port = self._ports.get(name)
        after = read_byte_counts([port] if port else [], self._root)
        rates = timed_rates or _compute_rates(self._before, after, name, sent, received)
        if port is None:
            return PortActivity(max(rates))
        deltas = +self._counters[name].read_deltas()
        num_errors = deltas[self._errors]
        num_packets = deltas[self._packets]
        loss = num_errors / num_packets if num_packets >= num_errors >= _MIN_LOSSES else 0.0
        load = PortLoad(*rates, loss, port.gbps * 1e9)
        return PortActivity(max(rates), {signal.value: count for signal, count in deltas.items()}, load=load)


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
        """Return how often an interface's carrier has changed in the current series of flaps, or 0 if it has been stable."""
        total = (netlink.read_carrier_changes(interface) or 0) if interface else 0
        stable, last, changed_at = self._interfaces.get(interface, (total, total, -math.inf))
        if now - changed_at > RECENT_SECONDS:
            stable = last
        self._interfaces[interface] = stable, total, changed_at if total == last else now
        return max(0, total - stable)
