"""Non-blocking scatter/gather I/O on a TCP connection."""

from __future__ import annotations

import socket
from collections.abc import Callable, Generator

__all__ = ["Fill", "Outgoing", "Parser", "StreamReader", "StreamWriter", "take_over"]

_MAX_IOVECS = 1024
_SCRATCH = memoryview(bytearray(256 << 10))


class Fill:
    """A pending socket read into a list of buffers.

    Attributes:
        wanted: Called before each system call. Once it returns False, the remaining bytes are discarded.
        diverted: Whether the remaining bytes are being discarded.
        owner: The batch of transfers or the registered memory region that the buffers belong to. Pass it to
            :meth:`StreamReader.divert` to stop further writes to them.
    """

    __slots__ = ("diverted", "first", "left", "owner", "views", "wanted")

    def __init__(self, views: list[memoryview], wanted: Callable[[], bool] | None = None, owner: object = None) -> None:
        self.views = views
        self.owner = owner
        self.first = 0
        self.left = sum(map(len, views))
        self.wanted = wanted
        self.diverted = False

    @classmethod
    def nowhere(cls, nbytes: int) -> Fill:
        """Return a pending socket read that consumes the next ``nbytes`` bytes and discards them."""
        fill = cls([])
        fill.left = nbytes
        fill.divert()
        return fill

    def target(self) -> list[memoryview]:
        if not self.diverted and self.wanted is not None and not self.wanted():
            self.divert()
        if self.diverted:
            return [_SCRATCH[: self.left]]
        return self.views[self.first : self.first + _MAX_IOVECS]

    def divert(self) -> None:
        """Stop writing to the destination buffers, and discard the bytes that have yet to arrive."""
        self.diverted = True
        self.views = []
        self.owner = None

    def advance(self, nbytes: int) -> None:
        self.left -= nbytes
        if not self.diverted:
            self.first = _advance(self.views, self.first, nbytes)


Parser = Generator[Fill, None, None]
"""A generator that yields the next buffers to fill and is resumed once they are full."""


class StreamReader:
    """Fills the buffers that ``parser`` yields with bytes from ``sock``."""

    def __init__(self, sock: socket.socket, parser: Parser) -> None:
        self._sock = sock
        self._parser = parser
        self._fill = next(parser)

    def step(self) -> bool:
        """Receive once and return whether data was available. Raises OSError if the stream failed, or the parser's error."""
        while not self._fill.left:
            self._fill = next(self._parser)
        try:
            received = self._sock.recvmsg_into(self._fill.target(), 0, socket.MSG_DONTWAIT)[0]
        except BlockingIOError:
            return False
        if not received:
            raise ConnectionResetError("the peer closed the connection")
        self._fill.advance(received)
        while not self._fill.left:
            self._fill = next(self._parser)
        return True

    def divert(self, owner: object) -> None:
        """Stop receiving into the memory of ``owner``, a memory region that is being released or a batch that has ended.

        If the current message's payload goes to that memory, the rest of it is read and discarded.
        """
        if self._fill.left and self._fill.owner is owner:
            self._fill.divert()


class Outgoing:
    """A frame that is being sent on a TCP connection, directly from the buffers ``views``.

    ``owner`` is the transfer batch or registered memory region to which the buffers belong. It identifies the frame whose unsent
    bytes must be copied before that memory is reused.
    """

    __slots__ = ("first", "owner", "views")

    def __init__(self, views: list[memoryview], owner: object = None) -> None:
        self.views = views
        self.first = 0
        self.owner = owner

    def detach(self) -> None:
        """Copy the unsent bytes, so that the frame can finish intact after its source memory is reused."""
        self.views = [memoryview(b"".join(self.views[self.first :]))]
        self.first = 0
        self.owner = None


class StreamWriter:
    """Sends the frames that ``pull`` returns, pausing when it returns None."""

    def __init__(self, sock: socket.socket, pull: Callable[[], Outgoing | None]) -> None:
        self._sock = sock
        self._pull = pull
        self._frame: Outgoing | None = None

    @property
    def within_frame(self) -> bool:
        return self._frame is not None

    def pump(self) -> bool:
        """Send queued frames and return True if the socket is full. Raises OSError if the stream failed."""
        while True:
            if self._frame is None:
                self._frame = self._pull()
                if self._frame is None:
                    return False
            frame = self._frame
            try:
                flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
                sent = self._sock.sendmsg(frame.views[frame.first : frame.first + _MAX_IOVECS], (), flags)
            except BlockingIOError:
                return True
            frame.first = _advance(frame.views, frame.first, sent)
            if frame.first == len(frame.views):
                self._frame = None

    def detach(self, owner: object) -> None:
        """If the frame being sent uses the buffers of ``owner``, copy its unsent bytes so that those buffers can be reused."""
        if self._frame is not None and self._frame.owner is owner:
            self._frame.detach()


def take_over(sock_fd: int) -> socket.socket:
    """Return a socket that owns a duplicate of ``sock_fd``. Raises OSError if the descriptor is not a socket."""
    with socket.socket(fileno=sock_fd) as borrowed:
        try:
            return borrowed.dup()
        finally:
            borrowed.detach()


def _advance(views: list[memoryview], first: int, nbytes: int) -> int:
    """Consume ``nbytes`` starting at ``views[first]``. Trim the first unfinished view and return its index."""
    while first < len(views) and nbytes >= len(views[first]):
        nbytes -= len(views[first])
        first += 1
    if nbytes:
        views[first] = views[first][nbytes:]
    return first
