"""Test harness for the native API: endpoint pairs, and raw peers that build frames themselves."""

from __future__ import annotations

import fcntl
import mmap
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from kvferry.native import core
from kvferry.native.status import EndpointEvent, EventKind, Status, TrafficNumber, Verb
from tests.support import linux
from tests.support.random_bytes import draw_bytes

PATIENCE = 30.0
"""Timeout in seconds for anything that is expected to happen."""

PATHS = ("shm", "tcp")
NO_TAG = bytes(16)
EPOCH = 7

MAGIC = 0x3142564B
COMMAND = struct.Struct("<IBBHQIIQII16sIIQ")
ANSWER = struct.Struct("<IBBHQIIQ")
WRITE = 1
NOTE = 3
BYE = 4
PAD = 5
ACK = 1

Bytes = npt.NDArray[np.uint8]
Words = npt.NDArray[np.uint64]
Memory = tuple[int, int, int, int, int]


def words(*numbers: int) -> Words:
    return np.array(numbers, dtype=np.uint64)


def command(kind: int, **fields: Any) -> bytes:
    """Encode a command independently of the code under test. Omitted fields are zero, apart from the magic number."""
    f = {
        "first": MAGIC,
        "flags": 0,
        "source": 0,
        "op": 0,
        "slice": 0,
        "slices": 0,
        "window": 0,
        "epoch": 0,
        "region": 0,
        "tag": NO_TAG,
    }
    f |= {"count": 0, "nbytes": 0}
    f |= fields
    head = COMMAND.pack(
        f["first"], kind, f["flags"], f["source"], f["op"], f["slice"], f["slices"], f["window"], f["epoch"], f["region"],
        f["tag"], f["count"], 0, f["nbytes"],
    )  # fmt: skip
    return sealed(head)


def sealed(head: bytes) -> bytes:
    """Return a command or reply with its check, given one whose check is zero."""
    return head[:-12] + struct.pack("<I", xxhash.xxh3_64_intdigest(head) & 0xFFFFFFFF) + head[-8:]


def with_digest(body: bytes) -> bytes:
    """Return a table of extents, a payload or a note as it is sent over TCP."""
    return body + struct.pack("<Q", xxhash.xxh3_64_intdigest(body))


def sealed_memory(size: int) -> tuple[int, Bytes]:
    fd = linux.memfd_create("kvferry-test", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
    os.ftruncate(fd, size)
    fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW)
    return fd, mapped(fd, size)


def mapped(fd: int, size: int) -> Bytes:
    return np.frombuffer(mmap.mmap(fd, size), dtype=np.uint8)


def fill(memory: Bytes, seed: int) -> None:
    memory[:] = draw_bytes(seed, len(memory))


def tcp_sockets() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        far, _ = listener.accept()
    for sock in (near, far):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return near, far


def until(condition: Callable[[], bool], what: str) -> None:
    """Poll until ``condition`` holds, and fail on timeout."""
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, f"timed out waiting for: {what}"
        time.sleep(0.002)


@dataclass
class Side:
    """An endpoint with one region backed by a sealed memfd. With ``copy_threads=1``, slices are copied in order."""

    size: int
    copy_threads: int = 0
    endpoint: Any = field(init=False)
    fd: int = field(init=False)
    memory: Bytes = field(init=False)
    region: int = field(init=False)
    seen: list[EndpointEvent] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.endpoint = core.Endpoint(self.copy_threads)
        self.fd, self.memory = sealed_memory(self.size)
        self.region = self.endpoint.register(self.memory)

    @property
    def memories(self) -> list[Memory]:
        return [(0, self.fd, 0, 0, self.size)]

    def open(self, window: int, *extents: tuple[int, int], epoch: int = EPOCH) -> None:
        """Open a window over ``extents``, or over the whole region by default."""
        pairs = np.array(extents or [(0, self.size)], dtype=np.uint64)
        self.endpoint.open_window(window, epoch, self.region, pairs[:, 0].copy(), pairs[:, 1].copy())

    def wait(self, kind: EventKind, **fields: Any) -> EndpointEvent:
        """Wait for the first matching event and consume it. Other events stay in ``seen``."""
        end = time.monotonic() + PATIENCE
        while True:
            for event in self.seen:
                if event.kind == kind and all(getattr(event, name) == value for name, value in fields.items()):
                    self.seen.remove(event)
                    return event
            assert time.monotonic() < end, f"no {kind.name} {fields}, but {self.seen}"
            self.look(0.5)

    def look(self, seconds: float = 0.0) -> list[EndpointEvent]:
        self.seen += [EndpointEvent(*event) for event in self.endpoint.events(seconds)]
        return self.seen

    def close_window(self, window: int) -> None:
        """Close a window and wait until it has quiesced."""
        if not self.endpoint.close_window(window):
            self.wait(EventKind.QUIET, window=window)

    def close(self) -> None:
        self.endpoint.close()
        os.close(self.fd)


@dataclass
class Pair:
    """An initiator and a target in this process, connected by one path."""

    path: str
    initiator: Side
    target: Side
    link: Any = None
    served: int = 0
    near: list[socket.socket] = field(default_factory=list)
    far: list[socket.socket] = field(default_factory=list)
    ring: tuple[int, int, int] | None = None
    results: dict[int, tuple[Status, int]] = field(default_factory=dict)
    last_batch: int = 0
    links: list[Any] = field(default_factory=list)
    mends: bool = False
    """Whether to replace failed streams, as the transfer engine does. Aborting a batch mid-frame can close its stream."""
    spares: list[int] = field(default_factory=list)
    """Replacement sockets that the target already serves but the link does not use yet."""

    def connect(self, streams: int = 2, *, serve: bool = True, max_unacked: int = 8 << 20) -> None:
        """Open a link. With ``serve=False``, the target ignores it until :meth:`serve` is called."""
        self.served = 0
        if self.path == "shm":
            near, far = socket.socketpair()
            self.ring = core.create_ring()
            self.link = self.initiator.endpoint.connect_shm(near.fileno(), *self.ring)
            self.near = [*self.near, near]
            self.far = [far]
        else:
            self.link = self.initiator.endpoint.connect_tcp(max_unacked)
            self.far = []
            for _ in range(streams):
                self.add_stream()
        self.links.append(self.link)
        if serve:
            self.serve()

    def add_stream(self) -> socket.socket:
        near, far = tcp_sockets()
        self.link.add_stream(near.fileno())
        self.near.append(near)
        self.far.append(far)
        return near

    def serve(self) -> int:
        """Hand all pending connections to the target and return its link ID."""
        for sock in self.far:
            if self.path == "shm":
                assert self.ring is not None
                self.served = self.target.endpoint.serve_shm(sock.fileno(), *self.ring, self.initiator.memories)
            else:
                self.served = self.target.endpoint.serve_tcp(self.served, sock.fileno())
            sock.close()
        self.far.clear()
        self.close_shm_fds()
        return self.served

    def close_shm_fds(self) -> None:
        """Close the shm descriptors that the endpoints have duplicated."""
        if self.path == "shm":
            for sock in self.near:
                sock.close()
            self.near.clear()
            if self.ring is not None:
                for fd in self.ring:
                    os.close(fd)
            self.ring = None

    def submit(
        self,
        verb: Verb,
        local: Words | Sequence[int],
        remote: Words | Sequence[int],
        lengths: Words | Sequence[int],
        *,
        window: int = 1,
        epoch: int = EPOCH,
        tag: bytes = NO_TAG,
        local_region: int | None = None,
        remote_region: int | None = None,
        seconds: float = PATIENCE,
        traffic: int = TrafficNumber.HANDOFF,
        batch: int | None = None,
        steps: tuple[Words, Words] | None = None,
    ) -> Status:
        """Submit a batch and, if it is accepted, store its ID in ``last_batch``. ``steps`` is (local, remote)."""
        number = self.last_batch + 1 if batch is None else batch
        status = self.link.submit(
            number,
            int(verb),
            traffic,
            window,
            epoch,
            tag,
            self.initiator.region if local_region is None else local_region,
            self.target.region if remote_region is None else remote_region,
            np.asarray(local, dtype=np.uint64),
            np.asarray(remote, dtype=np.uint64),
            np.asarray(lengths, dtype=np.uint64),
            time.monotonic() + seconds,
            *(steps or ()),
        )
        if status == Status.OK:
            self.last_batch = number
        return Status(status)

    def wait(self, *batches: int) -> list[Status]:
        """Wait for the batches and return their statuses. Every completion seen meanwhile goes into ``results``."""
        end = time.monotonic() + PATIENCE
        while any(batch not in self.results for batch in batches):
            assert time.monotonic() < end, f"batches {batches} do not end: {self.results}"
            self.poll(0.5)
        return [self.results[batch][0] for batch in batches]

    def poll(self, seconds: float) -> None:
        for batch, status, nbytes, taken in self.link.poll(seconds):
            assert batch not in self.results, "a batch completes once"
            assert taken >= 0
            self.results[batch] = (Status(status), nbytes)
        if self.mends and not self.link.ended:
            self.mend()

    def mend(self) -> None:
        for _ in range(self.link.broken_streams()):
            if self.spares:
                self.link.add_stream(self.spares.pop())
                continue
            self.add_stream()
            if self.served:
                self.serve()

    def polled(self, seconds: float) -> Pair:
        """Poll and return ``self``, for use in conditions."""
        self.poll(seconds)
        return self

    def move(self, verb: Verb, local: Any, remote: Any, lengths: Any, **options: Any) -> Status:
        """Submit a batch and return either its rejection or its final status."""
        status = self.submit(verb, local, remote, lengths, **options)
        return status if status != Status.OK else self.wait(self.last_batch)[0]

    def close_fds(self) -> None:
        """Close the harness's own copies of all connection descriptors."""
        for sock in self.near + self.far:
            sock.close()
        self.near = []
        self.far = []
        self.close_shm_fds()

    def close(self) -> None:
        self.close_fds()
        self.initiator.close()
        self.target.close()


class RawInitiator:
    """An initiator that sends arbitrary bytes and shares no protocol code with the core."""

    def __init__(self, path: str, target: Side, size: int = 1 << 20) -> None:
        self.path = path
        self.target = target
        self.fd, self.memory = sealed_memory(size)
        self.head = 0
        if path == "tcp":
            self.sock, far = tcp_sockets()
            self.served = target.endpoint.serve_tcp(0, far.fileno())
        else:
            self.sock, far = socket.socketpair()
            self.ring_fd, self.sq_event, self.cq_event = core.create_ring()
            self.ring = mmap.mmap(self.ring_fd, os.fstat(self.ring_fd).st_size)
            self.sq_bytes, self.cq_entries = struct.unpack_from("<II", self.ring, 12)
            memories = [(0, self.fd, 0, 0, size)]
            self.served = target.endpoint.serve_shm(far.fileno(), self.ring_fd, self.sq_event, self.cq_event, memories)
        far.close()

    def say(self, data: bytes) -> None:
        """Append raw bytes to the stream or ring, ignoring a connection that the target has closed."""
        if self.path == "tcp":
            try:
                self.sock.sendall(data)
            except OSError:
                return
        else:
            self.poke(data)
            self.publish(len(data))

    def poke(self, data: bytes, at: int | None = None) -> None:
        begin = 4096 + (self.head if at is None else at) % self.sq_bytes
        self.ring[begin : begin + len(data)] = data

    def store_word(self, offset: int, value: int) -> None:
        """Store atomically. ``struct.pack_into`` zeroes the word first, and a polling target would see the position go back."""
        with memoryview(self.ring).cast("Q") as words:
            words[offset // 8] = value

    def publish(self, nbytes: int) -> None:
        self.head = (self.head + nbytes) % (1 << 64)
        self.store_word(64, self.head)
        os.eventfd_write(self.sq_event, 1)

    def write(self, op: int, extents: Sequence[tuple[int, int, int]], payload: bytes | None = None, **fields: Any) -> None:
        """Send a WRITE whose extents are (source offset, destination offset, length)."""
        total = sum(length for _, _, length in extents)
        options = {"slices": 1, "window": 1, "epoch": EPOCH, "region": self.target.region, "count": len(extents), "nbytes": total}
        options |= {"op": op} | fields
        if self.path == "tcp":
            body = b"".join(struct.pack("<QQ", to, length) for _, to, length in extents)
            data = b"".join(self.memory[of : of + length].tobytes() for of, _, length in extents) if payload is None else payload
            is_partial = len(data) < total
            self.say(command(WRITE, **options) + with_digest(body) + (data if is_partial else with_digest(data)))
        else:
            body = b"".join(struct.pack("<QQQ", *extent) for extent in extents)
            size = COMMAND.size + len(body)
            self.say(command(WRITE, first=size, **options) + body)

    def answer(self) -> tuple[int, int, int, int]:
        """Return (kind, status, op, nbytes) of the next reply."""
        if self.path == "tcp":
            self.sock.settimeout(PATIENCE)
            data = b""
            while len(data) < ANSWER.size:
                got = self.sock.recv(ANSWER.size - len(data))
                if not got:
                    raise ConnectionResetError
                data += got
        else:
            tail = struct.unpack_from("<Q", self.ring, 320)[0]
            until(lambda: struct.unpack_from("<Q", self.ring, 256)[0] > tail, "an answer")
            data = self.ring[4096 + self.sq_bytes + tail % self.cq_entries * ANSWER.size :][: ANSWER.size]
            self.store_word(320, tail + 1)
        _, kind, status, _, op, _, _, nbytes = ANSWER.unpack(data)
        return kind, status, op, nbytes

    def hang_up(self) -> None:
        try:
            self.sock.shutdown(socket.SHUT_RDWR)
        except OSError:  # The target closed first.
            return

    def close(self) -> None:
        self.sock.close()
        os.close(self.fd)
        if self.path == "shm":
            self.ring.close()
            for fd in (self.ring_fd, self.sq_event, self.cq_event):
                os.close(fd)


class Child:
    """An endpoint in a subprocess that tests can stop or kill. See ``native_child``."""

    def __init__(self, role: str, path: str, fds: Sequence[int], sizes: Sequence[int]) -> None:
        arguments = [role, path, ",".join(map(str, fds)), ",".join(map(str, sizes))]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.transfer.native.native_child", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=tuple(fds),
            cwd=Path(__file__).parents[3],
            text=True,
        )

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def say(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text + "\n")
        self.process.stdin.flush()

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def stop(self) -> None:
        """Send SIGSTOP and wait until all threads have actually stopped."""
        self.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout):
            if stream is not None:
                stream.close()


def pages_of(size: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the offsets and lengths of the 64 KiB pages that cover a buffer."""
    offsets = np.arange(0, size, 65536, dtype=np.uint64)
    return offsets, np.full(len(offsets), 65536, dtype=np.uint64)
