"""Carries the store calls of the Python client over a plain Unix socket.

A call through grpc.aio costs both ends about a millisecond of CPU time, as much as copying 8 MiB. The messages and handlers here
are the same. A frame is a header (payload size, call number, tag) and a message. A request's tag is the method's index in
``_METHODS``. A response's tag is 0, or 1 for an ErrorDetail. Call number 0 gets no response. Handlers start in the order
of their requests, and cannot be cancelled, except by disconnecting.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any, TypeVar, cast

from google.protobuf.message import DecodeError, Message

from kvferry.errors import (
    DeadlineExceededError,
    InternalError,
    KvferryError,
    PeerUnavailableError,
    ProtocolError,
    Where,
)
from kvferry.proto import types_pb2
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.shared import read_error, write_error

__all__ = ["FramedChannel", "serve_framed"]

log = logging.getLogger(__name__)

A = TypeVar("A")

_SOCKET_NAME = "calls.sock"
_METHODS: tuple[rpc.Rpc[Any, Any], ...] = (api.LEASE, api.RESERVE, api.COMMIT, api.RELEASE)
_TAGS = {method.method: tag for tag, method in enumerate(_METHODS)}
_HEADER = struct.Struct("<IQB")
_MAX_PAYLOAD_BYTES = 4 << 20
_ERROR = rpc.Wire(types_pb2.ErrorDetail, write_error, read_error)


class _Frames(asyncio.Protocol):
    """One end of a connection. ``on_frame`` gets the call number, tag and payload."""

    def __init__(self, on_frame: Callable[[int, int, bytes], None]) -> None:
        self.transport: asyncio.Transport
        self._on_frame = on_frame
        self._buffer = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= _HEADER.size:
            size, number, tag = _HEADER.unpack_from(self._buffer)
            if size > _MAX_PAYLOAD_BYTES or tag >= len(_METHODS):
                self.transport.abort()
                return
            if len(self._buffer) < (end := _HEADER.size + size):
                return
            payload = bytes(self._buffer[_HEADER.size : end])
            del self._buffer[:end]
            self._on_frame(number, tag, payload)

    def send(self, number: int, tag: int, message: Message) -> None:
        payload = message.SerializeToString()
        self.transport.write(_HEADER.pack(len(payload), number, tag) + payload)


class FramedChannel(_Frames):
    """The calling end. Event loop only."""

    def __init__(self) -> None:
        super().__init__(self._resolve)
        self._numbers = count(1)
        self._calls: dict[int, asyncio.Future[tuple[int, bytes] | None]] = {}

    @staticmethod
    async def connect(socket_dir: Path) -> FramedChannel:
        try:
            return (await asyncio.get_running_loop().create_unix_connection(FramedChannel, str(socket_dir / _SOCKET_NAME)))[1]
        except OSError as error:
            raise PeerUnavailableError(f"cannot connect to the pool at {socket_dir}", why=str(error)) from error

    async def call(self, method: rpc.Rpc[Any, A], request: object, timeout: float, peer: str) -> A:
        """Make a call, with the errors of :func:`rpc.call`."""
        number, response = next(self._numbers), None
        try:
            if not self.transport.is_closing():
                self.send(number, _TAGS[method.method], method.request.write(request))
                self._calls[number] = asyncio.get_running_loop().create_future()
                async with asyncio.timeout(timeout):
                    response = await self._calls[number]
        except TimeoutError:
            raise DeadlineExceededError(f"{method.method} timed out", where=Where(peer=peer)) from None
        finally:
            self._calls.pop(number, None)
        if response is None:
            raise PeerUnavailableError(f"{method.method} failed", where=Where(peer=peer), why="the connection was closed")
        is_error, payload = response
        if is_error:
            raise _read(_ERROR, payload)
        return _read(method.response, payload)

    def post(self, method: rpc.Rpc[Any, Any], request: object) -> None:
        """Make a call whose outcome does not matter."""
        if not self.transport.is_closing():
            self.send(0, _TAGS[method.method], method.request.write(request))

    def connection_lost(self, exc: Exception | None) -> None:
        for call in self._calls.values():
            if not call.done():
                call.set_result(None)

    def _resolve(self, number: int, tag: int, payload: bytes) -> None:
        if (call := self._calls.get(number)) is not None and not call.done():
            call.set_result((tag, payload))


class _Served(_Frames):
    """The serving end. Only restores wait, and the pool limits their number."""

    def __init__(self, handlers: dict[str, rpc.Handler], connections: set[_Served]) -> None:
        super().__init__(self._start)
        self._handlers = handlers
        self._connections = connections
        self._tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connections.discard(self)
        for task in self._tasks:
            task.cancel()

    def send(self, number: int, tag: int, message: Message) -> None:
        if number:
            super().send(number, tag, message)

    def pause_writing(self) -> None:
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self.transport.resume_reading()

    def _start(self, number: int, tag: int, payload: bytes) -> None:
        task = asyncio.create_task(self._serve(number, _METHODS[tag], payload))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, number: int, method: rpc.Rpc[Any, Any], payload: bytes) -> None:
        try:
            response = await self._handlers[method.method](_read(method.request, payload), cast("rpc.Call", None))
            self.send(number, 0, method.response.write(response))
        except KvferryError as error:
            self.send(number, 1, write_error(error))
        except Exception as error:
            log.exception("internal error in %s", method.path)
            self.send(number, 1, write_error(InternalError(f"{method.method} failed", why=repr(error))))


@asynccontextmanager
async def serve_framed(socket_dir: Path, handlers: Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]) -> AsyncIterator[None]:
    """Serve the store calls among ``handlers``, which get no call context, in a pool's private socket directory."""
    by_name, path = {method.method: handler for method, handler in handlers}, socket_dir / _SOCKET_NAME
    connections: set[_Served] = set()
    server = await asyncio.get_running_loop().create_unix_server(lambda: _Served(by_name, connections), path)
    try:
        yield
    finally:
        server.close()
        for connection in connections:
            connection.transport.abort()
        path.unlink(missing_ok=True)


def _read(wire: rpc.Wire[A], payload: bytes) -> A:
    try:
        return wire.read(wire.message.FromString(payload))
    except (DecodeError, ValueError) as error:
        raise ProtocolError(f"invalid {wire.message.__name__}", why=str(error)) from error
