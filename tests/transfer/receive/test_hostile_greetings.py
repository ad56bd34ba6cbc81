"""What a peer can do to a receiver before it is let in: be refused, by name, and leave nothing behind."""

from __future__ import annotations

import fcntl
import logging
import os
import random
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np
import pytest

from kvferry.errors import (
    CancelledByCallerError,
    KvferryError,
    LayoutMismatchError,
    PeerUnavailableError,
    ProtocolError,
    VersionMismatchError,
)
from kvferry.handoff import PagesReady
from kvferry.native.status import Status
from kvferry.node import Port, RefusalCount
from kvferry.transfer import receiver
from kvferry.transfer.grants import GrantState, writable
from kvferry.transfer.protocol.wire import HEAD_BYTES, Fail, Identity, Refuse, Welcome, encode
from kvferry.types import Epoch, GrantId, Path, Verify
from tests.support import linux
from tests.transfer.hand_made import WHOLE, Writer, eventually, landed, refused, works
from tests.transfer.handshake_frames import MAGIC, build_frame
from tests.transfer.transports.target_rig import FINGERPRINT, LAYOUT, Target, address

pytestmark = pytest.mark.usefixtures("plaintext")

PATHS = pytest.mark.parametrize("path", [Path.SHM, Path.TCP], ids=lambda path: path.value)


@pytest.fixture
def target(tmp_path: FilePath) -> Iterator[Target]:
    made = Target.make(tmp_path)
    yield made
    made.close()


@PATHS
@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"KVFY99" + bytes(6),
        MAGIC + struct.pack("<HI", 99, 0),
        MAGIC + struct.pack("<HI", 1, 2**32 - 1),
        build_frame(1, b"[1,2]"),
        build_frame(1, b"[" * 60_000),
        encode(Fail(GrantId(1), Epoch(1), CancelledByCallerError("no"))),
    ],
    ids=["http", "version", "type", "length", "json", "nesting", "no hello"],
)
def test_invalid_handshake_is_refused(target: Target, path: Path, data: bytes) -> None:
    with Writer(target, path) as writer:
        writer.sock.sendall(data)
        assert isinstance(refused(writer), VersionMismatchError if b"KVFY99" in data else ProtocolError)


@PATHS
@pytest.mark.parametrize("greets", [False, True], ids=["at once", "after the greeting"])
def test_random_bytes_from_a_peer_change_no_memory_and_the_receiver_keeps_serving(
    target: Target, path: Path, greets: bool
) -> None:
    chooser = random.Random(6)
    before = target.arena.bytes.copy()
    for _ in range(10):
        with Writer(target, path) as writer:
            if greets:
                writer.greet()
            some = encode(Fail(GrantId(1), Epoch(1), CancelledByCallerError("no")))[: chooser.randint(0, HEAD_BYTES)]
            writer.sock.sendall(some + chooser.randbytes(chooser.randint(1, 3000)))
            with suppress(OSError):  # ended already
                writer.sock.shutdown(socket.SHUT_WR)
            if not greets:
                assert isinstance(writer.answer(), Refuse | None)
    assert np.array_equal(target.arena.bytes, before)
    works(target, path)


def test_shared_memory_handshake_is_refused_on_a_tcp_socket_and_vice_versa(target: Target) -> None:
    with Writer(target, Path.SHM) as writer:
        writer.say(fds=[])
        assert "0 descriptors" in refused(writer).why
    with Writer(target, Path.SHM) as writer:
        writer.say(writer.hello(path=Path.TCP))
        assert isinstance(refused(writer), ProtocolError)
    with Writer(target, Path.TCP) as writer:
        writer.say(writer.hello(path=Path.SHM))
        assert isinstance(refused(writer), ProtocolError)


@PATHS
def test_peer_with_an_incompatible_layout_is_refused_with_each_differing_field(target: Target, path: Path) -> None:
    with Writer(target, path) as writer:
        writer.identity = replace(writer.identity, layout=replace(LAYOUT, head_dim=8))
        writer.say()
        error = refused(writer)
        assert isinstance(error, LayoutMismatchError)
        assert "head_dim" in error.why


@PATHS
@pytest.mark.parametrize(
    ("share", "named"),
    [
        ({"heads": 1, "tp_size": 2, "tp_rank": 1}, "heads [1, 2) on the peer"),
        ({"layers": 2, "first_layer": 1}, "layers [1, 3), heads [0, 2) on the peer"),
    ],
    ids=["heads", "layers"],
)
def test_a_rank_that_holds_another_part_of_the_model_is_refused(
    tmp_path: FilePath, path: Path, share: dict[str, int], named: str
) -> None:
    layout = replace(LAYOUT, heads=1, tp_size=2, layers=1, layers_after=2)
    with closing(Target.make(tmp_path, layout)) as target, Writer(target, path) as writer:
        writer.identity = replace(writer.identity, layout=replace(LAYOUT, **share))  # type: ignore[arg-type]
        writer.say()
        error = refused(writer)
        assert isinstance(error, LayoutMismatchError)
        assert named in error.why


@PATHS
def test_peer_without_checksums_is_refused_under_full_verification(tmp_path: FilePath, path: Path) -> None:
    with closing(Target.make(tmp_path, verify=Verify.FULL)) as target:
        with Writer(target, path) as writer:
            writer.say(writer.hello(checksums=False))
            assert isinstance(refused(writer), VersionMismatchError)
        assert target.receiver._refusals.counts() == (RefusalCount(Port.DATA, "version_mismatch", 1),)
        works(target, path)


@PATHS
def test_receiver_that_spot_checks_transfers_logs_a_peer_without_checksum_support(
    tmp_path: FilePath, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(Target.make(tmp_path, verify=Verify.SAMPLED)) as target, Writer(target, path) as writer:
        writer.say(writer.hello(checksums=False))
        assert isinstance(writer.answer(), Welcome)
    [told] = [record.message for record in caplog.records if "skipping checksum verification" in record.message]
    assert str(writer.identity.address) in told


def pipe() -> int:
    reading, writing = os.pipe()
    os.close(writing)
    return reading


def memfd(nbytes: int, seals: int = 0) -> int:
    fd = linux.memfd_create("test", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
    os.ftruncate(fd, nbytes)
    fcntl.fcntl(fd, linux.F_ADD_SEALS, seals)
    return fd


def write_only() -> int:
    fd = memfd(LAYOUT.pool_bytes)
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY)
    finally:
        os.close(fd)


def identify_file(fd: int) -> tuple[object, ...]:
    """All eventfds have the same inode, but each has an ID."""
    status = os.fstat(fd)
    lines = FilePath(f"/proc/self/fdinfo/{fd}").read_text().splitlines()
    return status.st_dev, status.st_ino, *(line for line in lines if line.startswith("eventfd-id"))


def find_duplicates(fds: list[int]) -> set[int]:
    """Return this process's descriptors of the files ``fds``. Its others depend on the threads and garbage of earlier tests."""
    files = set(map(identify_file, fds))
    found = set()
    for entry in FilePath("/proc/self/fd").iterdir():
        with suppress(OSError):  # It was closed meanwhile.
            if identify_file(int(entry.name)) in files:
                found.add(int(entry.name))
    return found


UNFIT = {
    "a pipe for the ring": (0, pipe),
    "an arena for the ring": (0, lambda: memfd(1 << 20, linux.F_SEAL_SHRINK)),
    "a ring that can be cut": (0, lambda: memfd(1 << 21)),
    "an empty ring": (0, lambda: memfd(0, linux.F_SEAL_SHRINK)),
    "a pipe for an event": (1, pipe),
    "a file for an event": (2, lambda: memfd(8)),
    "a pipe for an arena": (3, pipe),
    "a socket for an arena": (3, lambda: socket.socket(socket.AF_UNIX).detach()),
    "a directory for an arena": (3, lambda: os.open("/", os.O_RDONLY)),
    "an arena that is too small": (3, lambda: memfd(LAYOUT.pool_bytes - 1)),
}


@pytest.mark.parametrize("name", UNFIT)
def test_invalid_file_descriptors_in_a_shared_memory_handshake_are_refused_and_closed(target: Target, name: str) -> None:
    place, make = UNFIT[name]
    with Writer(target, Path.SHM) as writer, ExitStack() as stack:
        passed = [*writer.ring, writer.arena.fd]
        passed[place] = make()
        stack.callback(os.close, passed[place])
        own = find_duplicates(passed)
        writer.say(fds=passed)
        assert isinstance(refused(writer), ProtocolError)
        assert eventually(lambda: find_duplicates(passed) <= own)
    assert eventually(lambda: not target.receiver._handshakes)
    works(target, Path.SHM)


@pytest.mark.parametrize("count", [1, 2, 3, 5, 60])
def test_shm_handshake_with_the_wrong_number_of_file_descriptors_is_refused(target: Target, count: int) -> None:
    with Writer(target, Path.SHM) as writer:
        writer.say(fds=([*writer.ring] + [writer.arena.fd] * count)[:count])
        assert isinstance(refused(writer), ProtocolError)
    works(target, Path.SHM)


def file_on(directory: str) -> int:
    with tempfile.TemporaryFile(dir=directory) as file:
        file.truncate(LAYOUT.pool_bytes)
        return os.dup(file.fileno())


@pytest.mark.parametrize(
    "make",
    [
        lambda: memfd(LAYOUT.pool_bytes, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW),
        lambda: memfd(LAYOUT.pool_bytes),
        lambda: file_on("/dev/shm"),
        lambda: file_on("/tmp"),
    ],
    ids=["sealed", "unsealed", "tmpfs", "disk"],
)
def test_shared_memory_write_works_from_a_memfd_a_tmpfs_file_or_a_disk_file(target: Target, make: Callable[[], int]) -> None:
    with Writer(target, Path.SHM) as writer:
        fd = make()
        os.pwrite(fd, writer.arena.bytes.tobytes(), 0)
        writer.say(fds=[*writer.ring, fd])
        os.close(fd)
        assert isinstance(writer.answer(), Welcome)
        grant = target.gate.open(16)
        assert writer.write(grant, WHOLE) is Status.OK
        assert np.array_equal(landed(target, grant), writer.arena.bytes[: LAYOUT.block_bytes])


def test_sender_that_truncates_its_shared_memory_fails_its_write_without_harming_the_receiver(target: Target) -> None:
    """A mapping of it would kill us with SIGBUS."""
    with Writer(target, Path.SHM) as writer:
        cut = memfd(LAYOUT.pool_bytes)
        writer.say(fds=[*writer.ring, cut])
        assert isinstance(writer.answer(), Welcome)
        os.ftruncate(cut, 0)
        os.close(cut)
        before = target.arena.bytes.copy()
        grant = target.gate.open(16)
        assert writer.write(grant, WHOLE) is Status.SOURCE_LOST
        after = target.arena.bytes.copy()
        owed = writable(LAYOUT, grant)
        for start, length in zip(owed.offsets.tolist(), owed.lengths.tolist(), strict=True):
            after[start : start + length] = before[start : start + length]
        assert np.array_equal(after, before)
        assert target.gate.state(grant) is GrantState.GRANTED
    works(target, Path.SHM)


def test_shm_write_is_refused_if_the_sender_passed_a_write_only_file_descriptor(target: Target) -> None:
    with Writer(target, Path.SHM) as writer:
        fd = write_only()
        writer.say(fds=[*writer.ring, fd])
        os.close(fd)
        match writer.answer():
            case Refuse(_, error):
                assert isinstance(error, ProtocolError)
            case _:
                assert writer.write(target.gate.open(16), WHOLE) is Status.SOURCE_LOST


# Streams


def test_second_tcp_connection_can_join_a_link_by_presenting_the_links_session_token(target: Target) -> None:
    with Writer(target, Path.TCP).greet() as writer:
        link = writer.link
        other = Writer(target, Path.TCP)
        other.token = writer.token
        with other:
            other.say(other.hello(stream=1))
            assert isinstance(other.answer(), Welcome)
            link.add_stream(other.sock.fileno())
            grant = target.gate.open(160)
            assert writer.write(grant, PagesReady(0, 3, 0, 160)) is Status.OK
            target.gate.wait_complete(grant)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"stream": 0}, ProtocolError),
        ({"stream": 1, "identity": Identity(address("source", 2), LAYOUT, FINGERPRINT)}, ProtocolError),
        ({"stream": 1, "identity": Identity(address("source"), replace(LAYOUT, blocks=3), FINGERPRINT)}, ProtocolError),
        ({"stream": 1, "link": "0" * 16}, PeerUnavailableError),
    ],
    ids=["first again", "another life", "another pool", "unknown"],
)
def test_tcp_stream_whose_handshake_does_not_match_an_existing_link_is_refused(
    target: Target, changes: dict[str, object], error: type[KvferryError]
) -> None:
    with Writer(target, Path.TCP).greet() as writer, Writer(target, Path.TCP) as other:
        other.token = writer.token
        other.say(other.hello(**changes))
        assert type(refused(other)) is error
        assert writer.write(target.gate.open(16), WHOLE) is Status.OK


def test_new_tcp_stream_cannot_join_a_link_that_has_ended(target: Target) -> None:
    with Writer(target, Path.TCP).greet() as writer, Writer(target, Path.TCP) as other:
        grant = target.gate.open(32)
        assert writer.write(grant, WHOLE) is Status.OK
        writer.link.end()
        target.gate.wait_failed(grant)
        other.token = writer.token
        other.say(other.hello(stream=1))
        assert isinstance(refused(other), PeerUnavailableError)


@PATHS
def test_many_silent_connections_do_not_keep_others_out(target: Target, path: Path) -> None:
    with ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(Writer(target, path))
        works(target, path)


def is_let_in(writer: Writer) -> bool:
    with suppress(ConnectionError):  # closed before it was read
        writer.say()
        return isinstance(writer.answer(), Welcome)
    return False


@PATHS
def test_number_of_connections_is_bounded(
    target: Target, path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(receiver, "_MAX_CONNECTIONS", 4)
    with ExitStack() as stack, caplog.at_level(logging.WARNING):
        let_in = sum(is_let_in(stack.enter_context(Writer(target, path))) for _ in range(7))
        assert 2 <= let_in <= 4  # a link counts twice while its greeting is ending
        assert "limit of 4 connections" in caplog.text

    def another_is_let_in() -> bool:
        with Writer(target, path) as writer:
            return is_let_in(writer)

    assert eventually(another_is_let_in)


NO_THREADS = """
import resource, socket
from kvferry.transfer import native
endpoint = native.Endpoint(1)
_, far = socket.socketpair()
pages = int(open("/proc/self/statm").read().split()[0])
resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + (4 << 20),) * 2)  # less than a thread's stack
try:
    endpoint.serve_tcp(0, far.fileno())
except OSError:
    (ended,) = endpoint.events(10.0)
    endpoint.close()
    print("closed")
"""


def test_connection_is_closed_if_no_thread_can_be_started() -> None:
    done = subprocess.run([sys.executable, "-c", NO_THREADS], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "closed\n", done.stderr
