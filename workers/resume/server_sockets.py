"""Carries ASGI between the API servers of one instance, with a Unix connection for each call or request.

The sockets are abstract, because engines end their API servers with SIGKILL, which would leave files behind. Such sockets have
no permissions, so both ends check the other's user.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
from contextlib import closing, suppress
from functools import partial

import msgspec

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.features import report_off
from kvferry.workers.resume.asgi import Message, Receive, Send
from kvferry.workers.resume.servers import ServerGroup
from kvferry.workers.session.managed import derive_token

log = logging.getLogger(__name__)

_LENGTH = struct.Struct("!Q")
_CREDENTIALS = struct.Struct("iII")  # This is the layout of struct ucred, which SO_PEERCRED returns.
_END = {"type": "kvferry.end"}
_DISCONNECT = {"type": "http.disconnect"}


def connect_servers(num_servers: int) -> ServerGroup:
    """Return the group of the ``num_servers`` API servers that this process's parent starts through ``multiprocessing``."""
    if num_servers <= 1:
        return ServerGroup()
    tokens = [derive_token("API server", os.getppid(), number) for number in range(num_servers)]
    return SocketGroup([f"\0kvferry-server-{token}" for token in tokens])


class SocketGroup(ServerGroup):
    """Listens on the first free one of ``addresses``, so that a restarted server takes its predecessor's place."""

    def __init__(self, addresses: list[str]) -> None:
        super().__init__()
        self._addresses = addresses
        self._has_started = False
        self._listening: asyncio.Task[asyncio.Server] | None = None
        self._serving: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        if self._has_started:
            return
        self._has_started = True
        own = self._listen()
        self.peers = [partial(_relay, address) for address in self._addresses if address != own]

    async def close(self) -> None:
        if self._listening is not None:
            server = await self._listening
            server.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _listen(self) -> str | None:
        listener = socket.socket(socket.AF_UNIX)
        for address in self._addresses:
            with suppress(OSError):
                listener.bind(address)
                listener.listen(socket.SOMAXCONN)
                starting = asyncio.start_unix_server(self._accept, sock=listener, backlog=socket.SOMAXCONN)
                self._listening = asyncio.create_task(starting)
                return address
        listener.close()
        report_off(OptionalFeature.MOVES_AT_SHUTDOWN, "an API server cannot bind the Unix socket by which the others reach it")
        return None

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve_connection(_Connection(reader, writer)))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve_connection(self, connection: _Connection) -> None:
        try:
            with closing(connection), suppress(ConnectionError):
                connection.check_user()
                scope = await connection.read()
                await self._serve_scope(scope, connection)
        except Exception:
            log.exception("a call from another API server failed")

    async def _serve_scope(self, scope: Message, connection: _Connection) -> None:
        # Messages are read into a queue, because applications may cancel `receive`, which must not interrupt the read of a frame.
        inbox = asyncio.Queue[Message]()

        async def fill_inbox() -> None:
            with suppress(ConnectionError):
                while True:
                    inbox.put_nowait(await connection.read())
            inbox.put_nowait(_DISCONNECT)

        async def receive() -> Message:
            message = await inbox.get()
            if message == _DISCONNECT:  # The disconnect is put back, so that every caller of `receive` gets it.
                inbox.put_nowait(message)
            return message

        reading = asyncio.create_task(fill_inbox())
        try:
            await self.serve(scope, receive, connection.write)
            await connection.write(_END)
        finally:
            reading.cancel()


class _Connection:
    """A Unix connection between two API servers, which carries length-prefixed MessagePack frames in both directions."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def check_user(self) -> None:
        credentials = self._writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, user, _ = _CREDENTIALS.unpack(credentials)
        if user != os.geteuid():
            raise ConnectionRefusedError("the other end of an API server's socket belongs to another user")

    async def read(self) -> Message:
        """Return the next message. Raises ConnectionError if the other end has closed."""
        try:
            [length] = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
            message: Message = msgspec.msgpack.decode(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError:
            raise ConnectionResetError("another API server of this instance closed its connection") from None
        if "headers" in message:
            message["headers"] = [tuple(header) for header in message["headers"]]
        return message

    async def write(self, message: Message) -> None:
        """Send a message, or drop it if the other end has closed, which :meth:`read` reports."""
        if self._writer.is_closing():
            return
        frame = msgspec.msgpack.encode(message)
        with suppress(ConnectionError):
            self._writer.write(_LENGTH.pack(len(frame)) + frame)
            await self._writer.drain()

    def close(self) -> None:
        self._writer.close()


async def _relay(address: str, scope: Message, receive: Receive, send: Send) -> None:
    """Have the server at ``address`` serve a call or a request. Raises OSError if it does not finish."""
    with closing(await _connect(address)) as connection:
        connection.check_user()
        await connection.write(scope)
        forwarding = asyncio.create_task(_forward(receive, connection))
        try:
            while (message := await connection.read()) != _END:
                await send(message)
        finally:
            forwarding.cancel()


async def _connect(address: str) -> _Connection:
    """Connect to another API server with a plain socket, because uvloop cannot connect to an abstract address.

    A Unix socket connects at once, so this does not block.
    """
    connected = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        connected.connect(address)
    except OSError:
        connected.close()
        raise
    return _Connection(*await asyncio.open_unix_connection(sock=connected))


async def _forward(receive: Receive, connection: _Connection) -> None:
    message = None
    while message != _DISCONNECT:
        message = await receive()
        await connection.write(message)
