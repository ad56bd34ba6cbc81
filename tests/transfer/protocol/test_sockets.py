"""Whole messages over a real socket pair: in any pieces, bounded in time."""

from __future__ import annotations

import os
import random
import socket
import threading
from collections.abc import Iterator

import pytest

from kvferry.errors import ProtocolError
from kvferry.transfer.protocol.sockets import (
    close_all,
    discard,
    hang_up,
    parse_host_port,
    read_frame,
    read_frame_with_descriptors,
    receive_into,
    send_all,
    send_with_descriptors,
    set_options,
)
from kvferry.transfer.protocol.wire import Fail, encode
from kvferry.types import Epoch, GrantId

FAIL = encode(Fail(GrantId(5), Epoch(2), ProtocolError("what", why="why")))

Pair = tuple[socket.socket, socket.socket]


def tcp_pair() -> Pair:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname())
        other, _ = listener.accept()
    return one, other


@pytest.fixture(params=["unix", "tcp"])
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    both = socket.socketpair() if request.param == "unix" else tcp_pair()
    for sock in both:
        set_options(sock)
    yield both
    for sock in both:
        sock.close()


def pieces(data: memoryview, seed: int, largest: int) -> list[memoryview]:
    chooser = random.Random(seed)
    cut = []
    at = 0
    while at < len(data):
        size = chooser.randint(1, largest)
        cut.append(data[at : at + size])
        at += size
    return cut


@pytest.mark.parametrize("largest", [3, 4000, 2_000_000])
def test_bytes_arrive_in_order_however_the_send_and_receive_buffers_are_split(pair: Pair, largest: int) -> None:
    """Also in more pieces than one system call takes, and with more bytes than the kernel holds."""
    size = min(3_000_000, largest * 20_000)
    data = random.Random(1).randbytes(size)
    target = bytearray(size)
    sender = threading.Thread(target=send_all, args=(pair[0], pieces(memoryview(data), 2, largest)))
    sender.start()
    receive_into(pair[1], pieces(memoryview(target), 3, largest), 30)
    sender.join()
    assert bytes(target) == data


def test_frame_that_arrives_one_byte_at_a_time_is_decoded(pair: Pair) -> None:
    data = FAIL

    def drip() -> None:
        for byte in data:
            pair[0].send(bytes([byte]))

    sender = threading.Thread(target=drip)
    sender.start()
    frame = read_frame(pair[1])
    sender.join()
    assert isinstance(frame, Fail)
    assert frame.grant == 5


def test_receive_fails_at_its_timeout(pair: Pair) -> None:
    pair[0].send(b"abc")
    with pytest.raises(TimeoutError):
        receive_into(pair[1], [memoryview(bytearray(4))], 0.05)
    with pytest.raises(TimeoutError):
        receive_into(pair[1], [memoryview(bytearray(4))], 0)
    with pytest.raises(TimeoutError):
        read_frame(pair[1], first_seconds=0.05)
    with pytest.raises(TimeoutError):
        read_frame_with_descriptors(pair[1], 0.05, 1)


def test_trickling_bytes_do_not_extend_the_timeout(pair: Pair) -> None:
    stop = threading.Event()

    def drip() -> None:
        while not stop.wait(0.02):
            pair[0].send(b"x")

    sender = threading.Thread(target=drip)
    sender.start()
    with pytest.raises(TimeoutError):
        receive_into(pair[1], [memoryview(bytearray(10_000))], 0.2)
    stop.set()
    sender.join()


def test_clean_close_differs_from_a_close_within_a_frame(pair: Pair) -> None:
    pair[0].sendall(FAIL + FAIL[:-1])
    pair[0].close()
    assert isinstance(read_frame(pair[1]), Fail)
    with pytest.raises(ConnectionResetError):
        read_frame(pair[1])
    assert read_frame(pair[1]) is None


def test_next_frame_is_read_correctly_after_a_payload_is_discarded(pair: Pair) -> None:
    sender = threading.Thread(target=pair[0].sendall, args=(bytes(1_000_000) + FAIL,))
    sender.start()
    discard(pair[1], 1_000_000, 30)
    frame = read_frame(pair[1])
    sender.join()
    assert isinstance(frame, Fail)
    assert frame.grant == 5


def test_closing_wakes_a_blocked_reader(pair: Pair) -> None:
    results = []
    waiting = threading.Thread(target=lambda: results.append(read_frame(pair[1])))
    waiting.start()
    hang_up(pair[1])
    waiting.join(30)
    assert results == [None]
    hang_up(pair[1])


def test_file_descriptors_sent_with_a_frame_are_received_in_the_same_order() -> None:
    one, other = socket.socketpair()
    with one, other:
        before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
        reading, writing = os.pipe()
        frame = encode(Fail(GrantId(1), Epoch(2), ProtocolError("x" * 500)))
        send_with_descriptors(one, frame, [writing, reading])
        found, fds = read_frame_with_descriptors(other, 5, 2)
        assert isinstance(found, Fail)
        os.write(fds[0], b"through")
        assert os.read(fds[1], 10) == b"through"
        close_all(fds)
        send_with_descriptors(one, frame, [])
        assert read_frame_with_descriptors(other, 5, 2)[1] == []
        close_all([reading, writing])
        assert len(os.listdir("/proc/self/fd")) <= before  # noqa: PTH208 - what earlier tests left may be closed at any time


@pytest.mark.parametrize(("data", "count"), [(b"not a frame at all", 1), (FAIL, 3)])
def test_refused_frame_leaks_no_descriptor(data: bytes, count: int) -> None:
    one, other = socket.socketpair()
    with one, other:
        before = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
        send_with_descriptors(one, data, [one.fileno()] * count)
        with pytest.raises(ProtocolError):
            read_frame_with_descriptors(other, 5, 2)
        assert len(os.listdir("/proc/self/fd")) <= before  # noqa: PTH208 - what earlier tests left may be closed at any time


@pytest.mark.parametrize(
    ("text", "parsed"), [("127.0.0.1:80", ("127.0.0.1", 80)), ("[::1]:0", ("::1", 0)), ("localhost:65535", ("localhost", 65535))]
)
def test_host_and_port_are_parsed(text: str, parsed: tuple[str, int]) -> None:
    assert parse_host_port(text) == parsed


@pytest.mark.parametrize("text", ["", "host", ":80", "host:", "host:x", "host:65536", "host:-1"])
def test_invalid_host_and_port_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        parse_host_port(text)


def test_connection_within_a_host_is_not_paced() -> None:
    one, other = tcp_pair()
    with one, other:
        set_options(one)
        assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"reno"
