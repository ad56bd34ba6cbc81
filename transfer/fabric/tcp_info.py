"""Reads the kernel's TCP_INFO statistics for the connections that kvferry's C++ data plane (the native core) owns.

This module keeps no descriptor of its own for them, because that would keep a connection open after the core has closed it. It
remembers each socket's inode instead, and looks up the core's descriptor in /proc/self/fd when it takes a sample.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.transfer.fabric.diagnosis import Signal

_LIBC = ctypes.CDLL(None)
# A connection counts as queueing only if its round-trip time exceeds twice its minimum by this margin. Delayed ACKs and
# scheduling add about this much even on an idle network.
_MIN_QUEUEING_MICROSECONDS = 2000
_TCP_INFO = struct.Struct("=2xBB64xI28xI16xQ20xI4xI8xQQ12xI16xI")


class _Info(NamedTuple):
    """The fields that _TCP_INFO selects from struct tcp_info. Times are microseconds. Old kernels leave the last ones at 0."""

    retransmits: int = 0  # The kernel counts consecutive retransmission timeouts here.
    probes: int = 0  # Likewise for unanswered window and keepalive probes.
    rtt: int = 0
    total_retrans: int = 0
    bytes_acked: int = 0
    min_rtt: int = 0
    data_segs_out: int = 0
    busy_time: int = 0
    rwnd_limited: int = 0
    delivered_ce: int = 0
    dsack_dups: int = 0


@dataclass(frozen=True, slots=True)
class TcpSample:
    """One connection's counter increases since the previous sample, and its smoothed round-trip time.

    ``num_timeouts`` counts the retransmissions or probes in a row that the peer has not acknowledged.
    """

    peer: str
    local_address: str
    deltas: Counter[Signal]
    rtt_seconds: float
    acked_bytes: int = 0
    num_timeouts: int = 0


@dataclass(slots=True)
class _Connection:
    peer: str
    local_address: str
    name: str  # The socket appears under this name in /proc/self/fd.
    fd: int = -1
    last: _Info = field(default_factory=_Info)


class TcpConnections:
    """Tracks connections until they close. :meth:`add` is thread-safe, and one thread at a time may call :meth:`sample`."""

    def __init__(self) -> None:
        self._connections: deque[_Connection] = deque()

    def add(self, peer: str, sock: socket.socket) -> None:
        """Track a connected socket. Tracking continues if the caller duplicates its descriptor and closes the original."""
        if name := _read_link(sock.fileno()):
            self._connections.append(_Connection(peer, sock.getsockname()[0], name))

    def sample(self) -> list[TcpSample]:
        """Sample all open connections, and forget those that have closed."""
        samples = []
        descriptors: dict[str, int] = {}
        for _ in range(len(self._connections)):
            connection = self._connections[0]
            if (info := _read_info(connection)) is None:
                descriptors = descriptors or _list_descriptors()
                connection.fd = descriptors.get(connection.name, -1)
                info = _read_info(connection)
            self._connections.popleft()
            if connection.fd >= 0:
                self._connections.append(connection)
            if info is not None:
                deltas = _subtract(info, connection.last)
                acked = info.bytes_acked - connection.last.bytes_acked
                num_timeouts = max(info.retransmits, info.probes)
                samples.append(TcpSample(connection.peer, connection.local_address, deltas, info.rtt / 1e6, acked, num_timeouts))
                connection.last = info
        return samples


def _subtract(info: _Info, last: _Info) -> Counter[Signal]:
    delta = _Info(*((new - old) % 2**32 for new, old in zip(info, last, strict=True)))
    is_queueing = info.rtt > 2 * info.min_rtt + _MIN_QUEUEING_MICROSECONDS
    return Counter(
        {
            Signal.SENT_PACKETS: delta.data_segs_out,
            Signal.QUEUED_PACKETS: delta.data_segs_out if is_queueing else 0,
            # Retransmissions that the peer reported as duplicates (D-SACK) were not losses, so they are subtracted.
            Signal.RETRANSMITS: max(0, delta.total_retrans - delta.dsack_dups),
            Signal.ACK_TIMEOUTS: max(0, info.retransmits - last.retransmits),
            Signal.ECN_MARKED: delta.delivered_ce,
            Signal.BUSY_MICROSECONDS: max(0, info.busy_time - last.busy_time),
            Signal.RECEIVER_LIMITED_MICROSECONDS: max(0, info.rwnd_limited - last.rwnd_limited),
        }
    )


def _read_info(connection: _Connection) -> _Info | None:
    buffer = ctypes.create_string_buffer(_TCP_INFO.size)
    length = ctypes.c_uint32(_TCP_INFO.size)
    failed = _LIBC.getsockopt(connection.fd, socket.IPPROTO_TCP, socket.TCP_INFO, buffer, ctypes.byref(length))
    # Check that the descriptor still refers to this socket, because its owner may have closed it and its number been reused.
    if failed or _read_link(connection.fd) != connection.name:
        return None
    return _Info(*_TCP_INFO.unpack(buffer.raw))


def _list_descriptors() -> dict[str, int]:
    with os.scandir("/proc/self/fd") as entries:
        return {_read_link(int(entry.name)): int(entry.name) for entry in entries}


def _read_link(fd: int) -> str:
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115 - pathlib triples the cost per connection
    return ""
