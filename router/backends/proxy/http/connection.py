"""One connection to an engine, which carries one request at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import cast

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from kvferry.router.api.bulk import write_in_slices
from kvferry.router.api.headers import add_field
from kvferry.router.backends.proxy.http.response import Response
from kvferry.router.payloads.spliced import MAX_COPIED_BYTES, Outgoing, Piece

_MAX_HEAD_BYTES = 128 << 10
_CHUNK_END = b"\n\n\r\n"


class Connection(asyncio.Protocol):
    """An open connection. The ``on_*`` methods are the parser's callbacks.

    Args:
        peer: The server's name in errors.
        on_idle: Receives the connection when it can carry another request.
    """

    transport: asyncio.Transport
    recall: Callable[[], None] | None = None

    def __init__(self, peer: str, on_idle: Callable[[Connection], None]) -> None:
        self._peer = peer
        self._on_idle = on_idle
        self._parser = HttpResponseParser(self)
        self._response: Response | None = None
        self._num_received = 0
        self._is_between_chunks = self._is_sending = self._is_congested = self._is_reusable = False
        self._is_reading = self._may_lend = True

    @property
    def has_received(self) -> bool:
        """Whether any input has arrived since the last request was sent."""
        return self._num_received > 0

    async def send(self, head: bytes, body: Outgoing) -> Response:
        """Send a request, and return its response once the headers have arrived. Raises PeerUnavailableError."""
        response = self._response = Response(self._peer, self)
        self._num_received = 0
        self._is_between_chunks = False
        self._may_lend = True
        try:
            if self.transport.is_closing():
                self.abort("the server disconnected")
            elif type(body) is bytes and len(body) <= MAX_COPIED_BYTES:
                self.transport.write(head + body)
            else:
                self._is_sending = True
                self.transport.write(head)
                await write_in_slices(partial(self._write, response), body)
                # After an early or error response, the request's body may not have been sent whole.
                self._is_sending = response.has_ended or response.status >= 300
            await response.read_head()
        except BaseException:
            response.close()
            raise
        return response

    def set_reading(self, *, is_reading: bool) -> None:
        if is_reading != self._is_reading and not self.transport.is_closing():
            self._is_reading = is_reading
            (self.transport.resume_reading if is_reading else self.transport.pause_reading)()

    def offer_soon(self) -> None:
        if self._is_between_chunks and self._may_lend:
            asyncio.get_running_loop().call_soon(self._offer)

    def abort(self, why: str = "the router closed the connection") -> None:
        response = self._response
        self._response = None
        if response:
            response.end(why)
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.recall:
            self.recall()
        del self._parser  # The parser refers to this object, which would be a reference cycle.
        response = self._response
        self._response = None
        if response is None:
            return
        is_delimited = "content-length" in response.headers or "transfer-encoding" in response.headers
        if response.status and not is_delimited and exc is None:
            response.end()
        else:
            response.end(f"the server disconnected{' during its response' * bool(response.status)}{f': {exc}' if exc else ''}")

    def eof_received(self) -> None:
        if self.transport.get_write_buffer_size():  # Closing would wait until the server has read the rest.
            self.transport.abort()

    def pause_writing(self) -> None:
        self._is_congested = True

    def resume_writing(self) -> None:
        self._is_congested = False
        if self._response:
            self._response.wake()

    def data_received(self, data: bytes) -> None:
        if self._is_between_chunks and data.endswith(_CHUNK_END) and self._response and (shortcut := self._response.shortcut):
            size, _, payload = data.partition(b"\r\n")
            if size == b"%x" % (len(payload) - 2) and shortcut.forward(data):
                self.offer_soon()
                return
        self.parse(data)

    def on_message_begin(self) -> None:
        if self._response is None:
            raise HttpParserError("a response without a request")

    def on_header(self, name: bytes, value: bytes) -> None:
        if (response := self._response) is None or response.status:  # Trailers are ignored.
            return
        try:
            field = name.decode("latin-1").lower()
            text = value.rstrip().decode()
        except UnicodeDecodeError:  # aiohttp could not forward a header that is not UTF-8.
            return
        if field in response.headers:
            add_field(response.headers, field, text)
        else:
            response.headers[field] = text

    def on_headers_complete(self) -> None:
        if (response := self._response) is None:
            return
        if (status := self._parser.get_status_code()) < 200:
            response.headers.clear()
        elif response.headers.get("content-encoding", "").lower() not in ("", "identity"):
            self.abort("the response is compressed, although the router asked for no compression")
        else:
            response.status = status
            response.wake()

    def on_body(self, body: bytes) -> None:
        if self._response:
            self._response.add_part(body)

    def on_chunk_header(self) -> None:
        self._is_between_chunks = False

    def on_chunk_complete(self) -> None:
        self._is_between_chunks = True

    def on_message_complete(self) -> None:
        if (response := self._response) and response.status:
            self._response = None
            self._is_reusable = self._parser.should_keep_alive()
            response.end()

    def parse(self, data: bytes) -> None:
        if (response := self._response) is None:
            self.abort()
            return
        self._num_received += len(data)
        self._is_between_chunks = self._is_reusable = False
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade):
            self.abort("the response is not valid HTTP")
            return
        if not response.has_ended:
            self._is_between_chunks &= data.endswith(b"\n")  # Otherwise the next chunk's size has begun.
            if not response.status and self._num_received > _MAX_HEAD_BYTES:
                self.abort(f"the response's headers exceed {_MAX_HEAD_BYTES >> 10} KiB")
        elif self._is_reusable and not (self._is_sending or self.transport.get_write_buffer_size()):
            self.set_reading(is_reading=True)
            self._on_idle(self)
        else:
            self.abort()

    def _offer(self) -> None:
        shortcut = self._response.shortcut if self._response and self._is_between_chunks else None
        if shortcut and shortcut.lend and self._may_lend:
            self._may_lend = shortcut.lend(self)

    async def _write(self, response: Response, part: Piece) -> None:
        """Write a part of the request's body, unless the server has already refused the request."""
        while not response.has_ended and response.status < 300:
            if not (self._is_congested or self.transport.is_closing()):
                self.transport.write(part)
                return
            await response.wait()
