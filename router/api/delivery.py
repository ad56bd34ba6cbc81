"""Disconnects a client that has stopped reading its stream, but not one that only reads slowly.

The socket's buffers hold megabytes, so a write to a slow client can block for longer than any timeout. The number of bytes that
the client has acknowledged shows its progress sooner.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import struct
from collections.abc import Callable

_POLLS_PER_TIMEOUT = 8
# After the idle timeout has ended its request, a client has this long to read the rest of the stream and the error event.
_GRACE_SECONDS = 60.0
_FLUSH_POLL_SECONDS = 0.02
_BYTES_ACKED = slice(120, 128)  # In Linux's struct tcp_info.


class Delivery:
    """The progress of one response toward its client. ``transport`` is None if the client has already left."""

    def __init__(self, transport: asyncio.Transport | None, now: Callable[[], float], idle_seconds: float) -> None:
        self._transport = transport
        self._now = now
        self._idle_seconds = idle_seconds
        self._read_at = -math.inf
        self._acked = b""
        self._timer: asyncio.TimerHandle | None = None
        self._is_finished = False

    def get_read_at(self) -> float:
        """Return when the client was last seen to receive output, or to have none waiting."""
        return self._read_at

    def start(self) -> None:
        self._read_at = self._now()
        self._start_timer()

    def finish(self) -> None:
        """Stop watching as soon as no output is waiting."""
        self._is_finished = True
        if self._timer and not self._is_behind():
            self._timer.cancel()

    async def flush(self, seconds: float) -> None:
        """Wait until no output is waiting, and disconnect the client if that takes more than ``seconds``."""
        deadline = self._now() + seconds
        while self._is_behind() and self._now() < deadline:  # noqa: ASYNC110 - a transport has no event for this
            await asyncio.sleep(_FLUSH_POLL_SECONDS)
        if self._is_behind():
            self._reset()

    def _is_behind(self) -> bool:
        return self._transport is not None and not self._transport.is_closing() and self._transport.get_write_buffer_size() > 0

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._idle_seconds / _POLLS_PER_TIMEOUT, self._poll)

    def _poll(self) -> None:
        before = self._acked
        is_behind = self._is_behind()
        if is_behind and self._transport:
            with contextlib.suppress(OSError):
                info = self._transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
                self._acked = info[_BYTES_ACKED]
        if not is_behind or self._acked != before:
            self._read_at = self._now()
        if self._now() - self._read_at >= self._idle_seconds + _GRACE_SECONDS:
            self._reset()
        elif is_behind or not self._is_finished:
            self._start_timer()

    def _reset(self) -> None:
        """Close the connection with a TCP reset. To an HTTP/1.0 client, an orderly close would end a whole response."""
        if self._transport:
            with contextlib.suppress(OSError):
                self._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self._transport.abort()
