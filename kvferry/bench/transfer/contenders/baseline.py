"""Baselines without a protocol: plain copies between shared mappings, and plain sockets with as many streams as kvferry.

They are reference points, not upper bounds. A contender with more threads or better CPU placement can be faster.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
import numpy.typing as npt

import kvferry.native._core as _core
from kvferry.bench.transfer.contenders.base import Move, Setup
from kvferry.bench.transfer.workload import Offsets, Pages

_PORT = struct.Struct("<H")


class CopyInitiator:
    """Copies pages within this process on ``threads`` threads, with non-temporal stores if ``streamed`` and memcpy otherwise."""

    def __init__(self, setup: Setup, *, threads: int, streamed: bool) -> None:
        self._setup = setup
        self._threads = threads
        self._streamed = streamed

    def connect(self, address: bytes) -> None:
        """Do nothing; both regions are already mapped."""

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        return [self._move(batch) for batch in batches]

    def _move(self, batch: Pages) -> Move:
        local = self._setup.mine.array
        remote = self._setup.theirs.array
        ends = (remote, local, batch.remote, batch.local)
        threads = self._threads
        streamed = self._streamed

        def move() -> None:
            _core.limit_copy(*ends, batch.lengths, threads, streamed)

        return move

    def close(self) -> None:
        """Do nothing; there are no resources to release."""


class CopyTarget:
    """The idle target of the copy baseline. The initiator accesses its memory directly."""

    spins = False

    def listen(self) -> bytes:
        return b""

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        pass

    def step(self) -> None:
        pass

    def close(self) -> None:
        pass


class _Streams:
    """Blocking TCP connections with one thread each. A batch is split into one consecutive slice per connection."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.sockets: list[socket.socket] = []
        self.threads = ThreadPoolExecutor(setup.streams)

    def parts(self, offsets: Offsets, lengths: Offsets) -> list[tuple[Offsets, Offsets]]:
        count = min(len(self.sockets), len(offsets))
        cut = (np.array_split(array, count) for array in (offsets, lengths))
        return [(np.ascontiguousarray(a), np.ascontiguousarray(b)) for a, b in zip(*cut, strict=True)]

    def close(self) -> None:
        for stream in self.sockets:
            stream.close()
        self.threads.shutdown(wait=False, cancel_futures=True)


class SocketInitiator:
    """The initiator of the socket baseline. Its only framing is one byte that acknowledges a write."""

    def __init__(self, setup: Setup) -> None:
        self._streams = _Streams(setup)

    def connect(self, address: bytes) -> None:
        (port,) = _PORT.unpack(address)
        for _ in range(self._streams.setup.streams):
            stream = socket.create_connection(("127.0.0.1", port), 30)
            stream.settimeout(None)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._streams.sockets.append(stream)

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        return [self._move(self._streams.parts(batch.local, batch.lengths)) for batch in batches]

    def _move(self, parts: list[tuple[Offsets, Offsets]]) -> Move:
        memory = self._streams.setup.mine.array

        def move() -> None:
            pending = [
                self._streams.threads.submit(_write, stream, memory, *part)
                for stream, part in zip(self._streams.sockets[1:], parts[1:], strict=False)
            ]
            _write(self._streams.sockets[0], memory, *parts[0])
            for part in pending:
                part.result()

        return move

    def close(self) -> None:
        self._streams.close()


class SocketTarget:
    """The target of the socket baseline. It learns the page offsets out of band, so no descriptors are sent."""

    spins = False

    def __init__(self, setup: Setup) -> None:
        self._streams = _Streams(setup)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._busy: list[Future[None]] = []

    def listen(self) -> bytes:
        return _PORT.pack(self._listener.getsockname()[1])

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        while len(self._streams.sockets) < self._streams.setup.streams:
            stream, _ = self._listener.accept()
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._streams.sockets.append(stream)
        for done in self._busy:
            done.result(30)
        parts = [self._streams.parts(batch.remote, batch.lengths) for batch in batches]
        self._busy = [
            self._streams.threads.submit(self._serve, stream, [batch[index] for batch in parts if index < len(batch)], turns)
            for index, stream in enumerate(self._streams.sockets)
        ]

    def _serve(self, stream: socket.socket, parts: list[tuple[Offsets, Offsets]], turns: int) -> None:
        memory = self._streams.setup.mine.array
        for turn in range(turns * len(parts)):
            part = parts[turn % len(parts)]
            _core.limit_receive(stream.fileno(), memory, *part)
            stream.sendall(b"!")

    def step(self) -> None:
        """Do nothing; the stream threads serve requests."""

    def close(self) -> None:
        self._streams.close()
        self._listener.close()


def _write(stream: socket.socket, memory: npt.NDArray[np.uint8], offsets: Offsets, lengths: Offsets) -> None:
    _core.limit_send(stream.fileno(), memory, offsets, lengths)
    if not stream.recv(1):
        raise ConnectionResetError("the baseline target closed the connection")
