"""Batches, streams and links that end early report one typed result and stop accessing memory."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EventKind, Status, Verb
from tests.transfer.conftest import MakePair
from tests.transfer.native.native_rig import (
    EPOCH,
    PATIENCE,
    Child,
    Pair,
    Side,
    fill,
    pages_of,
    tcp_sockets,
    until,
    words,
)

MIB = 1 << 20
ROOT = Path(__file__).parents[3]


# Runs endpoints with a copy pool in a process where thread creation fails, because the default stack is too large.
_WITHOUT_THREADS = """
import ctypes
import numpy as np
from kvferry.native.status import Status, Verb
from tests.transfer.native.native_rig import Pair, Side, fill, pages_of

size = 32 << 20
pair = Pair("shm", Side(size, copy_threads=2), Side(size, copy_threads=2))
pair.connect()
pair.target.open(1)
fill(pair.initiator.memory, 1)
libc, options = ctypes.CDLL(None), ctypes.create_string_buffer(64)
libc.pthread_attr_init(options)
libc.pthread_attr_setstacksize(options, ctypes.c_size_t(1 << 47))
assert libc.pthread_setattr_default_np(options) == 0
offsets, lengths = pages_of(size)
assert pair.move(Verb.WRITE, offsets, offsets, lengths) is Status.OK
np.testing.assert_array_equal(pair.target.memory, pair.initiator.memory)
pair.close()
"""


class TestCancel:
    def test_target_never_reports_a_cancelled_write_as_arrived(self, make_pair: MakePair) -> None:
        """Source bytes modified after a cancellation are never accepted, and the batch never arrives."""
        pair = make_pair(32 * MIB, serve=False, streams=1)
        pair.mends = True
        pair.target.open(1)
        pair.initiator.memory[:] = 0xAA
        first = 24 * MIB
        offsets, lengths = pages_of(first)
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths, tag=b"a" * 16) is Status.OK
        pair.link.cancel(1)
        assert pair.wait(1) == [Status.CANCELLED]
        pair.initiator.memory[:first] = 0xBB
        pair.initiator.memory[first:] = 0xCC
        pair.serve()
        assert pair.move(Verb.WRITE, [first], [first], [8 * MIB], tag=b"b" * 16) is Status.OK
        assert pair.target.wait(EventKind.ARRIVED).tag == b"b" * 16
        assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())
        assert (pair.target.memory[first:] == 0xCC).all()
        if pair.path == "tcp":
            assert not (pair.target.memory[:first] == 0xBB).any()

    def test_reusing_the_source_buffer_of_a_cancelled_write_never_corrupts_data_reported_as_arrived(
        self, make_pair: MakePair
    ) -> None:
        pair = make_pair(64 * MIB)
        pair.mends = True
        pair.target.open(1)
        pair.initiator.memory[:] = 0xAA
        offsets, lengths = pages_of(63 * MIB)
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths, tag=b"a" * 16) is Status.OK
        until(lambda: pair.target.memory[0] == 0xAA or bool(pair.polled(0).results), "a first page")
        pair.link.cancel(1)
        (status,) = pair.wait(1)
        assert status in (Status.CANCELLED, Status.OK)
        pair.initiator.memory[:] = 0xBB
        assert pair.move(Verb.WRITE, [63 * MIB], [63 * MIB], [MIB], tag=b"b" * 16) is Status.OK
        pair.target.wait(EventKind.ARRIVED, tag=b"b" * 16)
        arrived = any(event.kind == EventKind.ARRIVED for event in pair.target.look())
        assert not arrived or (pair.target.memory[: 63 * MIB] == 0xAA).all(), "an arrival of bytes from after the cancel"
        assert arrived or status is Status.CANCELLED

    def test_cancelling_a_finished_or_unknown_batch_does_nothing(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        pair.link.cancel(1)
        pair.link.cancel(77)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        assert list(pair.results) == [1, 2]

    def test_hundreds_of_batches_can_be_cancelled_while_the_target_is_stalled(self, make_pair: MakePair) -> None:
        """Cancel more batches than the ring has cancellation slots."""
        pair = make_pair(serve=False)
        pair.mends = True
        pair.target.open(1)
        pair.initiator.memory[:] = 1
        for _ in range(3):
            first = pair.last_batch + 1
            for number in range(500):
                assert pair.submit(Verb.WRITE, [number], [number], [1]) is Status.OK
            for batch in range(first, pair.last_batch + 1):
                pair.link.cancel(batch)
            assert set(pair.wait(*range(first, pair.last_batch + 1))) == {Status.CANCELLED}
        pair.initiator.memory[:] = 2
        pair.serve()
        assert pair.move(Verb.WRITE, [5000], [5000], [1], tag=b"b" * 16) is Status.OK
        arrived = pair.target.wait(EventKind.ARRIVED, tag=b"b" * 16)
        assert arrived.nbytes == 1
        if pair.path == "shm":
            assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())
        else:  # Small batches were already sent in full, with the original source bytes.
            assert not (pair.target.memory[:5000] == 2).any()

    def test_wake_call_makes_a_blocking_poll_of_a_link_or_endpoint_return_early(self, pair: Pair) -> None:
        begun = time.monotonic()
        pair.link.wake()
        assert pair.link.poll(PATIENCE) == []
        pair.target.endpoint.wake()
        assert list(pair.target.endpoint.events(PATIENCE)) == []
        assert time.monotonic() - begun < PATIENCE / 2


@pytest.mark.parametrize("path", ["shm"])
def test_write_batch_too_large_for_the_command_queue_wakes_the_polling_thread_to_submit_the_rest(pair: Pair) -> None:
    """The polling thread must submit the slices that did not fit."""
    pair.target.open(1)
    pages = 100_000  # Each takes 24 bytes of a 1 MiB ring.
    offsets = np.arange(pages, dtype=np.uint64)[::-1] * 8
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(pair.link.poll, PATIENCE)
        time.sleep(0.05)  # Let the poller fall asleep; there is no signal for that.
        assert pair.submit(Verb.WRITE, offsets, offsets, np.full(pages, 4, np.uint64)) is Status.OK
        ((_, status, nbytes, _),) = waiting.result(PATIENCE / 2)
    assert (Status(status), nbytes) == (Status.OK, 4 * pages)


class TestDeadline:
    def test_batch_fails_at_its_deadline_if_the_target_is_not_serving(self, make_pair: MakePair) -> None:
        pair = make_pair(32 * MIB, serve=False)
        pair.target.open(1)
        begun = time.monotonic()
        assert pair.submit(Verb.WRITE, [0], [0], [24 * MIB], seconds=0.3) is Status.OK
        assert pair.wait(1) == [Status.DEADLINE]
        assert 0.25 < time.monotonic() - begun < PATIENCE / 2
        assert pair.results[1][1] == 0

    def test_link_stays_usable_after_a_batch_with_an_expired_deadline(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8 << 10], seconds=-1) in (Status.DEADLINE, Status.OK)
        assert pair.move(Verb.WRITE, [0], [0], [8 << 10]) is Status.OK

    def test_write_with_an_infinite_timeout_succeeds(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8], seconds=float("inf")) is Status.OK


@pytest.fixture
def sides(path: str) -> Iterator[tuple[Side, Side, list[int], list[int], list[int]]]:
    """Create both sides' memory and the descriptors of a connection and a ring. One end is meant for a child process."""
    size = 64 * MIB
    ends = Side(size), Side(size)
    pairs = [socket.socketpair()] if path == "shm" else [tcp_sockets() for _ in range(4)]
    ring = list(core.create_ring()) if path == "shm" else []
    yield *ends, [near.fileno() for near, _ in pairs], [far.fileno() for _, far in pairs], ring
    for end in ends:
        end.close()
    for near, far in pairs:
        near.close()
        far.close()
    for fd in ring:
        os.close(fd)


def close_fds(fds: list[int]) -> None:
    """Close this process's copies of the child's descriptors, so that the child's death is detected."""
    nothing = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    for fd in fds:
        os.dup2(nothing, fd, inheritable=False)
    os.close(nothing)


Sides = tuple[Side, Side, list[int], list[int], list[int]]


@pytest.mark.parametrize("path", ["shm"])
def test_write_without_a_deadline_fails_if_the_peer_dies_but_its_socket_stays_open(sides: Sides) -> None:
    initiator, target, near, far, ring = sides  # This process keeps ``far`` open, as a child of the target would.
    child = Child("target", "shm", [target.fd, initiator.fd, *far, *ring], [target.size, initiator.size])
    pair = Pair("shm", initiator, target)
    try:
        assert child.line() == "ready"
        pair.link = initiator.endpoint.connect_shm(near[0], *ring)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        child.stop()
        assert pair.submit(Verb.WRITE, [8], [8], [8], seconds=float("inf")) is Status.OK
        child.signal(signal.SIGKILL)
        pair.poll(float("inf"))
        assert pair.wait(2) == [Status.PEER_LOST]
        assert pair.link.ended
    finally:
        child.close()


class TestPeersOfTheirOwn:
    """The peer is a separate process that is stopped or killed."""

    @pytest.fixture
    def target_child(self, sides: Sides, path: str) -> Iterator[tuple[Pair, Child]]:
        """Build a pair whose target memory is served by a child process while the local target endpoint stays idle."""
        initiator, target, near, far, ring = sides
        child = Child("target", path, [target.fd, initiator.fd, *far, *ring], [target.size, initiator.size])
        close_fds(far)
        pair = Pair(path, initiator, target)
        assert child.line() == "ready"
        if path == "shm":
            pair.link = initiator.endpoint.connect_shm(near[0], *ring)
        else:
            pair.link = initiator.endpoint.connect_tcp()
            for fd in near[:2]:
                pair.link.add_stream(fd)
            pair.spares = near[2:]
        yield pair, child
        pair.link.end()
        child.close()

    def test_write_times_out_at_its_deadline_while_the_receiving_process_is_suspended(
        self, target_child: tuple[Pair, Child]
    ) -> None:
        pair, child = target_child
        pair.mends = pair.path == "tcp"
        pair.initiator.memory[:] = 0xAA
        assert pair.move(Verb.WRITE, [0], [0], [4096], tag=b"0" * 16) is Status.OK
        child.stop()
        begun = time.monotonic()
        first = 40 * MIB
        offsets, lengths = pages_of(first)
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths, seconds=0.5, tag=b"1" * 16) is Status.OK
        assert pair.wait(2) == [Status.DEADLINE]
        assert 0.45 < time.monotonic() - begun < PATIENCE / 2, "the deadline is kept whatever the peer does"
        pair.initiator.memory[:first] = 0xBB
        child.signal(signal.SIGCONT)
        assert pair.move(Verb.WRITE, [first], [first], [MIB], tag=b"2" * 16) is Status.OK, "the link must stay usable"
        child.say("events")
        tags = [bytes.fromhex(tag) for kind, _, tag, *_ in json.loads(child.line()) if kind == EventKind.ARRIVED]
        assert tags == [b"0" * 16, b"2" * 16]
        assert (pair.target.memory[first : first + MIB] == 0xAA).all()
        if pair.path == "tcp":
            assert not (pair.target.memory[:first] == 0xBB).any()

    def test_target_killed_during_a_batch_ends_the_link(self, target_child: tuple[Pair, Child]) -> None:
        pair, child = target_child
        pair.initiator.memory[:] = 0xAA
        child.stop()  # Ensures that the kill happens mid-batch.
        offsets, lengths = pages_of(40 * MIB)
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths) is Status.OK
        pair.poll(0.05)
        assert not pair.results
        child.signal(signal.SIGKILL)
        if pair.path == "shm":
            assert pair.wait(1) == [Status.PEER_LOST]
            assert pair.link.ended
        else:  # A stream may reconnect, so the link stays open until its owner ends it.
            broken = 0
            while broken < 2:
                pair.poll(PATIENCE)
                broken += pair.link.broken_streams()
            assert pair.link.streams == 0
            assert not pair.link.ended
            assert not pair.results
            pair.link.end()
            assert pair.wait(1) == [Status.PEER_LOST]
        assert pair.submit(Verb.WRITE, [0], [0], [1]) is Status.PEER_LOST
        assert pair.link.note(b"x") == Status.PEER_LOST

    def test_sender_killed_mid_write_fails_only_the_incoming_transfer_that_it_was_writing(self, sides: Sides, path: str) -> None:
        initiator, target, near, far, ring = sides
        target.open(1)
        target.open(2)
        initiator.memory[:] = 0xAA
        child = Child("initiator", path, [initiator.fd, target.fd, *near, *ring], [initiator.size, target.size])
        close_fds(near)
        try:
            if path == "shm":
                served = target.endpoint.serve_shm(far[0], *ring, initiator.memories)
            else:
                served = 0
                for fd in far:
                    served = target.endpoint.serve_tcp(served, fd)
            assert child.line() == "going"
            child.signal(signal.SIGKILL)
            lost = target.wait(EventKind.PEER_LOST)
            assert (lost.link, lost.window, lost.epoch) == (served, 1, EPOCH)
            assert target.wait(EventKind.LINK_ENDED).link == served
            assert not any(event.kind == EventKind.PEER_LOST for event in target.look()), "window 2 was not written"
            target.memory[:] = 0x11
            target.close_window(1)
            target.look(0.2)
            assert (target.memory == 0x11).all()
        finally:
            child.close()


class TestEnds:
    def test_orderly_close_is_reported_to_the_target(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        assert pair.link.note(b"the last") == Status.OK
        pair.target.wait(EventKind.NOTE, data=b"the last")
        pair.link.end()
        pair.link.end()
        assert pair.link.ended
        assert pair.target.wait(EventKind.PEER_LOST).window == 1
        ended = pair.target.wait(EventKind.LINK_ENDED)
        assert ended.link == pair.served
        assert ended.status == Status.OK
        assert ended.data
        assert pair.target.endpoint.close_window(1) is True, "its window was open still"
        assert pair.submit(Verb.WRITE, [0], [0], [8]) is Status.PEER_LOST

    def test_receiver_reports_an_acknowledged_write_even_if_the_sender_disconnects_right_after(self, pair: Pair) -> None:
        pair.target.open(1)
        for _ in range(20):
            assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
            pair.link.end()
            pair.target.wait(EventKind.ARRIVED, link=pair.served)
            pair.target.wait(EventKind.LINK_ENDED, link=pair.served)
            pair.connect()

    def test_closing_a_link_fails_its_batches_in_flight(self, make_pair: MakePair) -> None:
        pair = make_pair(8 * MIB, serve=False)
        for _ in range(2):
            assert pair.submit(Verb.WRITE, [0], [0], [8 * MIB]) is Status.OK
        pair.link.end()
        assert pair.wait(1, 2) == [Status.PEER_LOST, Status.PEER_LOST]
        assert pair.initiator.endpoint.deregister(pair.initiator.region, 0.0) is True

    def test_link_that_the_target_drops_ends_on_both_sides(self, pair: Pair) -> None:
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        pair.target.endpoint.drop(pair.served)
        ended = pair.target.wait(EventKind.LINK_ENDED)
        assert (ended.link, ended.status) == (pair.served, Status.CANCELLED)
        fill(pair.target.memory, 4)
        theirs = pair.target.memory.copy()
        status = pair.submit(Verb.WRITE, [0], [0], [1 << 20])
        if status is Status.OK:
            pair.poll(0.3)
            assert pair.results.get(pair.last_batch, (None, 0))[0] in (None, Status.PEER_LOST), "a dropped link carries nothing"
        else:
            assert status is Status.PEER_LOST
        np.testing.assert_array_equal(pair.target.memory, theirs)
        pair.target.endpoint.drop(pair.served)
        if pair.path == "tcp":
            near, far = tcp_sockets()
            with near, far, pytest.raises(ValueError, match=r"."):
                pair.target.endpoint.serve_tcp(pair.served, far.fileno())

    def test_transfer_submitted_after_its_endpoint_is_closed_fails_with_peer_lost(self, make_pair: MakePair) -> None:
        pair = make_pair()
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        pair.target.endpoint.close()
        pair.target.endpoint.close()
        if pair.path == "shm":
            until(lambda: pair.polled(0.05).link.ended, "the end of the link")
            assert pair.submit(Verb.WRITE, [0], [0], [8]) is Status.PEER_LOST
        else:
            until(lambda: pair.polled(0.05).link.streams == 0, "the end of its streams")
        pair.initiator.endpoint.close()
        assert pair.link.ended
        assert pair.submit(Verb.WRITE, [0], [0], [8]) is Status.PEER_LOST


@pytest.mark.parametrize("path", ["tcp"])
class TestStreams:
    def test_batch_survives_the_loss_of_one_of_several_streams(self, make_pair: MakePair) -> None:
        pair = make_pair(64 * MIB, streams=3)
        fill(pair.initiator.memory, 1)
        pair.target.open(1)
        offsets, lengths = pages_of(64 * MIB)
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths, tag=b"a" * 16) is Status.OK
        until(lambda: bool(pair.target.memory[:65536].any()), "a first page")
        pair.near[1].shutdown(socket.SHUT_RDWR)
        assert pair.wait(1) == [Status.OK]
        assert pair.target.wait(EventKind.ARRIVED).nbytes == 64 * MIB
        np.testing.assert_array_equal(pair.initiator.memory, pair.target.memory)
        broken = pair.link.broken_streams()
        while not broken:
            pair.poll(PATIENCE)
            broken = pair.link.broken_streams()
        assert (broken, pair.link.broken_streams(), pair.link.streams) == (1, 0, 2)
        assert not any(event.kind in (EventKind.ARRIVED, EventKind.LINK_ENDED) for event in pair.target.look(0.6))

    def test_batch_completes_after_the_links_only_tcp_stream_breaks_and_is_replaced(self, make_pair: MakePair) -> None:
        pair = make_pair(64 * MIB, streams=1)
        fill(pair.initiator.memory, 1)
        fill(pair.target.memory, 2)
        pair.target.open(1)
        offsets, lengths = pages_of(64 * MIB)
        destination = pair.target.memory
        before = destination[:65536].copy()
        assert pair.submit(Verb.WRITE, offsets, offsets, lengths) is Status.OK
        until(lambda: not np.array_equal(destination[:65536], before), "a first page")
        pair.near[0].shutdown(socket.SHUT_RDWR)
        while not pair.link.broken_streams():
            pair.poll(PATIENCE)
        if 1 not in pair.results:
            assert pair.link.streams == 0
        pair.add_stream()
        pair.serve()
        assert pair.wait(1) == [Status.OK]
        np.testing.assert_array_equal(pair.initiator.memory, pair.target.memory)
        assert pair.target.wait(EventKind.ARRIVED).nbytes == 64 * MIB
        assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())

    def test_link_ends_with_peer_lost_if_its_only_tcp_stream_breaks_and_does_not_reconnect(self, make_pair: MakePair) -> None:
        pair = make_pair(streams=1)
        pair.target.open(1)
        assert pair.move(Verb.WRITE, [0], [0], [8]) is Status.OK
        begun = time.monotonic()
        pair.near[0].shutdown(socket.SHUT_RDWR)
        ended = pair.target.wait(EventKind.LINK_ENDED)
        assert ended.status == Status.PEER_LOST
        assert 0.4 < time.monotonic() - begun < PATIENCE / 2, "a link is given half a second to come back"
        assert pair.target.wait(EventKind.PEER_LOST).window == 1
        near, far = tcp_sockets()
        with near, far, pytest.raises(ValueError, match=r"."):
            pair.target.endpoint.serve_tcp(pair.served, far.fileno())

    def test_retransmitted_batch_arrives_intact_and_once_however_often_streams_break(self, make_pair: MakePair) -> None:
        """Each slice is counted once, however often it is retransmitted."""
        pair = make_pair(32 * MIB, streams=2)
        fill(pair.initiator.memory, 1)
        pair.target.open(1)
        offsets, lengths = pages_of(32 * MIB)
        rng = np.random.default_rng(0)
        for number in range(1, 6):
            pair.target.memory[:] = 0
            assert pair.submit(Verb.WRITE, offsets, offsets, lengths, tag=bytes([number] * 16)) is Status.OK
            for _ in range(3):
                pair.poll(float(rng.random()) * 0.01)
                with pair.near.pop(0) as oldest:
                    oldest.shutdown(socket.SHUT_RDWR)
                pair.add_stream()
                pair.serve()
            assert pair.wait(number) == [Status.OK]
            assert pair.target.wait(EventKind.ARRIVED, tag=bytes([number] * 16)).nbytes == 32 * MIB
            np.testing.assert_array_equal(pair.initiator.memory, pair.target.memory)
        assert not any(event.kind == EventKind.ARRIVED for event in pair.target.look())

    def test_per_stream_statistics_account_for_all_bytes_sent(self, make_pair: MakePair) -> None:
        pair = make_pair(32 * MIB, streams=2)
        pair.target.open(1)
        offsets, lengths = pages_of(32 * MIB)
        assert pair.move(Verb.WRITE, offsets, offsets, lengths) is Status.OK
        stats = pair.link.stream_stats()
        assert len(stats) == 2
        assert sum(nbytes for nbytes, _ in stats) >= 32 * MIB
        assert all(0 <= seconds < PATIENCE for _, seconds in stats)

    def test_tcp_socket_cannot_be_added_to_an_unknown_or_ended_link(self, make_pair: MakePair) -> None:
        pair = make_pair()
        with pytest.raises((OSError, ValueError)):
            pair.target.endpoint.serve_tcp(12345, pair.near[0].fileno())
        pair.link.end()
        with pytest.raises(ValueError, match=r"."):
            pair.link.add_stream(pair.near[0].fileno())


def test_write_in_flight_changes_no_memory_after_its_write_window_has_closed(make_pair: MakePair) -> None:
    pair = make_pair(64 * MIB)
    pair.mends = True
    pair.target.open(1)
    pair.initiator.memory[:] = 1
    offsets, lengths = pages_of(64 * MIB)
    assert pair.submit(Verb.WRITE, offsets, offsets, lengths) is Status.OK
    until(lambda: pair.target.memory[0] == 1 or bool(pair.polled(0).results), "a first page")
    pair.target.close_window(1)
    pair.target.memory[:] = 2
    assert pair.wait(1) in ([Status.STALE_WINDOW], [Status.OK])
    assert (pair.target.memory == 2).all()
    with pytest.raises(KeyError):
        pair.target.endpoint.close_window(1)
    pair.target.open(1, epoch=EPOCH + 1)
    assert pair.move(Verb.WRITE, words(0), words(0), words(8), epoch=EPOCH + 1) is Status.OK


def test_transfer_succeeds_even_if_no_helper_thread_can_be_started() -> None:
    done = subprocess.run([sys.executable, "-c", _WITHOUT_THREADS], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
