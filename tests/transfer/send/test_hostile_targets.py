"""What a peer that breaks every rule can do to a sender: fail its own hand-offs, with a typed error that names it."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path as FilePath

import pytest

from kvferry.config import PathPolicy
from kvferry.errors import (
    ChecksumMismatchError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    LayoutMismatchError,
    MemoryUnavailableError,
    OutOfBlocksError,
    PeerError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    StaleGrantError,
)
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.native.status import Status
from kvferry.transfer import engine as engine_module
from kvferry.transfer.protocol.sockets import (
    close_all,
    discard,
    read_frame,
    read_frame_with_descriptors,
    receive_into,
    send_with_descriptors,
)
from kvferry.transfer.protocol.wire import MAX_REGIONS, Fail, Frame, Identity, Refuse, Welcome, encode
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.types import BlockId, Epoch, GrantId, NodeAddress, Path, RequestId
from tests.support import linux
from tests.transfer.ferry_rig import FINGERPRINT, HOST, LAYOUT, PATIENCE, Rig, Source, address, nothing_left
from tests.transfer.native.native_rig import sealed

pytestmark = pytest.mark.usefixtures("plaintext")

TARGET = address("target")
IDENTITY = Identity(TARGET, LAYOUT, FINGERPRINT)
GRANT = Grant(GrantId(1), Epoch(1), RequestId("r"), (BlockId(0), BlockId(1)), 20, 0)
BLOCKS = [BlockId(0), BlockId(1)]

ONE_STREAM = TcpOptions(streams=1)

Play = Callable[[socket.socket], None]


class Impostor:
    """Listens, and plays ``play`` with the first who connects."""

    def __init__(self, play: Play) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self._play = play
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def ticket(self, target: NodeAddress = TARGET) -> Ticket:
        endpoint = DataEndpoint(HOST, "", f"127.0.0.1:{self.listener.getsockname()[1]}")
        return Ticket(GRANT, target, endpoint, LAYOUT, FINGERPRINT)

    def close(self) -> None:
        self._thread.join(PATIENCE)
        self.listener.close()

    def _run(self) -> None:
        sock, _ = self.listener.accept()
        with sock:
            self._play(sock)


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_module, "_CONNECT_SECONDS", PATIENCE)


@pytest.fixture
def source(tmp_path: FilePath) -> Iterator[Source]:
    rig = Rig(tmp_path)
    yield rig.source(PathPolicy.TCP, tcp=ONE_STREAM)
    rig.close()


@pytest.fixture
def impostor() -> Iterator[Callable[[Play], Impostor]]:
    made: list[Impostor] = []

    def make(play: Play) -> Impostor:
        made.append(Impostor(play))
        return made[-1]

    yield make
    for each in made:
        each.close()


def send(sock: socket.socket, *frames: Frame) -> None:
    sock.sendall(b"".join(encode(frame) for frame in frames))


def welcome(sock: socket.socket) -> None:
    read_frame(sock)
    send(sock, Welcome(IDENTITY))


def until_closed(sock: socket.socket) -> None:
    sock.settimeout(PATIENCE)
    try:
        while sock.recv(1 << 16):
            pass
    except ConnectionResetError:
        return


def answers(data: bytes) -> Play:
    def play(sock: socket.socket) -> None:
        read_frame(sock)
        sock.sendall(data)
        until_closed(sock)

    return play


@pytest.mark.parametrize(
    ("play", "error"),
    [
        (lambda sock: None, PeerUnavailableError),
        (lambda sock: read_frame(sock) and None, PeerUnavailableError),
        (answers(b"HTTP/1.1 400 Bad Request\r\n\r\n"), ProtocolError),
        (answers(encode(Fail(GrantId(1), Epoch(1), OutOfBlocksError("x")))), ProtocolError),
        (answers(encode(Welcome(replace(IDENTITY, address=address("target", 2))))), PeerUnavailableError),
        (answers(encode(Welcome(replace(IDENTITY, address=address("other"))))), PeerUnavailableError),
        (answers(encode(Welcome(replace(IDENTITY, layout=replace(LAYOUT, heads=9))))), LayoutMismatchError),
        (answers(encode(Refuse(IDENTITY, OutOfBlocksError("no more")))), OutOfBlocksError),
    ],
    ids=["closes", "closes after hello", "http", "fail", "restarted", "another node", "another layout", "refuses"],
)
def test_invalid_handshake_response_is_a_connect_error(
    source: Source, impostor: Callable[[Play], Impostor], play: Play, error: type[KvferryError]
) -> None:
    with pytest.raises(error) as caught:
        source.engine.open(impostor(play).ticket(), BLOCKS, PATIENCE)
    assert (caught.value.where.stage, caught.value.where.path) == (Stage.CONNECT, Path.TCP)
    assert caught.value.where.peer == str(TARGET)


def test_handshake_times_out_if_the_peer_never_responds(source: Source, impostor: Callable[[Play], Impostor]) -> None:
    with pytest.raises(PeerUnavailableError, match="did not respond"):
        source.engine.open(impostor(until_closed).ticket(), BLOCKS, 0.2)


# The native frames: a command of 72 bytes, a reply of 32.
COMMAND = struct.Struct("<IBBHQIIQII16sIIQ")
REPLY = struct.Struct("<IBBHQIIQ")
MAGIC = 0x3142564B
WRITE = 1
ACK = 1
DATA = 2
DIGEST_BYTES = 8


def reply(op: int, part: int = 0, status: int = 0, kind: int = ACK, magic: int = MAGIC, nbytes: int = 0) -> bytes:
    return sealed(REPLY.pack(magic, kind, status, 0, op, part, 0, nbytes))


def read_write(sock: socket.socket) -> int:
    """Take a write whole; its number."""
    head = bytearray(COMMAND.size)
    receive_into(sock, [memoryview(head)], PATIENCE)
    magic, kind, _, _, op, _, slices, *_, count, _, nbytes = COMMAND.unpack(head)
    assert (magic, kind, slices) == (MAGIC, WRITE, 1)
    discard(sock, 16 * count + nbytes + 2 * DIGEST_BYTES, PATIENCE)
    return int(op)


def files(*sizes: int) -> list[int]:
    made = []
    for size in sizes:
        fd = linux.memfd_create("region")
        os.ftruncate(fd, size)
        made.append(fd)
    return made


@pytest.mark.parametrize("num_files", [1, MAX_REGIONS + 1])
def test_sender_refuses_and_closes_unexpected_file_descriptors_in_a_handshake_response(
    tmp_path: FilePath, num_files: int
) -> None:
    rig = Rig(tmp_path)
    source = rig.source(PathPolicy.SHM)
    path = tmp_path / "impostor"
    with socket.socket(socket.AF_UNIX) as listener, nothing_left():
        listener.bind(str(path))
        listener.listen()

        def play() -> None:
            sock, _ = listener.accept()
            with sock:
                _, fds = read_frame_with_descriptors(sock, PATIENCE, 8)
                assert len(fds) == 4  # a ring's three, and the source's pool
                theirs = files(*range(num_files))
                send_with_descriptors(sock, encode(Welcome(IDENTITY)), theirs)
                close_all([*fds, *theirs])
                until_closed(sock)

        thread = threading.Thread(target=play)
        thread.start()
        ticket = Ticket(GRANT, TARGET, DataEndpoint(HOST, str(path), ""), LAYOUT, FINGERPRINT)
        with pytest.raises(ProtocolError) as caught:
            source.engine.open(ticket, BLOCKS, PATIENCE)
        assert (caught.value.where.stage, caught.value.where.peer) == (Stage.CONNECT, str(TARGET))
        assert caught.value.where.path is Path.SHM
        thread.join()
    rig.close()


def leave_after_a_write(sock: socket.socket) -> None:
    welcome(sock)
    read_write(sock)


def after_a_write(data: Callable[[int], bytes]) -> Play:
    """``data``: what to answer to the write of this number."""

    def play(sock: socket.socket) -> None:
        welcome(sock)
        sock.sendall(data(read_write(sock)))
        until_closed(sock)

    return play


@pytest.mark.parametrize(
    ("play", "error"),
    [
        (after_a_write(lambda op: reply(op + 1)), ProtocolError),
        (after_a_write(lambda op: reply(2**64 - 1)), ProtocolError),
        (after_a_write(lambda op: reply(op, part=1)), ProtocolError),
        (after_a_write(lambda op: reply(op, kind=DATA)), ProtocolError),
        (after_a_write(lambda op: reply(op, kind=77)), ProtocolError),
        (after_a_write(lambda op: reply(op, status=200)), ProtocolError),
        (after_a_write(lambda op: reply(op, magic=0)), ProtocolError),
        (after_a_write(lambda op: reply(op, status=Status.DAMAGED)), ChecksumMismatchError),
        (after_a_write(lambda op: reply(op, status=Status.STALE_WINDOW)), StaleGrantError),
        (after_a_write(lambda op: reply(op, status=Status.OUTSIDE_WINDOW)), ProtocolError),
        (after_a_write(lambda op: reply(op, status=Status.SOURCE_LOST)), MemoryUnavailableError),
        (leave_after_a_write, PeerUnavailableError),
    ],
    ids=[
        "another", "far", "no such part", "data", "no such kind", "no such status", "magic", "damaged",
        "stale", "outside", "source lost", "closes",
    ],
)  # fmt: skip
def test_invalid_reply_to_a_write_fails_the_handoff_with_an_error_that_names_the_peer(
    source: Source, impostor: Callable[[Play], Impostor], play: Play, error: type[KvferryError]
) -> None:
    handoff = source.engine.open(impostor(play).ticket(), BLOCKS, PATIENCE)
    assert handoff.ready(PagesReady(0, LAYOUT.layers, 0, 20))
    found = handoff.future.exception(PATIENCE)
    assert isinstance(found, error)
    assert isinstance(found, KvferryError)
    assert (found.where.stage, found.where.peer, found.where.path) == (Stage.HANDOFF, str(TARGET), Path.TCP)
    source.engine.close()  # ends the connections that are left, and with them the impostor's play


def test_unsolicited_acknowledgement_fails_the_open_hand_offs(source: Source, impostor: Callable[[Play], Impostor]) -> None:
    opened = threading.Event()

    def play(sock: socket.socket) -> None:
        welcome(sock)
        assert opened.wait(PATIENCE)
        sock.sendall(reply(1))
        until_closed(sock)

    handoff = source.engine.open(impostor(play).ticket(), BLOCKS, PATIENCE)
    opened.set()
    error = handoff.future.exception(PATIENCE)
    assert isinstance(error, PeerError)
    assert (error.where.stage, error.where.peer, error.where.path) == (Stage.HANDOFF, str(TARGET), Path.TCP)


def test_handoff_fails_at_its_deadline_if_the_peer_stops_reading_from_its_socket(
    source: Source, impostor: Callable[[Play], Impostor]
) -> None:
    """More than the kernel takes is on its way when the deadline comes: the sending thread is stuck in a send."""
    rig = Rig(FilePath())
    large = replace(LAYOUT, heads=32, head_dim=128, blocks=40)
    wide = rig.source(PathPolicy.TCP, large, tcp=ONE_STREAM)
    stop = threading.Event()

    def play(sock: socket.socket) -> None:
        read_frame(sock)
        send(sock, Welcome(replace(IDENTITY, layout=large)))
        stop.wait(PATIENCE)

    ticket = impostor(play).ticket()
    grant = replace(GRANT, tokens=640, blocks=tuple(BlockId(block) for block in range(40)))
    blocks = [BlockId(block) for block in range(40)]
    handoff = wide.engine.open(replace(ticket, grant=grant, layout=large), blocks, PATIENCE)
    handoff.ready(PagesReady(0, 3, 0, 640))
    handoff.deadline = wide.engine._clock.now() + 0.3  # not from the start: connecting may take longer
    handoff._link.carrier.wake()
    assert isinstance(handoff.future.exception(PATIENCE), DeadlineExceededError)
    rig.close()
    stop.set()


def test_handoff_with_too_few_or_out_of_range_source_blocks_is_refused(source: Source) -> None:
    ticket = Ticket(GRANT, TARGET, DataEndpoint(HOST, "", "127.0.0.1:1"), LAYOUT, FINGERPRINT)
    for blocks in ([BlockId(0)], [BlockId(0), BlockId(LAYOUT.blocks)], [BlockId(-1), BlockId(0)]):
        with pytest.raises(InternalError):
            source.engine.open(ticket, blocks, PATIENCE)
    with pytest.raises(DeadlineExceededError):
        source.engine.open(ticket, BLOCKS, 0.0)
