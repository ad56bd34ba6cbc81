"""Reads a stream of server-sent events, with a fast path that relays tokens directly from socket to socket.

Engines send each token as one HTTP chunk, which the client can receive unchanged. Relaying it in the socket's callback avoids
parsing it and waking two tasks, which is most of the cost of a token. Everything else goes through aiohttp's parser.
Between two chunks, the connection can also be lent to the native relay.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import cast

import aiohttp

from kvferry.router.api.bulk import offload
from kvferry.router.api.folds import Folds

__all__ = ["read_body", "read_events"]

Lend = Callable[[asyncio.Transport, Callable[[bytes], None]], bool]

_CHUNK_END = b"\n\n\r\n"


async def read_body(response: aiohttp.ClientResponse, folds: Folds | None = None) -> bytes:
    """Read a whole body and apply ``folds``. Unlike ``response.read()``, this fails at once on a malformed chunk."""
    if "transfer-encoding" in response.headers:
        _Tap(response, lambda _: False)
    parts = [part async for part in response.content.iter_any()]
    body = await offload(sum(map(len, parts)), b"".join, parts)  # A large join releases the GIL.
    parts.clear()
    return await folds.fold(body) if folds else body


async def read_events(
    response: aiohttp.ClientResponse, forward: Callable[[bytes], bool], lend: Lend | None = None
) -> AsyncGenerator[tuple[bytes, bool], None]:
    """Yield (batch of whole events, False), so that an error event can follow any batch, and finally (remainder, True).

    While the caller waits for a batch, ``forward`` may be offered an HTTP chunk of whole events, including its framing. If it
    returns True, those events are not yielded. ``lend`` may be offered the connection and a function that takes the input
    that it leaves over, until it returns False.
    """
    tap = _Tap(response, forward, lend)
    rest: list[bytes] = []  # An event can be megabytes, so its parts are joined only once.
    try:
        while part := await response.content.readany():
            # If the parser turned exactly one chunk into exactly its payload, it now expects the start of a chunk.
            is_aligned = tap.last_parsed == b"%x\r\n%b\r\n" % (len(part), part)
            tap.last_parsed = None
            head, end, tail = part.rpartition(b"\n\n")
            if not end and rest and rest[-1].endswith(b"\n") and part.startswith(b"\n"):
                end, tail = b"\n", part[1:]
            if end:
                batch, rest = [b"".join([*rest, head, end])], [tail] if tail else []
                yield batch.pop(), False  # A variable would keep the prompt's IDs for as long as tokens bypass this loop.
            else:
                rest.append(part)
            tap.may_forward = is_aligned and not rest and tap.last_parsed is None
            tap.offer_soon()
    finally:
        tap.may_forward = False
    yield b"".join(rest), True


class _Tap(asyncio.Protocol):
    """Sits between a response's socket and aiohttp's protocol until the body ends.

    Attributes:
        last_parsed: The bytes that were most recently passed to aiohttp.
        may_forward: The parser is between two chunks, and all its output has been consumed.
    """

    def __init__(self, response: aiohttp.ClientResponse, forward: Callable[[bytes], bool], lend: Lend | None = None) -> None:
        self.last_parsed: bytes | None = None
        self.may_forward = False
        self._forward, self._lend, self._content = forward, lend, response.content
        self._handler = response.connection.protocol if response.connection else None
        if response.connection and (transport := response.connection.transport) and not transport.is_closing():
            self._transport, self._inner = transport, cast("asyncio.Protocol", transport.get_protocol())
            transport.set_protocol(self)
            response.content.on_eof(self._detach)  # Only a connection whose body has ended is reused.
        self._check_parser()

    def offer_soon(self) -> None:
        """Offer the connection once the socket's callback has returned and the latest batch has been written."""
        if self.may_forward and self._lend:
            asyncio.get_running_loop().call_soon(self._offer)

    def data_received(self, data: bytes) -> None:
        if self.may_forward and data.endswith(_CHUNK_END):
            size, _, payload = data.partition(b"\r\n")
            if size == b"%x" % (len(payload) - 2) and self._forward(data):
                self.offer_soon()
                return
        self._parse(data)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def _offer(self) -> None:
        if self.may_forward and self._lend and not self._lend(self._transport, self._parse):
            self._lend = None

    def _parse(self, data: bytes) -> None:
        self.may_forward, self.last_parsed = False, data
        self._inner.data_received(data)
        self._check_parser()

    def _check_parser(self) -> None:
        """Wake the reader. After a malformed chunk, aiohttp closes the connection but leaves the body open."""
        if self._handler is not None and self._handler.exception() and not (self._content.is_eof() or self._content.exception()):
            self._content.set_exception(aiohttp.ClientPayloadError("the response is not valid HTTP"))

    def _detach(self) -> None:
        if not self._transport.is_closing():
            self._transport.set_protocol(self._inner)
