"""Measures what else a port carried during a probe, including the traffic of other processes such as NCCL."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kvferry.transfer.fabric import netlink
from kvferry.transfer.verbs.device import Port

__all__ = ["RECENT_SECONDS", "ByteCounts", "Carriers", "find_interface", "read_byte_counts", "read_cpu_wait"]

RECENT_SECONDS = 10.0
"""How long a flap or an error count is reported with a port's probes."""

# Files with sent and received data, and their unit in bytes. InfiniBand's counters count 32-bit words.
_RDMA_COUNTERS = (
    ("counters/port_xmit_data", "counters/port_rcv_data", 4),
    ("hw_counters/tx_bytes", "hw_counters/rx_bytes", 1),
    ("hw_counters/ip4OutOctets", "hw_counters/ip4InOctets", 1),
    ("hw_counters/hw_tx_bytes_cnt", "hw_counters/hw_rx_bytes_cnt", 1),
)
# Headers per payload byte at an MTU of 1,500.
_WIRE_OVERHEAD = 1.05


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


def read_byte_counts(rdma_ports: Iterable[Port], root: Path = Path("/")) -> ByteCounts:
    """Read the counters. An RDMA port's can block on a firmware command, and a port without any uses its interface's."""
    counts = {}
    with contextlib.suppress(OSError):
        for line in (root / "proc/net/dev").read_text(errors="replace").splitlines()[2:]:
            name, _, numbers = line.rpartition(":")
            counts[name.strip()] = int(numbers.split()[8]), int(numbers.split()[0])
    for port in rdma_ports:
        folder = root / f"sys/class/infiniband/{port.device}/ports/{port.number}"
        counts[str(port)] = next((counts[gid.netdev] for gid in port.gids if gid.netdev in counts), (0, 0))
        for sent, received, unit in _RDMA_COUNTERS:
            with contextlib.suppress(OSError, ValueError):
                counts[str(port)] = unit * int((folder / sent).read_bytes()), unit * int((folder / received).read_bytes())
                break
    return ByteCounts(time.monotonic(), counts)


def read_cpu_wait() -> float:
    """Return the seconds that the calling thread has spent on a run queue, or 0 if the kernel does not count them."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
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
