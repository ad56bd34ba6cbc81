"""A peer made by hand: it greets as it likes, and writes by a link of the native endpoint or by bytes of its own."""

from __future__ import annotations

import gc
import math
import os
import random
import socket
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol, Self

import numpy as np
import numpy.typing as npt

from kvferry.errors import KvferryError
from kvferry.handoff import DataEndpoint, Grant, PagesReady
from kvferry.native.status import Status, Verb
from kvferry.transfer import native
from kvferry.transfer.plan import extents
from kvferry.transfer.protocol.sockets import read_frame_with_descriptors, send_with_descriptors
from kvferry.transfer.protocol.wire import Frame, Hello, Identity, Refuse, Welcome, encode
from kvferry.transfer.regions import Bytes, Regions
from kvferry.types import Path
from tests.transfer.native.native_rig import sealed, with_digest
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, PATIENCE, SharedArena, Target, address

WHOLE = PagesReady(0, 3, 0, 16)
COMMAND = struct.Struct("<IBBHQIIQII16sIIQ")
MAGIC = 0x3142564B

Offsets = npt.NDArray[np.int64]


class Reachable(Protocol):
    """A target in this process, or what a daemon says of itself."""

    @property
    def endpoint(self) -> DataEndpoint: ...


class Writer:
    """A hand-made peer: greets as it likes, and writes by a link of the native endpoint or by bytes of its own.

    ``identity``: what it says of itself; by default what fits a :class:`Target`.
    """

    def __init__(self, target: Reachable, path: Path, identity: Identity | None = None) -> None:
        self.path = path
        self.target = target
        self.identity = identity or Identity(address("source"), LAYOUT, FINGERPRINT)
        self.arena = SharedArena(LAYOUT.pool_bytes, seed=8)
        self.regions = Regions(1)
        self.regions.register(self.arena.bytes, self.arena.fd)
        self.token = random.Random().randbytes(8).hex()
        self.ring = native.create_ring()
        self.sock = self.dial()
        self.ids = iter(range(1, 1000))
        self._link: native.Link | None = None

    def dial(self) -> socket.socket:
        if self.path is Path.TCP:
            host, _, port = self.target.endpoint.tcp.rpartition(":")
            sock = socket.create_connection((host, int(port)), timeout=PATIENCE)
            sock.settimeout(None)
            return sock
        sock = socket.socket(socket.AF_UNIX)
        sock.connect(self.target.endpoint.unix)
        return sock

    def hello(self, **changes: object) -> Hello:
        regions = self.regions.told(Path.SHM) if self.path is Path.SHM else ()
        return replace(Hello(self.identity, self.path, self.token, 0, regions), **changes)  # type: ignore[arg-type]

    def say(self, hello: Hello | None = None, fds: Sequence[int] | None = None) -> None:
        own = [*self.ring, self.arena.fd] if self.path is Path.SHM else []
        send_with_descriptors(self.sock, encode(hello or self.hello()), own if fds is None else fds)

    def answer(self) -> Frame | None:
        frame, fds = read_frame_with_descriptors(self.sock, PATIENCE, 64)
        for fd in fds:
            os.close(fd)
        return frame

    def greet(self) -> Writer:
        self.say()
        assert isinstance(self.answer(), Welcome)
        return self

    @property
    def link(self) -> native.Link:
        """A link of the endpoint over the connection, which was greeted."""
        if self._link is None:
            if self.path is Path.SHM:
                self._link = self.regions.endpoint.connect_shm(self.sock.fileno(), *self.ring)
            else:
                self._link = self.regions.endpoint.connect_tcp()
                self._link.add_stream(self.sock.fileno())
        return self._link

    def write(self, grant: Grant, span: PagesReady, places: PagesReady | None = None, cut: int = 0) -> Status:
        """Write where ``places`` (or else ``span``) lie in the grant's blocks, in the name of ``span``; how that ended.

        ``cut``: bytes that are left away at the end.
        """
        to = extents(LAYOUT, grant.blocks, places or span)
        return self.put(grant, span, to.offsets, to.lengths, cut)

    def put(self, grant: Grant, span: PagesReady, offsets: Offsets, lengths: Offsets, cut: int = 0) -> Status:
        """Bytes from the start of our arena to ``offsets``."""
        lengths = lengths.copy()
        lengths[-1] -= cut
        sources = np.cumsum(lengths) - lengths
        number = next(self.ids)
        taken = self.link.submit(
            number, Verb.WRITE, 0, grant.grant, grant.epoch, tag_of(span), 0, 0, sources, offsets, lengths, math.inf
        )
        assert taken is Status.OK
        ends = time.monotonic() + PATIENCE
        while time.monotonic() < ends:
            for batch, status, _, _ in self.link.poll(1.0):
                assert batch == number
                return Status(status)
        raise AssertionError("a write did not end")

    def is_cut_off(self) -> bool:
        """Whether the target has ended the link. By TCP it could still get streams, which nobody makes here."""
        self.link.poll(0.05)
        return self.link.ended or (self.path is Path.TCP and self.link.streams == 0)

    def note(self, data: bytes) -> None:
        assert self.link.note(data) is Status.OK
        self.link.poll(0.0)

    def close(self) -> None:
        self.sock.close()
        self.regions.close()
        for fd in self.ring:
            os.close(fd)
        self.arena.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def tag_of(span: PagesReady) -> bytes:
    return struct.pack("<4I", span.first_layer, span.layers, span.first_token, span.tokens)


def command(grant: Grant, span: PagesReady) -> tuple[bytes, int]:
    """A TCP command that writes ``span``, without its payload, and the bytes of that."""
    to = extents(LAYOUT, grant.blocks, span)
    head = COMMAND.pack(
        MAGIC, 1, 0, 0, 1, 0, 1, grant.grant, grant.epoch, 0, tag_of(span), len(to.offsets), 0, to.bytes
    )  # fmt: skip
    table = np.stack([to.offsets, to.lengths], axis=1).astype("<u8").tobytes()
    return sealed(head) + with_digest(table), to.bytes


def refused(writer: Writer) -> KvferryError:
    """The reason of the refusal, after which the connection is closed."""
    answer = writer.answer()
    assert isinstance(answer, Refuse)
    assert writer.answer() is None
    return answer.error


def landed(target: Target, grant: Grant) -> Bytes:
    """The bytes of the grant's first 16 tokens, in canonical order."""
    to = extents(LAYOUT, grant.blocks, WHOLE)
    return np.concatenate([target.arena.bytes[o : o + n] for o, n in zip(to.offsets, to.lengths, strict=True)])


def works(target: Target, path: Path) -> None:
    """Another peer is served as if nothing had been."""
    grant = target.gate.open(16)
    with Writer(target, path).greet() as writer:
        assert writer.write(grant, WHOLE) is Status.OK
        target.gate.wait_complete(grant)
        assert np.array_equal(landed(target, grant), writer.arena.bytes[: LAYOUT.block_bytes])
    target.gate.adopt(grant)


def open_descriptors() -> int:
    gc.collect()  # mappings that nobody refers to any more hold descriptors
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208


def eventually(condition: Callable[[], bool]) -> bool:
    """Whether ``condition()`` holds within some seconds."""
    ends = time.monotonic() + 10.0
    while not condition():
        if time.monotonic() > ends:
            return False
        time.sleep(0.005)
    return True
