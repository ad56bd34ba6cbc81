"""Runs handshakes that are written as generators, so that the same code can block a thread or wait without one.

Such code is a generator that uses a blocking socket. Before each read it yields a :class:`Wait`, which describes the message
that it will read. The read does not block if the caller resumes the generator only after that message has arrived.
"""

from __future__ import annotations

import fcntl
import socket
import struct
import termios
import time
from collections.abc import Callable, Generator
from typing import NamedTuple, TypeVar

from kvferry.errors import KvferryError
from kvferry.transfer.protocol.wire import HEAD_BYTES, decode_head

T = TypeVar("T")

_COUNT = struct.Struct("i")


class Wait(NamedTuple):
    """A message that has to arrive by ``deadline`` on the monotonic clock.

    ``measure_body`` returns how many bytes follow a header of ``header_bytes``, or raises KvferryError if it is invalid.
    """

    deadline: float
    header_bytes: int = 1
    measure_body: Callable[[bytes], int] = lambda header: 0

    def has_arrived(self, sock: socket.socket) -> bool:
        """Return whether a read of the awaited message would not block, because it is complete, invalid or the socket failed."""
        try:
            header = sock.recv(self.header_bytes, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            if len(header) < self.header_bytes:
                return not header
            (num_queued,) = _COUNT.unpack(fcntl.ioctl(sock, termios.FIONREAD, bytes(_COUNT.size)))
            return bool(num_queued >= self.header_bytes + self.measure_body(header))
        except BlockingIOError:
            return False
        except (OSError, KvferryError):
            return True


Steps = Generator[Wait, None, T]


def wait_for_frame(seconds: float) -> Wait:
    """Return a request to wait up to ``seconds`` for the peer's next frame.

    Handshakes are written as generators. They yield this before a read, so that their caller can decide how to wait.
    """
    return Wait(time.monotonic() + seconds, HEAD_BYTES, lambda header: decode_head(header)[1])


def run_blocking(steps: Steps[T]) -> T:
    """Run a handshake generator to its end and return its result. Its socket reads block the calling thread."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
