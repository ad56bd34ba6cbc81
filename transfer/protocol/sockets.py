"""Send and receive complete messages on stream sockets, with timeouts and without intermediate copies.

Sockets stay in blocking mode and use kernel timeouts (SO_RCVTIMEO), so a payload needs only one system call. I/O functions raise
OSError: TimeoutError on a timeout, and ConnectionError if the peer closed the connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import time
from collections.abc import Iterable, Sequence

from kvferry.errors import ProtocolError
from kvferry.transfer.protocol.wire import HEAD_BYTES, Frame, decode, decode_head

FRAME_SECONDS = 10.0
"""Time allowed for the rest of a frame to arrive after its first byte. The connection is dropped on a timeout."""

_IOV_MAX = os.sysconf("SC_IOV_MAX")
_SCRATCH_BYTES = 256 << 10
_TIMEVAL = struct.Struct("@ll")

# These settings detect a dead host in about 10 seconds, on both idle and sending connections.
_KEEPALIVE_IDLE_SECONDS = 4
_KEEPALIVE_INTERVAL_SECONDS = 2
_KEEPALIVE_PROBES = 3
_UNACKED_MILLISECONDS = 10_000

# The send buffer of a TCP connection within one host holds one slice, the unit in which the core writes. With less, a thread
# sleeps in the middle of each slice. With more, the data leaves the CPU cache before it is read. Remote connections keep the
# kernel's autotuning, because they need a buffer that grows with the round-trip time.
_LOCAL_SEND_BYTES = 1 << 20
# No network is shared within a host, so BBR's pacing would only add timers and pauses. Every Linux kernel has Reno.
_LOCAL_CONGESTION_CONTROL = b"reno"


def set_options(sock: socket.socket) -> None:
    """Set the send timeout. For TCP, also disable Nagle's algorithm and enable dead-peer detection."""
    limit_sends(sock, FRAME_SECONDS)
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if is_same_host(sock):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _LOCAL_SEND_BYTES)
        with contextlib.suppress(OSError):  # A sandbox may not offer the choice.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _LOCAL_CONGESTION_CONTROL)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE_SECONDS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEPALIVE_INTERVAL_SECONDS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVE_PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKED_MILLISECONDS)


def is_same_host(sock: socket.socket) -> bool:
    try:
        return bool(sock.getpeername()[0] == sock.getsockname()[0])
    except OSError:  # The socket is already disconnected, which the first I/O call will report.
        return False


def limit_sends(sock: socket.socket, seconds: float) -> None:
    """Set the timeout for send and connect calls on ``sock``."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _pack_timeval(seconds))


def parse_host_port(address: str) -> tuple[str, int]:
    """Parse HOST:PORT, for example "[::1]:80" into ("::1", 80). Raises ValueError if the address is malformed."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"expected HOST:PORT, got {address!r}")
    return host.removeprefix("[").removesuffix("]"), int(port)


def send_all(sock: socket.socket, views: list[memoryview]) -> None:
    """Send all buffers in ``views``. The list is modified in place and must not be reused."""
    first = 0
    while first < len(views):
        try:
            sent = sock.sendmsg(views[first : first + _IOV_MAX])
        except BlockingIOError:
            raise TimeoutError(f"send timed out: the peer accepted no data for {FRAME_SECONDS:g} s") from None
        first = _advance(views, first, sent)


def receive_into(sock: socket.socket, views: list[memoryview], seconds: float) -> None:
    """Fill all buffers in ``views`` within ``seconds``. The list is modified in place and must not be reused."""
    deadline = time.monotonic() + seconds
    first = 0
    while first < len(views):
        _set_receive_timeout(sock, deadline - time.monotonic())
        try:
            received = sock.recvmsg_into(views[first : first + _IOV_MAX], 0, socket.MSG_WAITALL)[0]
        except BlockingIOError:
            raise TimeoutError("timed out waiting for the rest of a frame") from None
        if received == 0:
            raise ConnectionResetError("the connection was closed in the middle of a frame")
        first = _advance(views, first, received)


def discard(sock: socket.socket, nbytes: int, seconds: float) -> None:
    """Read and discard ``nbytes`` bytes within ``seconds``."""
    scratch = memoryview(bytearray(min(nbytes, _SCRATCH_BYTES)))
    deadline = time.monotonic() + seconds
    while nbytes:
        part = scratch[: min(nbytes, len(scratch))]
        receive_into(sock, [part], deadline - time.monotonic())
        nbytes -= len(part)


def discard_some(sock: socket.socket, seconds: float) -> int:
    """Discard the next bytes to arrive within ``seconds``, and return their number. Raises OSError if there are none."""
    _set_receive_timeout(sock, seconds)
    if not (data := sock.recv(_SCRATCH_BYTES)):
        raise ConnectionResetError("the connection was closed")
    return len(data)


def read_frame(sock: socket.socket, first_bytes: bytes = b"", first_seconds: float | None = None) -> Frame | None:
    """Read the next frame, or return None if the peer closed the connection between frames.

    Args:
        sock: Blocking stream socket.
        first_bytes: Leading bytes of the frame that the caller has already read.
        first_seconds: Timeout for the first byte, or None to wait indefinitely. The rest must arrive within FRAME_SECONDS.

    Raises:
        ProtocolError: The frame is malformed.
    """
    header = bytearray(HEAD_BYTES)
    num_read = len(first_bytes)
    header[:num_read] = first_bytes
    if not num_read:
        _set_receive_timeout(sock, first_seconds)
        try:
            num_read = sock.recv_into(header)
        except BlockingIOError:
            raise TimeoutError(f"no frame received within {round(first_seconds or 0.0, 2):g} s") from None
        if not num_read:
            return None
    deadline = time.monotonic() + FRAME_SECONDS
    receive_into(sock, [memoryview(header)[num_read:]] if num_read < HEAD_BYTES else [], FRAME_SECONDS)
    frame_type, length = decode_head(header)
    body = bytearray(length)
    receive_into(sock, [memoryview(body)] if length else [], deadline - time.monotonic())
    return decode(frame_type, body)


def read_frame_with_descriptors(sock: socket.socket, seconds: float, most: int) -> tuple[Frame | None, list[int]]:
    """Read a frame like :func:`read_frame`, and also return its attached file descriptors, which the caller must close.

    Raises:
        ProtocolError: More than ``most`` descriptors were attached. All of them are closed on any error.
    """
    _set_receive_timeout(sock, seconds)
    try:
        header, fds, flags, _ = socket.recv_fds(sock, HEAD_BYTES, most, socket.MSG_CMSG_CLOEXEC)
    except BlockingIOError:
        raise TimeoutError(f"no frame received within {round(seconds, 2):g} s") from None
    try:
        # Count the descriptors too, because the ancillary buffer's size is rounded up, so an extra one can arrive without
        # MSG_CTRUNC.
        if flags & socket.MSG_CTRUNC or len(fds) > most:
            raise ProtocolError(f"received more than {most} descriptors with a frame")
        return (read_frame(sock, header) if header else None), fds
    except BaseException:
        close_all(fds)
        raise


def send_with_descriptors(sock: socket.socket, data: bytes, fds: Sequence[int]) -> None:
    """Send all of ``data``, attaching ``fds`` to its first byte."""
    rest = memoryview(data)
    if fds:
        try:
            rest = rest[socket.send_fds(sock, [rest], fds) :]
        except BlockingIOError:
            raise TimeoutError(f"send timed out: the peer accepted no data for {FRAME_SECONDS:g} s") from None
    # Skip the call if nothing is left, because even an empty send fails once the peer has read everything and disconnected.
    if rest:
        send_all(sock, [rest])


def close_all(fds: Iterable[int]) -> None:
    """Close file descriptors."""
    for fd in fds:
        os.close(fd)


def hang_up(sock: socket.socket) -> None:
    """Shut down both directions of ``sock`` to unblock pending calls. The descriptor stays open."""
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:  # The socket is already disconnected.
        return


def _advance(views: list[memoryview], first: int, nbytes: int) -> int:
    """Consume ``nbytes`` starting at ``views[first]``. Trim the first unfinished view and return its index."""
    while first < len(views) and nbytes >= len(views[first]):
        nbytes -= len(views[first])
        first += 1
    if nbytes:
        views[first] = views[first][nbytes:]
    return first


def _set_receive_timeout(sock: socket.socket, seconds: float | None) -> None:
    """Set the receive timeout, or disable it for None. Raises TimeoutError if no time remains."""
    if seconds is not None and seconds <= 0:
        raise TimeoutError("timed out waiting for the rest of a frame")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _pack_timeval(seconds or 0.0))


def _pack_timeval(seconds: float) -> bytes:
    """Pack a struct timeval. Positive values never round to zero, which the kernel treats as no timeout."""
    microseconds = max(1, round(seconds * 1e6)) if seconds else 0
    return _TIMEVAL.pack(*divmod(microseconds, 1_000_000))
