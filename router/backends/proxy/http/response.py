"""An engine's response, as it arrives."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple, Protocol, Self

from multidict import CIMultiDict

from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.api.bulk import MAX_INLINE_BYTES, offload

Lend = Callable[["Source"], bool]

# With this much of a stream unread, the router stops reading from the engine.
_MAX_BUFFERED_BYTES = 128 << 10


class Shortcut(NamedTuple):
    """Lets a stream's HTTP chunks bypass the parser and the reading task, while that task waits between two chunks.

    Attributes:
        forward: Is offered each chunk that arrives alone and ends an event, with its framing. Returns whether it took the chunk.
        lend: Is offered the connection until it returns False.
    """

    forward: Callable[[bytes], bool]
    lend: Lend | None = None


class Source(Protocol):
    """The connection that delivers a response.

    Attributes:
        recall: Stops a native relay thread that reads the socket. It is called before the socket closes.
    """

    transport: asyncio.Transport
    recall: Callable[[], None] | None

    def parse(self, data: bytes) -> None:
        """Continue the response with input from the socket."""

    def set_reading(self, *, is_reading: bool) -> None: ...

    def offer_soon(self) -> None:
        """Offer the connection to the response's shortcut, once the reader's latest output has been written."""

    def abort(self) -> None: ...


class Response:
    """Use it as a context manager. Leaving before the end of the body closes the connection, which aborts the request.

    Every method that waits raises PeerUnavailableError if the connection fails.

    Attributes:
        status: 0 until the headers have arrived.
        headers: By lower-case name. Repeated headers are joined, except Set-Cookie.
    """

    __slots__ = (
        "_failure",
        "_num_buffered",
        "_parts",
        "_peer",
        "_shortcut",
        "_source",
        "_waiter",
        "_wants_all",
        "headers",
        "status",
    )

    def __init__(self, peer: str, source: Source) -> None:
        self.status = 0
        self.headers: CIMultiDict[str] = CIMultiDict()
        self._peer = peer
        self._failure = ""
        self._source: Source | None = source  # None once the response has ended.
        self._parts: list[bytes] = []
        self._num_buffered = 0
        self._wants_all = False
        self._waiter: asyncio.Future[None] | None = None
        self._shortcut: Shortcut | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def has_ended(self) -> bool:
        return self._source is None

    @property
    def shortcut(self) -> Shortcut | None:
        """The reader's shortcut, if the reader has dealt with all of the body so far."""
        return self._shortcut if self._waiter and not self._waiter.done() else None

    def close(self) -> None:
        if self._source:
            self._source.abort()
        self._parts.clear()

    async def read_head(self) -> None:
        """Wait for the status and the headers."""
        while not self.status:
            self._check()
            await self.wait()

    async def read(self) -> bytes:
        """Return the whole body."""
        self._wants_all = True
        while self._source:
            self._source.set_reading(is_reading=True)
            await self.wait()
        self._check()
        parts = self._parts
        self._parts = []
        # A large join releases the GIL.
        return b"".join(parts) if self._num_buffered <= MAX_INLINE_BYTES else await offload(self._num_buffered, b"".join, parts)

    async def read_part(self, shortcut: Shortcut | None = None) -> bytes:
        """Return the part of the body that has arrived, or b"" at its end. What ``shortcut`` takes meanwhile is left out."""
        while self._source and not self._parts:
            self._source.set_reading(is_reading=True)
            self._shortcut = shortcut
            if shortcut and shortcut.lend:
                self._source.offer_soon()
            try:
                await self.wait()
            finally:
                self._shortcut = None
        if not self._parts:
            self._check()
        parts = self._parts
        self._parts = []
        self._num_buffered = 0
        return b"".join(parts)

    def wait(self) -> asyncio.Future[None]:
        """Return a future for the next :meth:`wake`."""
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    def wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    def add_part(self, part: bytes) -> None:
        self._parts.append(part)
        self._num_buffered += len(part)
        if not self._wants_all:
            self.wake()
            if self._num_buffered > _MAX_BUFFERED_BYTES and self._source:
                self._source.set_reading(is_reading=False)

    def end(self, failure: str = "") -> None:
        """Report that nothing more will arrive. ``failure`` says why if the response is incomplete."""
        self._source = None
        self._failure = failure
        self.wake()

    def create_error(self, why: str) -> PeerUnavailableError:
        return PeerUnavailableError("the instance failed", where=Where(peer=self._peer), why=why)

    def _check(self) -> None:
        if self._failure:
            raise self.create_error(self._failure)
