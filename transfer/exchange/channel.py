"""Carries messages over a stream socket. A frame is a little-endian uint32 size and one MessagePack message."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterable
from functools import cache, lru_cache, partial
from typing import Any

import msgspec

from kvferry.errors import ChecksumMismatchError, KvferryError
from kvferry.transfer import native
from kvferry.transfer.exchange.loop import ChannelLoop
from kvferry.transfer.exchange.messages import FromRank, Hello, Message, Ping
from kvferry.transfer.exchange.records import RecordReader, seal_record
from kvferry.transfer.protocol.authentication import Cipher
from kvferry.transfer.protocol.wire import error_fields, read_error

log = logging.getLogger(__name__)

SOCKET_NAME = "offers.sock"
"""The name of the Unix socket, in a pool's directory, on which the sidecar accepts an engine rank's hand-off connection."""

_SIZE = struct.Struct("<I")
_MAX_FRAME_BYTES = 16 << 20
_MAX_BACKLOG_BYTES = 64 << 20
_READ_BYTES = 64 << 10
_LAST = int(socket.MSG_NOSIGNAL)
_MORE = int(socket.MSG_NOSIGNAL | socket.MSG_MORE)
_MAX_HELLO_BYTES = 4096
# A shorter message is decoded in less time than a cache of decoded messages takes.
_MIN_SHARED_BYTES = 512
_PING_SECONDS = 2.0
_MAX_MISSED_PINGS = 3


def encode_frames(messages: Iterable[Message]) -> bytes:
    frames: list[bytes] = []
    for message in messages:
        try:
            body = _ENCODER.encode(message)
        except UnicodeEncodeError:
            # Escape the strings and retry. Encoding fails on a request name with lone UTF-16 surrogates, which a client's JSON
            # may contain.
            body = _ENCODER.encode(_escape(msgspec.to_builtins(message, builtin_types=(bytes,), enc_hook=_encode_error)))
        frames += _SIZE.pack(len(body)), body
    return b"".join(frames)


def read_hello(sock: socket.socket) -> tuple[Hello, int]:
    """Read an engine rank's Hello message and the file descriptor that comes with it. Raises if either is missing or invalid.

    The descriptor is that of the shared file in which the rank marks KV that the sidecar must no longer send.
    """
    head, fds, _, _ = socket.recv_fds(sock, _SIZE.size, 1, socket.MSG_CMSG_CLOEXEC)
    with contextlib.ExitStack() as stack:
        for fd in fds:
            stack.callback(os.close, fd)
        if len(head) < _SIZE.size or not fds:
            raise ConnectionResetError("the first message is incomplete")
        hello = _get_decoder(Hello).decode(sock.recv(min(_SIZE.unpack(head)[0], _MAX_HELLO_BYTES)))
        stack.pop_all()
    return hello, fds[0]


class Channel:
    """One end of a connection, which owns ``sock``. :meth:`send` and :meth:`disconnect` are thread-safe and never block.

    Args:
        kinds: The union of the messages to accept. Anything else closes the channel.
        on_messages: Called on the event loop with the messages of each read. An exception closes the channel.
        on_close: Called once on the event loop, unless :meth:`close` came first.
        cipher: Encrypts the connection, which also detects damage.
        is_remote: Whether the connection may cross a network. Without a ``cipher``, its bytes then travel in checked records.

    Attributes:
        damage: The error that closed the channel, if a record arrived damaged.
    """

    def __init__(
        self,
        sock: socket.socket,
        kinds: Any,
        on_messages: Callable[[list[Any]], None],
        on_close: Callable[[], None],
        cipher: Cipher | None = None,
        *,
        is_remote: bool = False,
    ) -> None:
        sock.setblocking(False)
        self.num_reads = 0
        self._sock = sock
        self._write, self._read = _bind_calls(sock)
        self._decode_frame = _get_decoder(kinds).decode
        self._decode_shared_frame = _decode_from_rank if kinds == FromRank else self._decode_frame
        self._on_messages = on_messages
        self._on_close = on_close
        self._cipher = cipher
        self._records = RecordReader(_MAX_BACKLOG_BYTES) if is_remote and cipher is None else None
        self.damage: ChecksumMismatchError | None = None
        self._loop = asyncio.get_running_loop()
        # The lock guards the unsent bytes and the cipher, and keeps the socket from being closed during a write.
        self._lock = threading.Lock()
        self._backlog = bytearray()
        self._received = bytearray()
        self.is_open = True
        add_reader = self._loop.add_urgent_reader if isinstance(self._loop, ChannelLoop) else self._loop.add_reader
        add_reader(sock.fileno(), self.read)

    def send(self, messages: Iterable[Message], has_more: bool = False) -> None:
        """Send messages in one write. A failure is not raised, but closes the channel and calls ``on_close``.

        If ``has_more`` is set, TCP holds the messages back until the next write (MSG_MORE), but for no longer than its
        retransmission timeout of about 200 ms.
        """
        try:
            data = encode_frames(messages)
        except Exception:  # The error must not propagate, because the caller may be an engine's thread.
            log.exception("closing a hand-off channel because a message cannot be encoded")
            self.disconnect()
            return
        if self._records is not None:
            data = seal_record(data)
        with self._lock:
            if not self.is_open:
                return
            try:
                data = self._cipher.encrypt(data) if self._cipher else data
                num_sent = 0 if self._backlog else self._write(data, _MORE if has_more else _LAST)
            except BlockingIOError:
                num_sent = 0
            except OSError:
                self._shut_down()
                return
            if num_sent < len(data):
                if not self._backlog:
                    self._loop.call_soon_threadsafe(self._write_backlog)
                self._backlog += data[num_sent:]
                if len(self._backlog) > _MAX_BACKLOG_BYTES:
                    self._shut_down()

    def read(self) -> bool:
        """Read the socket once, and pass all complete messages to ``on_messages``. Return whether any bytes were read.

        Call this only on the event loop.
        """
        if not self.is_open:
            return False
        try:
            data = self._read()
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        self.num_reads += 1
        try:
            if data and (messages := self._decode(data)):
                native.call_batched(self._on_messages, messages)
        except ChecksumMismatchError as error:
            log.warning("closing a hand-off channel: %s", error)
            self.damage = error
            data = b""
        except Exception as error:  # noqa: BLE001 - the later messages are lost, so the channel cannot go on
            log.warning("closing a hand-off channel after an invalid message: %.500r", str(error))
            data = b""
        if not data:
            self.abort()
        return bool(data)

    def abort(self) -> None:
        """Close the socket and call ``on_close``. Event loop only."""
        if self.is_open:
            self.close()
            self._on_close()

    def disconnect(self) -> None:
        """Shut the socket down from any thread. The event loop then notices that and calls ``on_close``."""
        with self._lock:
            if self.is_open:
                self._shut_down()

    def close(self) -> None:
        """Close the socket without calling ``on_close``. Event loop only."""
        with self._lock:
            if self.is_open:
                self.is_open = False
                self._loop.remove_reader(self._sock.fileno())
                self._loop.remove_writer(self._sock.fileno())
                self._sock.close()

    def _decode(self, data: bytes) -> list[Any]:
        if self._cipher is not None:
            with self._lock:
                data = self._cipher.decrypt(data)
        elif self._records is not None:
            data = self._records.read(data)
        received = self._received
        messages = []
        received += data
        while len(received) >= 4:
            [size] = _SIZE.unpack_from(received)
            if size > _MAX_FRAME_BYTES:
                raise ValueError(f"a frame has {size} bytes")
            if len(received) < (end := 4 + size):
                break
            if _MIN_SHARED_BYTES <= size <= _READ_BYTES:
                messages.append(self._decode_shared_frame(bytes(received[4:end])))
            else:
                messages.append(self._decode_frame(received[4:end]))
            del received[:end]  # This deletion is cheap, because a bytearray drops its leading bytes without moving the rest.
        return messages

    def _write_backlog(self) -> None:
        with self._lock:
            if not self.is_open:
                return
            try:
                del self._backlog[: self._sock.send(self._backlog, socket.MSG_NOSIGNAL)]
            except BlockingIOError:
                pass
            except OSError:
                self._shut_down()
            if self._backlog:
                self._loop.add_writer(self._sock.fileno(), self._write_backlog)
            else:
                self._loop.remove_writer(self._sock.fileno())

    def _shut_down(self) -> None:
        self._backlog.clear()
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)


class Watchdog:
    """Detects a frozen peer by exchanging pings over a channel.

    It aborts the channel after 6 to 8 s of silence, or once ``is_needed`` returns False.
    """

    def __init__(self, channel: Channel, is_needed: Callable[[], bool] = lambda: True) -> None:
        self._channel = channel
        self._is_needed = is_needed
        # Measure the peer's silence by counting the periodic checks that found no new data. With elapsed time, a pause of this
        # process would make a healthy peer look frozen.
        self._num_reads = self._num_missed = 0
        asyncio.get_running_loop().call_later(_PING_SECONDS, self._check)

    @property
    def has_expired(self) -> bool:
        return self._num_missed >= _MAX_MISSED_PINGS

    def _check(self) -> None:
        channel = self._channel
        self._num_missed = self._num_missed + 1 if channel.num_reads == self._num_reads else 0
        self._num_reads = channel.num_reads
        if self.has_expired or not self._is_needed():
            channel.abort()
        elif channel.is_open:
            channel.send([Ping()])
            asyncio.get_running_loop().call_later(_PING_SECONDS, self._check)


def _bind_calls(sock: socket.socket) -> tuple[Callable[[bytes, int], int], Callable[[], bytes]]:
    """Return the functions that write and read a non-blocking socket.

    Prefer the C++ versions. They do not release the GIL for these short calls, which avoids switches to other Python threads.
    """
    if type(sock) is socket.socket:
        return partial(native.send_now, sock.fileno()), partial(native.receive_now, sock.fileno())
    return sock.send, partial(sock.recv, _READ_BYTES)


def _escape(value: Any) -> Any:
    if isinstance(value, dict):
        return {_escape(key): _escape(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_escape, value))
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value


def _encode_error(value: object) -> object:
    if not isinstance(value, KvferryError):
        raise NotImplementedError(f"cannot encode {type(value).__name__}")
    return error_fields(value)


def _decode_error(_: type, value: object) -> KvferryError:
    return read_error(value)


@cache
def _get_decoder(kinds: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kinds, dec_hook=_decode_error)


# Cache decoded messages by their bytes. An engine's ranks mostly send identical block lists for a request, so each list is
# decoded and stored only once.
_decode_from_rank = lru_cache(32)(_get_decoder(FromRank).decode)
_ENCODER = msgspec.msgpack.Encoder(enc_hook=_encode_error)
