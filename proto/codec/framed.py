"""Carries the calls between an engine and its sidecar that are on a request's critical path over a plain Unix socket.

A call through grpc.aio costs both ends about a millisecond of CPU time, as much as copying 8 MiB. The messages and handlers here
are the same. A frame is a header (payload size, call number, tag) and a message. A request's tag is its method's key in
``_METHODS``, and any other tag is a ``_Tag``. Call number 0 gets no response. Handlers start in the order of their requests.

A request of ``_CONTEXT_METHODS`` begins with its timeout and metadata, and is cancelled with its caller. Any other is cancelled
only by disconnecting. There are no keepalives, so close a channel when the attachment that it belongs to ends.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import socket
import struct
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, TypeVar, cast

from google.protobuf.message import DecodeError, Message

from kvferry.common import tracing
from kvferry.common.waiting import await_within
from kvferry.errors import (
    CancelledByCallerError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    PeerUnavailableError,
    ProtocolError,
    Where,
)
from kvferry.proto import types_pb2
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.places import Places
from kvferry.proto.codec.shared import read_error, write_error
from kvferry.proto.codec.spans import continue_trace
from kvferry.transfer.exchange.loop import ChannelLoop
from kvferry.transfer.protocol.sockets import limit_sends

log = logging.getLogger(__name__)

A = TypeVar("A")

_SOCKET_NAME = "calls.sock"
# A peer disconnects at a tag that it does not know.
_STORE_METHODS: dict[int, rpc.Rpc[Any, Any]] = {0: api.LEASE, 1: api.RESERVE, 2: api.COMMIT, 3: api.RELEASE}
# An attachment calls these by gRPC, except for ProbeBlocks. The index of a vLLM store has its own connection for them.
_INDEX_METHODS: dict[int, rpc.Rpc[Any, Any]] = {8: api.ACQUIRE, 9: api.SEAL, 10: api.PROBE_BLOCKS, 11: api.AWAIT_EVICTIONS}
_BATCH_METHODS: dict[int, rpc.Rpc[Any, Any]] = {
    12: api.LEASE_VALUES,
    13: api.RESERVE_VALUES,
    14: api.COMMIT_VALUES,
    16: api.DELETE_VALUES,
    18: api.AWAIT_HOLDERS,
}
# Only a BlockingChannel calls this.
_REMOVAL_METHODS: dict[int, rpc.Rpc[Any, Any]] = {17: api.REMOVE_VALUES}
_DELETE_METHODS: dict[int, rpc.Rpc[Any, Any]] = {15: api.DELETE_BLOCKS}
# Calls of these methods carry a timeout and metadata, and can be cancelled.
_CONTEXT_METHODS = _INDEX_METHODS | _DELETE_METHODS
_METHODS = _STORE_METHODS | _BATCH_METHODS | _REMOVAL_METHODS | _CONTEXT_METHODS
_TAGS = {method.method: tag for tag, method in _METHODS.items()}
_HEADER = struct.Struct("<IQB")
_HEADER_BYTES = _HEADER.size
_TIMEVAL = struct.Struct("ll")
_CONTEXT = struct.Struct("<dH")  # The fields are the timeout, and the size of the trace headers that follow.
_MAX_PAYLOAD_BYTES = 4 << 20
_READ_BYTES = 64 << 10
_ERROR = rpc.Wire(types_pb2.ErrorDetail, write_error, read_error)


class _Tag(IntEnum):
    RESULT = 0  # A RESULT frame without a payload ends a stream.
    ERROR = 1
    ITEM = 2
    CANCEL = 255


_KNOWN_TAGS = frozenset((*_METHODS, *_Tag))
# Reading a member from its enum would take a noticeable part of a short call.
_RESULT = int(_Tag.RESULT)
_NO_SIGNAL = int(socket.MSG_NOSIGNAL)


def has_tag(method: rpc.Rpc[Any, Any]) -> bool:
    """Return whether an attachment calls ``method`` over the framed socket."""
    if method is api.PROBE_BLOCKS:
        return True
    tag = _TAGS.get(method.method)
    return tag is not None and tag not in _INDEX_METHODS and tag not in _REMOVAL_METHODS


class _Context:
    """Decodes a request's timeout and metadata, and provides the part of gRPC's ServicerContext that handlers use."""

    def __init__(self, payload: bytes) -> None:
        try:
            timeout, trace_size = _CONTEXT.unpack_from(payload)
            headers = dict(json.loads(payload[_CONTEXT.size : _CONTEXT.size + trace_size])) if trace_size else {}
        except (struct.error, TypeError, ValueError) as error:
            raise ProtocolError("invalid call context", why=str(error)) from error
        self._deadline: float = time.monotonic() + timeout
        self._metadata = tuple(headers.items())
        self.message = payload[_CONTEXT.size + trace_size :]

    @staticmethod
    def encode(timeout: float) -> bytes:
        headers = tracing.get_headers()
        trace = json.dumps(headers).encode() if headers else b""
        return _CONTEXT.pack(timeout, len(trace)) + trace

    def time_remaining(self) -> float | None:
        return max(0.0, self._deadline - time.monotonic()) if math.isfinite(self._deadline) else None

    def invocation_metadata(self) -> Sequence[tuple[str, object]]:
        return self._metadata

    def peer(self) -> str:
        return "unix:"


class _Frames(asyncio.BufferedProtocol):
    """One end of a connection. ``on_frame`` gets the call number, tag and payload."""

    def __init__(self, on_frame: Callable[[int, int, bytes], None]) -> None:
        self.transport: asyncio.Transport
        self._on_frame = on_frame
        self._buffer = bytearray()
        self._received = memoryview(bytearray(_READ_BYTES))  # A plain Protocol would allocate 256 KiB for every read.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._received

    def buffer_updated(self, nbytes: int) -> None:
        if not self._buffer:  # Most reads are exactly one frame, which need not pass through the buffer.
            size, number, tag = _HEADER.unpack_from(self._received)
            if nbytes == _HEADER_BYTES + size and tag in _KNOWN_TAGS:
                self._on_frame(number, tag, self._received[_HEADER_BYTES:nbytes].tobytes())
                return
        self._buffer += self._received[:nbytes]
        while len(self._buffer) >= _HEADER.size:
            size, number, tag = _HEADER.unpack_from(self._buffer)
            if size > _MAX_PAYLOAD_BYTES or tag not in _KNOWN_TAGS:
                self.transport.abort()
                return
            if len(self._buffer) < (end := _HEADER.size + size):
                return
            payload = bytes(self._buffer[_HEADER.size : end])
            del self._buffer[:end]
            self._on_frame(number, tag, payload)

    def send(self, number: int, tag: int, message: Message | None = None, context: bytes = b"") -> None:
        if not self.transport.is_closing():
            payload = b"" if message is None else context + message.SerializeToString()
            self._write(_HEADER.pack(len(payload), number, tag) + payload)

    def _write(self, frame: bytes) -> None:
        self.transport.write(frame)


class FramedChannel(_Frames):
    """The client end of the framed socket. Event loop only."""

    def __init__(self) -> None:
        super().__init__(self._resolve)
        self._numbers = count(1)
        self._calls: dict[int, asyncio.Queue[tuple[int, bytes] | None]] = {}
        self._num_batches = 0
        self._unsent: list[bytes] = []

    @staticmethod
    async def connect(socket_dir: Path, name: str = _SOCKET_NAME) -> FramedChannel:
        try:
            return (await asyncio.get_running_loop().create_unix_connection(FramedChannel, str(socket_dir / name)))[1]
        except OSError as error:
            raise PeerUnavailableError(f"cannot connect to the pool at {socket_dir}", why=str(error)) from error

    @staticmethod
    async def try_connect(socket_dir: Path, name: str = _SOCKET_NAME) -> FramedChannel | None:
        """Connect to the framed socket, or return None if nothing listens on it."""
        with suppress(PeerUnavailableError, OSError):
            if (socket_dir / name).is_socket():
                return await FramedChannel.connect(socket_dir, name)
        return None

    @property
    def is_open(self) -> bool:
        return not self.transport.is_closing()

    async def call(self, method: rpc.Rpc[Any, A], request: object, timeout: float, peer: str) -> A:
        """Make a call, with the errors of :func:`rpc.call`."""
        number = self._begin(method, request, timeout)
        try:
            _, payload = await await_within(self._receive(number, method, peer), timeout)
        except TimeoutError:
            raise DeadlineExceededError(f"{method.method} timed out", where=Where(stage=method.stage, peer=peer)) from None
        finally:
            self._cancel(number, method)
        return _read(method.response, payload)

    async def stream(self, method: rpc.Rpc[Any, A], request: object, peer: str) -> AsyncGenerator[A, None]:
        """Make a server-streaming call without a timeout or flow control. Closing the iterator cancels it."""
        number = self._begin(method, request, math.inf)
        try:
            while (response := await self._receive(number, method, peer))[0] == _Tag.ITEM:
                yield _read(method.response, response[1])
        finally:
            self._cancel(number, method)

    def post(self, method: rpc.Rpc[Any, Any], request: object) -> None:
        """Make a call that gets no response."""
        self.send(0, _TAGS[method.method], method.request.write(request))

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Write the requests of each iteration of the event loop together, so that they wake the sidecar only once."""
        self._num_batches += 1
        try:
            yield
        finally:
            self._num_batches -= 1
            self.flush()

    def flush(self) -> None:
        """Write the requests that :meth:`batch` is holding back."""
        frames = self._unsent
        self._unsent = []
        if frames and self.is_open:
            self.transport.write(b"".join(frames))

    def connection_lost(self, exc: Exception | None) -> None:
        for responses in self._calls.values():
            responses.put_nowait(None)

    def _write(self, frame: bytes) -> None:
        if not self._num_batches:
            self.transport.write(frame)
            return
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self.flush)
        self._unsent.append(frame)

    def _begin(self, method: rpc.Rpc[Any, Any], request: object, timeout: float) -> int:
        number = next(self._numbers)
        tag = _TAGS[method.method]
        self.send(number, tag, method.request.write(request), _Context.encode(timeout) if tag in _CONTEXT_METHODS else b"")
        self._calls[number] = asyncio.Queue()
        if not self.is_open:
            self._calls[number].put_nowait(None)
        return number

    async def _receive(self, number: int, method: rpc.Rpc[Any, Any], peer: str) -> tuple[int, bytes]:
        if (response := await self._calls[number].get()) is None:
            where = Where(stage=method.stage, peer=peer)
            raise PeerUnavailableError(f"{method.method} did not reach its peer", where=where, why="the connection was closed")
        if response[0] != _Tag.ITEM:
            del self._calls[number]
        if response[0] == _Tag.ERROR:
            raise _read(_ERROR, response[1])
        return response

    def _cancel(self, number: int, method: rpc.Rpc[Any, Any]) -> None:
        """Abandon a call, unless it has ended."""
        if self._calls.pop(number, None) is not None and _TAGS[method.method] in _CONTEXT_METHODS:
            self.send(number, _Tag.CANCEL)

    def _resolve(self, number: int, tag: int, payload: bytes) -> None:
        if (responses := self._calls.get(number)) is not None:
            responses.put_nowait((tag, payload))


class BlockingChannel:
    """The client end of the framed socket for one thread at a time, which waits for each response. It makes only store calls.

    Methods raise PeerUnavailableError if the connection is lost. ``peer`` names the sidecar in errors.
    """

    def __init__(self, connection: socket.socket, peer: str) -> None:
        self.is_open = True
        self._socket = connection
        self._peer = peer
        self._number = 0
        self._seconds = 0.0
        self._unread = b""

    @staticmethod
    def connect(socket_dir: Path, peer: str, seconds: float) -> BlockingChannel:
        """Connect to a pool, and wait for up to ``seconds`` if its listen backlog is full."""
        try:
            return BlockingChannel(_open_socket(socket_dir / _SOCKET_NAME, seconds), peer)
        except OSError as error:
            raise PeerUnavailableError(f"cannot connect to the pool at {socket_dir}", why=str(error)) from error

    def exchange(self, method: rpc.Rpc[Any, Any], request: bytes, seconds: float) -> bytes:
        """Make a call with encoded messages.

        After a TimeoutError or an interrupt, the call goes on, and the next one skips its response.
        """
        self._number = wanted = self._number + 1
        try:
            if seconds != self._seconds:
                self._set_timeout(seconds)
            self._socket.sendall(_HEADER.pack(len(request), wanted, _TAGS[method.method]) + request, _NO_SIGNAL)
        except OSError:
            raise self._fail(method) from None
        while True:
            unread = self._unread
            if len(unread) >= _HEADER_BYTES:
                size, number, tag = _HEADER.unpack_from(unread)
                if len(unread) >= (end := _HEADER_BYTES + size):
                    self._unread = unread[end:]
                    if number != wanted:
                        continue
                    if tag != _RESULT:
                        raise _read(_ERROR, unread[_HEADER_BYTES:end])
                    return unread[_HEADER_BYTES:end]
            try:
                self._unread += self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                raise TimeoutError from None
            except OSError:
                raise self._fail(method) from None
            if len(self._unread) == len(unread):
                raise self._fail(method)

    def post(self, method: rpc.Rpc[Any, Any], request: object) -> None:
        """Make a call that gets no response, after an :meth:`exchange`."""
        payload = method.request.write(request).SerializeToString()
        try:
            self._socket.sendall(_HEADER.pack(len(payload), 0, _TAGS[method.method]) + payload, _NO_SIGNAL)
        except OSError:
            raise self._fail(method) from None

    def interrupt(self) -> None:
        """Make the current call and all later ones fail. Any thread may call this."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._socket.close()

    def _set_timeout(self, seconds: float) -> None:
        """Let the kernel end a long wait. With Python's own timeout, each send and receive would take two system calls."""
        timeout = _TIMEVAL.pack(*divmod(math.ceil(seconds * 1e6), 10**6))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
        self._seconds = seconds

    def _fail(self, method: rpc.Rpc[Any, Any]) -> PeerUnavailableError:
        self.is_open = False
        where = Where(stage=method.stage, peer=self._peer)
        return PeerUnavailableError(f"{method.method} did not reach its peer", where=where, why="the connection was closed")


@dataclass(frozen=True, slots=True)
class Shortcut:
    """The handler of a store call that can usually be answered without waiting, and thus without the cost of a task.

    The framed socket tries ``answer``, then ``attempt``, and then ``handler``.

    Attributes:
        handler: Serves any call, and all that arrive through gRPC.
        attempt: Gets the request and a function that sends the response. It may go on after that, while the caller wakes up.
            If it would have to wait, it does nothing and returns False.
        answer: Does the same with the encoded messages.
    """

    handler: Callable[[Any], Awaitable[Any]]
    attempt: Callable[[Any, Callable[[Any], None]], bool] | None = None
    answer: Callable[[bytes, Callable[[bytes], None]], bool] | None = None

    def __call__(self, request: Any, _: rpc.Call) -> Any:
        return self.handler(request)


def make_immediate(serve: Callable[[Any], object]) -> Shortcut:
    """Return the handler of a store call that never waits."""

    async def handle(request: object) -> object:
        return serve(request)

    def attempt(request: object, respond: Callable[[object], None]) -> bool:
        respond(serve(request))
        return True

    return Shortcut(handle, attempt)


class _Served(_Frames):
    """The server end of the framed socket.

    Store calls need no concurrency limit here, because only restores wait, and the pool limits their number.
    """

    def __init__(self, handlers: dict[str, rpc.Handler], connections: set[_Served]) -> None:
        super().__init__(self._start)
        self._handlers = handlers
        self._shortcuts: dict[int, Shortcut] = {}
        for tag, method in (_STORE_METHODS | _BATCH_METHODS).items():
            if isinstance(handler := handlers.get(method.method), Shortcut):
                self._shortcuts[tag] = handler
        self._connections = connections
        self._places = {method.method: Places(method.method) for method in _CONTEXT_METHODS.values()}
        self._cancellable: dict[int, asyncio.Task[None]] = {}
        self._fd = -1
        self.tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connections.add(self)
        if isinstance(loop := asyncio.get_running_loop(), ChannelLoop):
            self._fd = transport.get_extra_info("socket").fileno()
            loop.add_idle_reader(self._fd, self._read_at_once)

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(loop := asyncio.get_running_loop(), ChannelLoop):
            loop.remove_idle_reader(self._fd)
        self._connections.discard(self)
        for task in self.tasks:
            task.cancel()

    def send(self, number: int, tag: int, message: Message | None = None, context: bytes = b"") -> None:
        if number:
            super().send(number, tag, message, context)

    def pause_writing(self) -> None:
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self.transport.resume_reading()

    def _read_at_once(self) -> bool:
        """Read the socket and serve its frames. Return False if it has ended or failed, which the transport then finds."""
        try:
            nbytes = 0 if self.transport.is_closing() else os.readv(self._fd, (self._received,))
        except OSError:
            return False
        if nbytes:
            self.buffer_updated(nbytes)
        return nbytes > 0

    def _start(self, number: int, tag: int, payload: bytes) -> None:
        # A shortcut must not overtake an earlier call whose task has yet to start.
        if not self.tasks and tag in self._shortcuts and self._try_shortcut(number, tag, payload):
            return
        if tag == _Tag.CANCEL:
            if (cancelled := self._cancellable.get(number)) is not None:
                # The cancellation is deferred, so that the call's handler starts first.
                asyncio.get_running_loop().call_soon(cancelled.cancel)
            return
        task = asyncio.create_task(self._serve(number, tag, payload))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        if tag in _CONTEXT_METHODS:
            self._cancellable[number] = task

    def _try_shortcut(self, number: int, tag: int, payload: bytes) -> bool:
        shortcut = self._shortcuts[tag]
        try:
            if number and shortcut.answer is not None and shortcut.answer(payload, partial(self._send_result, number)):
                return True
            if shortcut.attempt is None:
                return False
            method = _METHODS[tag]
            return shortcut.attempt(_read(method.request, payload), partial(self._respond, number, method))
        except Exception as error:  # noqa: BLE001 - it is passed to the caller
            self._send_error(number, _METHODS[tag], error)
            return True

    def _respond(self, number: int, method: rpc.Rpc[Any, Any], response: object) -> None:
        if number and not self.transport.is_closing():
            self._send_result(number, method.response.write(response).SerializeToString())

    def _send_result(self, number: int, payload: bytes) -> None:
        self.transport.write(_HEADER.pack(len(payload), number, _RESULT) + payload)

    def _send_error(self, number: int, method: rpc.Rpc[Any, Any], error: Exception) -> None:
        if not isinstance(error, KvferryError):
            log.error("internal error in %s", method.path, exc_info=error)
            error = InternalError(f"{method.method} failed", why=repr(error))
        self.send(number, _Tag.ERROR, write_error(error))

    async def _serve(self, number: int, tag: int, payload: bytes) -> None:
        method = _METHODS[tag]
        try:
            if (handler := self._handlers.get(method.method)) is None:
                raise ProtocolError(f"{method.method} was refused by its peer", why="it does not serve this method")
            if tag in _CONTEXT_METHODS:
                await self._serve_in_context(number, method, handler, _Context(payload))
            else:
                self._respond(number, method, await handler(_read(method.request, payload), cast("rpc.Call", None)))
        except asyncio.CancelledError:  # The caller is still waiting if the handler's own work was cancelled.
            self.send(number, _Tag.ERROR, write_error(CancelledByCallerError(f"{method.method} was cancelled")))
            raise
        except Exception as error:  # noqa: BLE001 - it is passed to the caller
            self._send_error(number, method, error)
        finally:
            self._cancellable.pop(number, None)

    async def _serve_in_context(self, number: int, method: rpc.Rpc[Any, Any], handler: rpc.Handler, context: Any) -> None:
        with continue_trace(method.service, method.method, context), self._places[method.method].taken(""):
            running = handler(_read(method.request, context.message), rpc.Call(context))
            if not method.streams_out:
                self.send(number, _Tag.RESULT, method.response.write(await running))
                return
            async with aclosing(running) as responses:
                async for response in responses:
                    self.send(number, _Tag.ITEM, method.response.write(response))
            self.send(number, _Tag.RESULT)


@asynccontextmanager
async def serve_framed(
    socket_dir: Path, handlers: Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]], name: str = _SOCKET_NAME
) -> AsyncIterator[Callable[[], list[asyncio.Task[None]]]]:
    """Serve ``handlers`` in a pool's private socket directory, and yield a function that lists the calls in flight."""
    by_name = {method.method: handler for method, handler in handlers}
    path = socket_dir / name
    connections: set[_Served] = set()
    loop = asyncio.get_running_loop()
    server = await loop.create_unix_server(lambda: _Served(by_name, connections), path, backlog=socket.SOMAXCONN)
    inode = path.stat().st_ino
    try:
        yield lambda: [task for connection in connections for task in connection.tasks]
    finally:
        with suppress(OSError):
            if path.stat().st_ino == inode:  # A restarted engine may have replaced the socket file.
                path.unlink()
        server.close()
        for connection in connections:
            connection.transport.abort()


def _open_socket(path: Path, seconds: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        limit_sends(connection, seconds)  # The send timeout also applies to connect().
        connection.connect(str(path))
    except OSError:
        connection.close()
        raise
    return connection


def _read(wire: rpc.Wire[A], payload: bytes) -> A:
    try:
        return wire.read(wire.message.FromString(payload))
    except (DecodeError, ValueError) as error:
        raise ProtocolError(f"invalid {wire.message.__name__}", why=str(error)) from error
