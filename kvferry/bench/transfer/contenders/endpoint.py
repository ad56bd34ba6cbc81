"""The kvferry contender at transport level: two endpoints, one link, and exactly the write windows that a grant would open."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import socket
import struct
import threading
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from kvferry.bench.transfer.contenders.base import Move, Setup
from kvferry.bench.transfer.contenders.rails import Rails
from kvferry.bench.transfer.workload import Pages
from kvferry.transfer.native import Endpoint, Link, Status, Verb, create_ring
from kvferry.transfer.native.verbs import connect_verbs
from kvferry.transfer.protocol.sockets import parse_host_port, set_options
from kvferry.types import Path

_NUMBER = struct.Struct("<Q")
_EPOCH = 1
_TAG = bytes(16)
_HANDOFF = 0
_REGION = 0
_MAPPED = 0
_RING_FDS = 3
_WAIT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class _Batch:
    code: int
    window: int
    pages: Pages


class KvferryInitiator:
    """Transfers a batch by calling ``submit`` and then polling the link until the batch completes."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._endpoint = Endpoint(setup.threads)
        self._endpoint.register(setup.mine.array)
        self._rails = Rails.of(setup)
        self._batch_ids = itertools.count(1)
        self._link: Link

    def connect(self, address: bytes) -> None:
        if self._setup.path is Path.SHM:
            self._connect_shm(address.decode())
        elif self._rails is not None:
            self._connect_rdma(self._rails, address)
        else:
            self._connect_tcp(address)

    def _connect_shm(self, path: str) -> None:
        ring = create_ring()
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as stream:
            stream.connect(path)
            socket.send_fds(stream, [_NUMBER.pack(os.getpid())], list(ring))
            stream.recv(_NUMBER.size, socket.MSG_WAITALL)
            self._link = self._endpoint.connect_shm(stream.fileno(), *ring)
        for fd in ring:
            os.close(fd)

    def _connect_rdma(self, rails: Rails, address: bytes) -> None:
        self._link = link = connect_verbs(self._endpoint)
        number = 0
        for _ in range(self._setup.streams):
            with _dial(address) as stream:
                number = rails.connect(link, number, stream)

    def _connect_tcp(self, address: bytes) -> None:
        self._link = self._endpoint.connect_tcp()
        link = 0
        for _ in range(self._setup.streams):
            with _dial(address) as stream:
                stream.sendall(_NUMBER.pack(link))
                (link,) = _NUMBER.unpack(stream.recv(_NUMBER.size, socket.MSG_WAITALL))
                self._link.add_stream(stream.fileno())

    def prepare(self, number: int, batches: Sequence[Pages]) -> list[Move]:
        prepared = [_Batch(Verb.WRITE, number, batch) for batch in batches]
        return [functools.partial(self._move, batch) for batch in prepared]

    def _move(self, batch: _Batch) -> None:
        number = self._submit(batch)
        while True:
            for done, status, _, _ in self._link.poll(_WAIT_SECONDS):
                if status:
                    raise RuntimeError(f"a batch failed with status {Status(status).name}")
                if done == number:
                    return

    def _submit(self, batch: _Batch) -> int:
        number = next(self._batch_ids)
        pages = batch.pages
        status = self._link.submit(
            number,
            batch.code,
            _HANDOFF,
            batch.window,
            _EPOCH,
            _TAG,
            _REGION,
            _REGION,
            pages.local,
            pages.remote,
            pages.lengths,
            math.inf,
        )
        if status:
            raise RuntimeError(f"the link rejected a batch with status {Status(status).name}")
        return number

    def close(self) -> None:
        self._link.end()
        self._endpoint.close()


class KvferryTarget:
    """Serves one link from the endpoint's threads. A Python thread drains the endpoint's events, as in a daemon."""

    spins = False

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._endpoint = Endpoint(setup.threads)
        self._endpoint.register(setup.mine.array)
        self._rails = Rails.of(setup)
        self._window = 0
        self._closed = False
        self._listener: socket.socket
        self._events = threading.Thread(target=self._drain_events, daemon=True)

    def listen(self) -> bytes:
        if self._setup.path is Path.SHM:
            socket_path = str(self._setup.directory / f"{os.getpid()}.sock")
            self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self._listener.bind(socket_path)
            self._listener.listen()
            address = socket_path.encode()
        else:
            end = self._setup.end
            self._listener = end.listen() if end is not None else socket.create_server(("127.0.0.1", 0))
            host, port = self._listener.getsockname()[:2]
            address = f"[{host}]:{port}".encode()
        threading.Thread(target=self._accept, daemon=True).start()
        self._events.start()
        return address

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # The listener was closed.
            while True:
                stream, _ = self._listener.accept()
                with stream:
                    set_options(stream)
                    self._handshake(stream)

    def _handshake(self, stream: socket.socket) -> None:
        if self._setup.path is Path.SHM:
            data, ring, _, _ = socket.recv_fds(stream, _NUMBER.size, _RING_FDS)
            memories = [_describe_remote_memory(self._setup, *_NUMBER.unpack(data))]
            ring_fd, submitted, completed = ring
            link = self._endpoint.serve_shm(stream.fileno(), ring_fd, submitted, completed, memories)
            stream.sendall(_NUMBER.pack(link))
            for fd in ring:
                os.close(fd)
            return
        if self._rails is not None:
            self._rails.serve(self._endpoint, stream)
            return
        (link_id,) = _NUMBER.unpack(stream.recv(_NUMBER.size, socket.MSG_WAITALL))
        # The initiator sends nothing until it has the link ID, so it is safe to reply after handing the socket to the endpoint.
        stream.sendall(_NUMBER.pack(self._endpoint.serve_tcp(link_id, stream.fileno())))

    def _drain_events(self) -> None:
        while not self._closed:
            self._endpoint.events(1.0)

    def prepare(self, number: int, batches: Sequence[Pages], turns: int) -> None:
        if self._window:
            self._endpoint.close_window(self._window)
            self._window = 0
        offsets, lengths = (np.concatenate(arrays) for arrays in zip(*((b.remote, b.lengths) for b in batches), strict=True))
        self._endpoint.open_window(number, _EPOCH, _REGION, offsets, lengths)
        self._window = number

    def step(self) -> None:
        """Do nothing; the endpoint's threads serve requests."""

    def close(self) -> None:
        self._closed = True
        self._listener.close()
        self._endpoint.wake()
        self._events.join(5)
        self._endpoint.close()


def _dial(address: bytes) -> socket.socket:
    stream = socket.create_connection(parse_host_port(address.decode()), 30)
    stream.settimeout(None)
    set_options(stream)
    return stream


def _describe_remote_memory(setup: Setup, pid: int) -> tuple[int, int, int, int, int]:
    """Describe the remote region, a sealed memfd, as (kind, file descriptor, PID, remote address, size)."""
    return (_MAPPED, setup.theirs.fd, pid, 0, setup.theirs.size)
