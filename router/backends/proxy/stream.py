"""Reads a stream of server-sent events, with a fast path that relays tokens directly from socket to socket.

Engines send each token as one HTTP chunk, which the client can receive unchanged. Relaying it in the socket's callback avoids
parsing it and waking two tasks, which is most of the cost of a token. Everything else goes through aiohttp's parser.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import cast

import aiohttp

__all__ = ["read_body", "read_events"]


async def read_body(response: aiohttp.ClientResponse) -> bytes:
    """Read a whole body. Unlike ``response.read()``, this fails at once on a malformed chunk."""
    if "transfer-encoding" in response.headers:
        _Tap(response, lambda _: False)
    return await response.read()


async def read_events(
    response: aiohttp.ClientResponse, forward: Callable[[bytes], bool]
) -> AsyncGenerator[tuple[bytes, bool], None]:
    """Yield (batch of whole events, False), so that an error event can follow any batch, and finally (remainder, True).

    While the caller waits for a batch, ``forward`` may be offered an HTTP chunk of whole events, including its framing. If it
    returns True, those events are not yielded.
    """
    tap, rest = _Tap(response, forward), b""
    try:
        while part := await response.content.readany():
            # If the parser turned exactly one chunk into exactly its payload, it now expects the start of a chunk.
            is_aligned = tap.last_parsed == b"%x\r\n%b\r\n" % (len(part), part)
            tap.last_parsed = None
            events, end, rest = (rest + part).rpartition(b"\n\n")
            if end:
                yield events + end, False
            tap.may_forward = is_aligned and not rest and tap.last_parsed is None
    finally:
        tap.may_forward = False
    yield rest, True


class _Tap(asyncio.Protocol):
    """Sits between a response's socket and aiohttp's protocol until the body ends.

    Attributes:
        last_parsed: The bytes that were most recently passed to aiohttp.
        may_forward: The parser is between two chunks, and all its output has been consumed.
    """

    def __init__(self, response: aiohttp.ClientResponse, forward: Callable[[bytes], bool]) -> None:
        self.last_parsed: bytes | None = None
        self.may_forward = False
        self._forward, self._content = forward, response.content
        self._handler = response.connection.protocol if response.connection else None
        if response.connection and (transport := response.connection.transport) and not transport.is_closing():
            self._transport, self._inner = transport, cast("asyncio.Protocol", transport.get_protocol())
            transport.set_protocol(self)
            response.content.on_eof(self._detach)  # Only a connection whose body has ended is reused.
        self._check_parser()

    def data_received(self, data: bytes) -> None:
        if self.may_forward and data.endswith(b"\n\n\r\n"):
            size, _, payload = data.partition(b"\r\n")
            if size == b"%x" % (len(payload) - 2) and self._forward(data):
                return
        self.may_forward, self.last_parsed = False, data
        self._inner.data_received(data)
        self._check_parser()

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def _check_parser(self) -> None:
        """Wake the reader. After a malformed chunk, aiohttp closes the connection but leaves the body open."""
        if self._handler is not None and self._handler.exception() and not (self._content.is_eof() or self._content.exception()):
            self._content.set_exception(aiohttp.ClientPayloadError("the response is not valid HTTP"))

    def _detach(self) -> None:
        if not self._transport.is_closing():
            self._transport.set_protocol(self._inner)
