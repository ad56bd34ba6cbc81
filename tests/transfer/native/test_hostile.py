"""A protocol violation closes only that peer's link. No byte outside a window changes, and the endpoint keeps serving."""

from __future__ import annotations

import contextlib
import io
import os
import random
import socket
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from kvferry.native import core
from kvferry.native.status import EndpointEvent, EventKind, Status, Verb
from tests.support import linux
from tests.transfer.native.native_rig import (
    ACK,
    ANSWER,
    BYE,
    COMMAND,
    EPOCH,
    MAGIC,
    NOTE,
    PAD,
    PATIENCE,
    WRITE,
    Pair,
    RawInitiator,
    Side,
    command,
    fill,
    sealed,
    sealed_memory,
    tcp_sockets,
    until,
    with_digest,
    words,
)

SIZE = 1 << 20
INSIDE = (1 << 16, 1 << 16)  # Offset and length of the test window.
ELSEWHERE = INSIDE[0] + 4096  # Inside the window, but clear of the well-behaved peer's writes.
HISTORY_SIZE = 4096  # The number of finished batches whose result a target remembers.
SOON = 5.0  # Half of the target's frame timeout.
MakeRaw = Callable[[], RawInitiator]


@pytest.fixture
def make_raw(side: Side, path: str) -> Iterator[MakeRaw]:
    """Provide raw initiators for ``side``, which has window 1 open and known memory contents."""
    fill(side.memory, 1)
    side.open(1, INSIDE)
    made: list[RawInitiator] = []

    def make() -> RawInitiator:
        raw = RawInitiator(path, side)
        raw.memory[:] = 0xEE
        made.append(raw)
        return raw

    yield make
    for raw in made:
        raw.close()


@pytest.fixture
def raw(make_raw: MakeRaw) -> RawInitiator:
    return make_raw()


def outside(side: Side) -> bytes:
    begin, length = INSIDE
    return side.memory[:begin].tobytes() + side.memory[begin + length :].tobytes()


def still_works(side: Side, raw: RawInitiator) -> None:
    """Check that the target still serves a well-behaved peer."""
    raw.write(1, [(0, INSIDE[0], 1000)])
    assert raw.answer()[:3] == (ACK, Status.OK, 1)
    side.wait(EventKind.ARRIVED, link=raw.served)
    assert (side.memory[INSIDE[0] :][:1000] == 0xEE).all()


def ended(side: Side, raw: RawInitiator, status: Status = Status.MALFORMED) -> None:
    event = side.wait(EventKind.LINK_ENDED, link=raw.served)
    assert event.status == status, event
    assert event.data, "the event must include a reason"


def test_target_accepts_well_formed_frames_from_the_raw_protocol_test_peer(side: Side, raw: RawInitiator) -> None:
    """Control case: valid raw frames succeed, so the other tests see failures for the intended reason."""
    still_works(side, raw)
    raw.write(2, [(0, 0, 1)])
    assert raw.answer()[:3] == (ACK, Status.OUTSIDE_WINDOW, 2)
    assert side.endpoint.refused == [int(status is Status.OUTSIDE_WINDOW) for status in Status]
    raw.say(command(BYE, first=COMMAND.size if raw.path == "shm" else MAGIC))
    ended(side, raw, Status.OK)


WRONG: dict[str, dict[str, Any]] = {
    "a kind that is none": {"kind": 9},
    "no kind": {"kind": 0},
    "a huge count": {"count": 1 << 31},
    "more extents than a slice has": {"count": 1025},
    "huge bytes": {"nbytes": 1 << 63},
    "more bytes than a slice has": {"nbytes": (16 << 20) + 1},
    "a slice of none": {"slices": 0},
    "a slice after the last": {"slice": 5, "slices": 5},
    "a huge number of slices": {"slices": (1 << 32) - 1},
    "bytes that are not those of the extents": {"nbytes": 999},
    "an extent too many for the bytes": {"count": 2},
}


@pytest.mark.parametrize("wrong", WRONG.values(), ids=WRONG.keys())
def test_malformed_write_changes_no_memory_outside_the_range_that_the_peer_may_write(
    side: Side, make_raw: MakeRaw, wrong: dict[str, Any]
) -> None:
    raw = make_raw()
    honest = make_raw()
    before = outside(side)
    fields = {"op": 1, "slices": 1, "window": 1, "epoch": EPOCH, "region": 0, "count": 1, "nbytes": 1000} | wrong
    kind = fields.pop("kind", WRITE)
    if raw.path == "tcp":
        table = struct.pack("<QQ", INSIDE[0], 1000) * min(fields["count"], 2)
        raw.say(command(kind, **fields) + with_digest(table) + bytes(8192))
    else:
        raw.say(command(kind, first=COMMAND.size + 24, **fields) + struct.pack("<QQQ", 0, INSIDE[0], 1000))
    ended(side, raw)
    assert outside(side) == before
    still_works(side, honest)


@pytest.mark.parametrize("nbytes", [(64 << 10) + 1, 1 << 31, (1 << 64) - 1])
def test_oversized_control_message_ends_the_link(side: Side, raw: RawInitiator, nbytes: int) -> None:
    raw.say(
        command(NOTE, first=COMMAND.size if raw.path == "shm" else MAGIC, nbytes=nbytes)
        + (bytes(100) if raw.path == "tcp" else b"")
    )
    ended(side, raw)


def test_receiver_disconnects_if_the_parts_of_one_write_declare_different_part_counts(side: Side, raw: RawInitiator) -> None:
    raw.write(1, [(0, INSIDE[0], 10)], slice=0, slices=3)
    assert raw.answer()[1] == Status.OK
    raw.write(1, [(0, INSIDE[0], 10)], slice=1, slices=4)
    ended(side, raw)
    assert side.wait(EventKind.PEER_LOST).window == 1
    assert not any(event.kind == EventKind.ARRIVED for event in side.seen)


def test_part_of_a_write_that_arrives_twice_counts_only_once_toward_completion(side: Side, raw: RawInitiator) -> None:
    for number in (0, 0, 0, 1):
        assert not any(event.kind == EventKind.ARRIVED for event in side.look())
        raw.write(1, [(0, INSIDE[0] + number, 1)], slice=number, slices=2)
        assert raw.answer()[1] == Status.OK
    assert side.wait(EventKind.ARRIVED).nbytes == 2
    raw.write(1, [(0, INSIDE[0], 1)], slice=1, slices=2)
    assert raw.answer()[1] == Status.OK
    assert not any(event.kind == EventKind.ARRIVED for event in side.look(0.1))


@pytest.mark.parametrize("path", ["tcp"])
def test_late_bytes_on_a_failed_stream_do_not_overwrite_the_retransmitted_data(side: Side, raw: RawInitiator) -> None:
    """The initiator knows that the first stream has failed, but the target does not know yet."""
    begin = INSIDE[0]
    length = 1000
    raw.write(1, [(0, begin, length)], payload=b"\1" * 500)
    until(lambda: side.memory[begin] == 1, "the first bytes")
    with raw.sock as first:
        raw.sock, far = tcp_sockets()
        with far:
            side.endpoint.serve_tcp(raw.served, far.fileno())
        raw.write(1, [(0, begin, length)])
        assert raw.answer()[:3] == (ACK, Status.OK, 1)
        assert side.wait(EventKind.ARRIVED, link=raw.served).nbytes == length
        with contextlib.suppress(ConnectionError):  # The target may have disconnected.
            first.sendall(with_digest(b"\1" * length)[500:])
            first.settimeout(PATIENCE)
            first.recv(1)
    assert (side.memory[begin:][:length] == 0xEE).all()


@pytest.mark.parametrize("path", ["tcp"])
def test_late_data_of_an_old_write_batch_does_not_complete_a_new_batch_with_the_same_id(side: Side, make_raw: MakeRaw) -> None:
    """Slice 1,000 is still arriving when its batch is evicted and a two-slice batch reuses the op."""
    raw = make_raw()
    honest = make_raw()
    begin = INSIDE[0]
    length = 1000
    raw.write(1, [(0, begin, length)], payload=b"\1" * 500, slice=999, slices=1000)
    until(lambda: side.memory[begin] == 1, "the first bytes")
    with raw.sock as first:
        raw.sock, far = tcp_sockets()
        with far:
            side.endpoint.serve_tcp(raw.served, far.fileno())
        raw.write(1, [(0, 0, 1)], slices=1000)
        assert raw.answer()[:3] == (ACK, Status.OUTSIDE_WINDOW, 1)
        for op in range(2, 2 + HISTORY_SIZE):
            raw.write(op, [(0, 0, 1)])
            assert raw.answer()[:3] == (ACK, Status.OUTSIDE_WINDOW, op)
        raw.write(1, [(0, begin + length, 1)], slices=2)
        assert raw.answer()[:3] == (ACK, Status.OK, 1)
        first.sendall(with_digest(b"\1" * length)[500:])
        first.settimeout(PATIENCE)
        with contextlib.suppress(ConnectionError):  # The target may have disconnected.
            first.recv(1)
    assert not any(event.kind == EventKind.ARRIVED for event in side.look())
    still_works(side, honest)


def test_overflowing_extents_are_refused(side: Side, raw: RawInitiator) -> None:
    """Offset plus length wraps around 64 bits to a small value."""
    before = side.memory.copy()
    top = 1 << 64
    for op, (to, length) in enumerate([(top - 8, 16), (top - 1, 1), (INSIDE[0] + (1 << 63), 8), (top - 65536, 65536)], 1):
        raw.write(op, [(0, to, length)], payload=bytes(length))
        assert raw.answer()[1] in (Status.OUT_OF_RANGE, Status.OUTSIDE_WINDOW)
    np.testing.assert_array_equal(side.memory, before)


def test_rest_of_a_partly_received_write_is_discarded_once_the_senders_write_access_is_revoked(
    side: Side, path: str, make_raw: MakeRaw
) -> None:
    """The window quiesces within about a second, even if the rest of the payload never arrives."""
    if path == "shm":
        pytest.skip("there is no payload")
    raw = make_raw()
    begin, length = INSIDE
    raw.write(1, [(0, begin, length)], payload=bytes([7]) * (length // 2))
    until(lambda: bool(side.memory[begin] == 7), "the first bytes")
    side.close_window(1)
    side.memory[:] = 9
    raw.say(with_digest(bytes([7]) * length)[length // 2 :])
    side.look(0.2)
    assert (side.memory == 9).all()
    assert not any(event.kind == EventKind.ARRIVED for event in side.seen)


def test_region_deregistered_during_a_payload_is_not_written_afterwards(side: Side, path: str, make_raw: MakeRaw) -> None:
    """Deregistration fails while the payload can still be written, and nothing is written once it succeeds."""
    if path == "shm":
        pytest.skip("there is no payload")
    raw = make_raw()
    begin, length = INSIDE
    raw.write(1, [(0, begin, length)], payload=bytes([7]) * (length // 2))
    until(lambda: bool(side.memory[begin] == 7), "the first bytes")
    if not side.endpoint.deregister(side.region, 2.0):
        raw.say(with_digest(bytes([7]) * length)[length // 2 :])
        assert side.endpoint.deregister(side.region, 30.0) is True
    side.memory[:] = 9
    raw.say(with_digest(bytes([7]) * length)[length // 2 :])
    side.look(0.2)
    assert (side.memory == 9).all()


@pytest.mark.parametrize("path", ["tcp"])
class TestStreams:
    def test_command_with_a_wrong_magic_number_ends_the_link(self, side: Side, make_raw: MakeRaw) -> None:
        raw = make_raw()
        raw.say(command(BYE, first=MAGIC + 1))
        ended(side, raw)

    def test_disconnect_in_the_middle_of_a_command_ends_the_link_as_peer_lost(self, side: Side, make_raw: MakeRaw) -> None:
        raw = make_raw()
        raw.say(command(WRITE, op=1, slices=1)[:40])
        raw.hang_up()
        ended(side, raw, Status.PEER_LOST)

    def test_partly_received_frame_does_not_delay_the_ack_of_the_previous_frame(self, side: Side, make_raw: MakeRaw) -> None:
        raw = make_raw()
        begin, length = INSIDE
        sizes = {1: 100, 2: length - 100}
        frames = b""
        for op, size in sizes.items():
            fields = {"slices": 1, "window": 1, "epoch": EPOCH, "region": side.region, "count": 1, "nbytes": size}
            table = struct.pack("<QQ", begin + (op - 1) * 100, size)
            frames += command(WRITE, op=op, **fields) + with_digest(table) + with_digest(b"\xee" * size)
        raw.say(frames[:-1000])
        assert raw.answer()[:3] == (ACK, Status.OK, 1)
        raw.say(frames[-1000:])
        assert raw.answer()[:3] == (ACK, Status.OK, 2)
        assert (side.memory[begin : begin + length] == 0xEE).all()

    def test_completed_write_is_reported_while_the_payload_of_the_next_write_stalls(self, side: Side, make_raw: MakeRaw) -> None:
        """The next payload can stall for a long time, for example after packet loss or when the initiator is stopped."""
        raw = make_raw()
        frames = io.BytesIO()
        for op, size in ((1, 100), (2, 5000)):
            fields = {"slices": 1, "window": 1, "epoch": EPOCH, "region": side.region, "count": 1, "nbytes": size}
            frames.write(
                command(WRITE, op=op, **fields) + with_digest(struct.pack("<QQ", INSIDE[0], size)) + with_digest(bytes(size))
            )
        with ThreadPoolExecutor(1) as threads:  # One blocking call, so the arrival has to wake it.
            told = threads.submit(side.endpoint.events, PATIENCE)
            raw.say(frames.getvalue()[:-1000])
            (event,) = told.result(SOON)
        assert EndpointEvent(*event).kind == EventKind.ARRIVED
        assert raw.answer()[:3] == (ACK, Status.OK, 1)

    def test_batch_retransmitted_after_thousands_of_others_is_acknowledged_but_not_reported_twice(
        self, side: Side, make_raw: MakeRaw
    ) -> None:
        """The ACK was lost on a stream that was slow to fail, while other streams carried thousands of batches."""
        raw = make_raw()
        begin = INSIDE[0]
        for op in (op for op in range(1, 2 * HISTORY_SIZE) if op == 1 or op % 256 != 1):
            raw.write(op, [(0, begin, 1)])
            assert raw.answer()[:3] == (ACK, Status.OK, op)
        arrived = [event for event in side.look() if event.kind == EventKind.ARRIVED]
        raw.write(1, [(0, begin, 1)])
        assert raw.answer()[:3] == (ACK, Status.OK, 1)
        assert [event for event in side.look() if event.kind == EventKind.ARRIVED] == arrived

    def test_target_stops_accepting_commands_from_a_peer_that_does_not_consume_the_replies(
        self, side: Side, make_raw: MakeRaw
    ) -> None:
        """The reply queue is bounded: the target stops reading this peer's commands and keeps serving others."""
        raw = make_raw()
        honest = make_raw()
        raw.sock.setblocking(False)
        one = command(WRITE, op=1, slices=1, window=99, epoch=EPOCH, region=side.region, count=1, nbytes=1)
        one += with_digest(struct.pack("<QQ", 0, 1)) + with_digest(b"x")
        unsent = b""
        sent = 0
        try:
            while sent < 256 << 20:
                unsent = unsent or one * 1000
                num_sent = raw.sock.send(unsent)
                unsent = unsent[num_sent:]
                sent += num_sent
        except BlockingIOError:
            still_works(side, honest)
        assert sent < 256 << 20, "the target kept reading commands although its replies were not consumed"

    @pytest.mark.parametrize("seed", range(30))
    def test_random_bytes_end_only_their_own_link(self, side: Side, make_raw: MakeRaw, seed: int) -> None:
        raw = make_raw()
        honest = make_raw()
        before = outside(side)
        rng = random.Random(seed)
        raw.say(_nonsense(rng, side.region))
        raw.hang_up()
        assert side.wait(EventKind.LINK_ENDED, link=raw.served).status in (Status.MALFORMED, Status.PEER_LOST, Status.OK)
        assert outside(side) == before
        still_works(side, honest)


def _nonsense(rng: random.Random, region: int) -> bytes:
    """Generate random bytes, or commands with some random fields."""
    if rng.random() < 0.2:
        return rng.randbytes(rng.randrange(1, 5000))
    said = b""
    for _ in range(rng.randrange(1, 20)):
        extents = [
            (rng.choice([0, 1 << 16, rng.getrandbits(64)]), rng.choice([1, 100, rng.getrandbits(64)]))
            for _ in range(rng.randrange(4))
        ]
        total = sum(length for _, length in extents)
        said += command(
            rng.choice([WRITE, NOTE, rng.randrange(256)]),
            first=MAGIC if rng.random() < 0.95 else rng.getrandbits(32),
            op=rng.choice([1, 2, rng.getrandbits(64)]),
            slice=rng.choice([0, 1, rng.getrandbits(32)]),
            slices=rng.choice([1, 2, rng.getrandbits(32)]),
            window=rng.choice([1, 1, rng.getrandbits(64)]),
            epoch=EPOCH,
            region=rng.choice([region, rng.getrandbits(32)]),
            count=rng.choice([len(extents), len(extents), rng.getrandbits(32)]),
            nbytes=rng.choice([total % (1 << 64), rng.getrandbits(64), 0]),
        )
        said += with_digest(b"".join(struct.pack("<QQ", *extent) for extent in extents))
        said += rng.randbytes(min(total, rng.randrange(300)))
    return said


@pytest.mark.parametrize("path", ["shm"])
class TestRings:
    @pytest.mark.parametrize("head", [1, 4, 12, 72 + 4, (1 << 20) + 8, 1 << 63, (1 << 64) - 8])
    def test_peer_that_corrupts_the_head_index_of_its_command_ring_loses_only_its_own_link(
        self, side: Side, make_raw: MakeRaw, head: int
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        raw.poke(command(WRITE, first=72, op=1, slices=1, window=1, epoch=EPOCH))
        raw.publish(head)
        ended(side, raw)
        still_works(side, honest)

    @pytest.mark.parametrize("size", [0, 4, 7, 9, 71, 73, 80, 1 << 20, 1 << 31, (1 << 32) - 8])
    def test_command_ring_entry_with_an_invalid_size_ends_only_the_senders_link(
        self, side: Side, make_raw: MakeRaw, size: int
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        raw.say(command(WRITE, first=size, op=1, slices=1, window=1, epoch=EPOCH, count=1, nbytes=8))
        ended(side, raw)
        still_works(side, honest)

    @pytest.mark.parametrize("kind", [PAD, 2, 0, 77])
    def test_command_of_an_invalid_kind_closes_the_link(self, side: Side, make_raw: MakeRaw, kind: int) -> None:
        raw = make_raw()
        raw.say(command(kind, first=72, op=1, slices=1))
        ended(side, raw)

    def test_write_whose_source_memory_the_peer_has_not_shared_leaves_the_destination_unchanged(
        self, side: Side, make_raw: MakeRaw
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        before = side.memory.copy()
        raw.write(1, [(0, INSIDE[0], 8)], source=7)
        until(lambda: bool(side.look()) or struct.unpack_from("<Q", raw.ring, 256)[0] > 0, "an answer or the end")
        np.testing.assert_array_equal(side.memory, before)
        still_works(side, honest)

    @pytest.mark.parametrize("offset", [(1 << 20) - 7, 1 << 20, 1 << 63, (1 << 64) - 8])
    def test_write_whose_source_offset_is_out_of_bounds_leaves_the_receivers_memory_unchanged(
        self, side: Side, make_raw: MakeRaw, offset: int
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        before = side.memory.copy()
        raw.write(1, [(offset, INSIDE[0], 8)])
        until(lambda: bool(side.look()) or struct.unpack_from("<Q", raw.ring, 256)[0] > 0, "an answer or the end")
        np.testing.assert_array_equal(side.memory, before)
        still_works(side, honest)

    @pytest.mark.parametrize("tail", [1, 5000, 1 << 63, (1 << 64) - 1])
    def test_peer_that_corrupts_the_tail_index_of_its_completion_ring_harms_no_other_link(
        self, side: Side, make_raw: MakeRaw, tail: int
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        struct.pack_into("<Q", raw.ring, 320, tail)
        before = outside(side)
        for op in range(1, 5):
            raw.write(op, [(0, ELSEWHERE, 8)])
        side.look(0.05)
        assert outside(side) == before
        still_works(side, honest)

    def test_initiator_that_consumes_no_replies_harms_no_other_link(self, side: Side, make_raw: MakeRaw) -> None:
        """An initiator that consumes no replies is stalled or disconnected, without affecting other peers."""
        raw = make_raw()
        honest = make_raw()
        for op in range(1, raw.cq_entries + 100):
            raw.write(op, [(0, ELSEWHERE, 1)])
            if op % 1000 == 0:  # This many commands fit in the ring.
                until(lambda: struct.unpack_from("<Q", raw.ring, 128)[0] == raw.head or bool(side.look()), "they are taken")
        still_works(side, honest)

    def test_shm_link_refuses_a_peer_memfd_that_is_not_sealed_against_truncation(self, side: Side, make_raw: MakeRaw) -> None:
        """An unsealed file is either rejected or safe to truncate."""
        near, far = socket.socketpair()
        ring = core.create_ring()
        fd = linux.memfd_create("unsealed", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
        os.ftruncate(fd, SIZE)
        with near, far, pytest.raises((ValueError, OSError)):
            side.endpoint.serve_shm(far.fileno(), *ring, [(0, fd, 0, 0, SIZE)])
        for each in (fd, *ring):
            os.close(each)

    def test_shm_link_refuses_a_file_descriptor_that_is_not_a_command_ring(self, side: Side, make_raw: MakeRaw) -> None:
        honest = make_raw()
        near, far = socket.socketpair()
        ring, sq, cq = core.create_ring()
        fake, memory = sealed_memory(os.fstat(ring).st_size)
        memory[:] = 0
        with near, far:
            for wrong in (fake, sq, far.fileno()):
                with pytest.raises((ValueError, OSError)):
                    side.endpoint.serve_shm(far.fileno(), wrong, sq, cq, [])
        for each in (fake, ring, sq, cq):
            os.close(each)
        still_works(side, honest)

    def test_write_that_its_initiator_marked_as_abandoned_is_not_reported_as_arrived(self, side: Side, make_raw: MakeRaw) -> None:
        raw = make_raw()
        honest = make_raw()
        still_works(side, raw)
        struct.pack_into("<I", raw.ring, 448, 1)
        raw.write(2, [(0, INSIDE[0], 8)])
        raw.sock.close()
        side.wait(EventKind.LINK_ENDED, link=raw.served)
        assert not any(event.kind == EventKind.ARRIVED for event in side.seen)
        assert side.wait(EventKind.PEER_LOST, link=raw.served).window == 1
        still_works(side, honest)

    def test_cancelling_a_write_does_not_cancel_another_whose_id_collides_in_the_cancellation_table(
        self, side: Side, make_raw: MakeRaw
    ) -> None:
        raw = make_raw()
        struct.pack_into("<Q", raw.ring, 512 + 8 * 2, 2)
        raw.write(1, [(0, INSIDE[0], 8)])
        raw.write(2, [(0, INSIDE[0], 8)])
        raw.write(258, [(0, INSIDE[0], 8)])  # Uses the same cancellation slot.
        assert [raw.answer()[1:3] for _ in range(3)] == [(Status.OK, 1), (Status.CANCELLED, 2), (Status.OK, 258)]
        side.look(0.05)
        assert sum(event.kind == EventKind.ARRIVED for event in side.seen) == 2

    @pytest.mark.parametrize("seed", range(30))
    def test_garbage_in_a_shared_memory_ring_closes_only_that_peers_connection(
        self, side: Side, make_raw: MakeRaw, seed: int
    ) -> None:
        raw = make_raw()
        honest = make_raw()
        before = outside(side)
        rng = random.Random(seed)
        for _ in range(rng.randrange(1, 12)):
            extents = [
                (
                    rng.choice([0, rng.getrandbits(64)]),
                    rng.choice([1 << 16, rng.getrandbits(64)]),
                    rng.choice([1, 64, rng.getrandbits(64)]),
                )
                for _ in range(rng.randrange(4))
            ]
            body = b"".join(struct.pack("<QQQ", *extent) for extent in extents)
            entry = command(
                rng.choice([WRITE, WRITE, NOTE, PAD, rng.randrange(256)]),
                first=rng.choice([COMMAND.size + len(body)] * 8 + [rng.getrandbits(32)]),
                source=rng.choice([0, rng.getrandbits(16)]),
                op=rng.choice([1, 2, rng.getrandbits(64)]),
                slice=rng.choice([0, 1, rng.getrandbits(32)]),
                slices=rng.choice([1, 2, rng.getrandbits(32)]),
                window=rng.choice([1, rng.getrandbits(64)]),
                epoch=EPOCH,
                region=rng.choice([0, rng.getrandbits(32)]),
                count=rng.choice([len(extents), rng.getrandbits(32)]),
                nbytes=rng.choice([sum(e[2] for e in extents) % (1 << 64), rng.getrandbits(64), 0]),
            )
            raw.poke(entry + body)
            raw.publish(rng.choice([len(entry + body)] * 8 + [rng.getrandbits(64)]))
        raw.hang_up()
        assert side.wait(EventKind.LINK_ENDED, link=raw.served).status in (Status.MALFORMED, Status.PEER_LOST)
        assert outside(side) == before
        still_works(side, honest)


class TestTargets:
    """When a target sends invalid replies, the link ends, its batches complete and the initiator's memory stays intact."""

    @pytest.fixture
    def victim(self, side: Side, path: str) -> Iterator[tuple[Pair, socket.socket, int]]:
        """Provide a link together with its socket and ring, so that the test can act as the target."""
        pair = Pair(path, side, side)
        pair.connect(streams=1, serve=False)
        pair.links.clear()
        ring = os.dup(pair.ring[0]) if pair.ring else -1
        yield pair, pair.far[0], ring
        pair.close_fds()
        if ring >= 0:
            os.close(ring)

    def lost(self, pair: Pair, before: np.ndarray) -> None:
        assert pair.wait(1)[0] in (Status.MALFORMED, Status.PEER_LOST)
        assert pair.link.ended
        assert pair.submit(Verb.WRITE, [0], [0], [8]) is Status.PEER_LOST
        np.testing.assert_array_equal(pair.initiator.memory, before)
        again = Pair(pair.path, pair.initiator, pair.initiator)
        again.connect()
        again.initiator.open(1)
        assert again.move(Verb.WRITE, [0], [1000], [100]) is Status.OK
        again.close_fds()

    @pytest.mark.parametrize(
        "reply",
        [
            (MAGIC, 9, 0, 0, 1, 0, 0, 0),
            (MAGIC, ACK, 99, 0, 1, 0, 0, 0),
            (MAGIC, ACK, 0, 0, 77, 0, 0, 0),
            (MAGIC, ACK, 0, 0, 1, 3, 0, 0),
            (MAGIC + 1, ACK, 0, 0, 1, 0, 0, 0),
        ],
        ids=["kind", "status", "op", "slice", "magic"],
    )
    @pytest.mark.parametrize("path", ["tcp"])
    def test_initiator_ends_the_link_if_the_target_sends_an_invalid_reply(
        self, victim: tuple[Pair, socket.socket, int], reply: tuple[int, ...]
    ) -> None:
        pair, sock, _ = victim
        fill(pair.initiator.memory, 1)
        before = pair.initiator.memory.copy()
        assert pair.submit(Verb.WRITE, [0], [0], [8 << 10]) is Status.OK
        sock.recv(1)
        sock.sendall(sealed(ANSWER.pack(*reply)) + bytes(8192))
        self.lost(pair, before)

    @pytest.mark.parametrize(
        ("at", "value"), [(256, 5000), (256, 1 << 63), (256, (1 << 64) - 1), (128, 1 << 40), (128, (1 << 64) - 72)]
    )
    @pytest.mark.parametrize("path", ["shm"])
    def test_transfer_fails_if_the_peer_corrupts_the_indices_of_the_shared_ring_buffer(
        self, victim: tuple[Pair, socket.socket, int], at: int, value: int
    ) -> None:
        pair, _, ring = victim
        fill(pair.initiator.memory, 1)
        before = pair.initiator.memory.copy()
        assert pair.submit(Verb.WRITE, [0], [0], [512 << 10], seconds=2) is Status.OK
        os.pwrite(ring, struct.pack("<Q", value), at)
        pair.link.note(b"so that it looks")
        assert pair.wait(1)[0] in (Status.MALFORMED, Status.PEER_LOST, Status.DEADLINE)
        np.testing.assert_array_equal(pair.initiator.memory, before)

    @pytest.mark.parametrize("path", ["shm"])
    @pytest.mark.parametrize("op", [0, 2, 1 << 63])
    def test_unsolicited_replies_fail_the_batch(self, victim: tuple[Pair, socket.socket, int], op: int) -> None:
        pair, _, ring = victim
        assert pair.submit(Verb.WRITE, [0], [0], [512 << 10], seconds=2) is Status.OK
        os.pwrite(ring, ANSWER.pack(MAGIC, ACK, 0, 0, op, 0, 0, 0), 4096 + (1 << 20))
        os.pwrite(ring, struct.pack("<Q", 1), 256)
        assert pair.wait(1)[0] in (Status.MALFORMED, Status.PEER_LOST, Status.DEADLINE)

    @pytest.mark.parametrize("path", ["shm"])
    def test_read_from_a_peers_truncated_shared_memory_file_fails_without_a_crash(
        self, victim: tuple[Pair, socket.socket, int], side: Side
    ) -> None:
        """File regions are read with system calls, so truncation causes SOURCE_LOST instead of SIGBUS."""
        near, far = socket.socketpair()
        ring = core.create_ring()
        fd = linux.memfd_create("unsealed", linux.MFD_CLOEXEC)
        os.ftruncate(fd, SIZE)
        pair = Pair("shm", side, side)
        other = side.endpoint.register(np.zeros(SIZE, np.uint8))
        side.open(1)
        pair.link = side.endpoint.connect_shm(near.fileno(), *ring)
        side.endpoint.serve_shm(far.fileno(), *ring, [(1, fd, 0, 0, SIZE), (2, -1, os.getpid(), 16, SIZE)])
        assert pair.move(Verb.WRITE, [0], [0], [SIZE]) is Status.OK
        os.ftruncate(fd, 4096)
        assert pair.move(Verb.WRITE, [0], [0], [SIZE]) is Status.SOURCE_LOST
        assert pair.move(Verb.WRITE, [0], [0], [4096]) is Status.OK
        assert pair.move(Verb.WRITE, [0], [0], [4096], local_region=other) is Status.SOURCE_LOST, "no such address"
        pair.link.end()
        for end in (near, far):
            end.close()
        for each in (fd, *ring):
            os.close(each)


@pytest.mark.parametrize("path", ["shm"])
def test_private_memory_is_read_with_process_vm_readv(side: Side, path: str) -> None:
    """Without a shared file, reads use ``process_vm_readv``. Here the process reads from itself."""
    theirs = np.random.default_rng(2).integers(0, 256, SIZE, dtype=np.uint8)
    memories = [(2, -1, os.getpid(), theirs.ctypes.data, SIZE)]
    near, far = socket.socketpair()
    ring = core.create_ring()
    pair = Pair("shm", side, side)
    pair.link = side.endpoint.connect_shm(near.fileno(), *ring)
    side.endpoint.serve_shm(far.fileno(), *ring, memories)
    places = words(*range(0, SIZE, 1024))
    side.open(1)
    assert pair.move(Verb.WRITE, places, places[::-1].copy(), words(*[1000] * len(places))) is Status.OK
    rows = side.memory.reshape(-1, 1024)[::-1, :1000]
    np.testing.assert_array_equal(rows, theirs.reshape(-1, 1024)[:, :1000])
    assert pair.move(Verb.WRITE, [0], [5], [SIZE - 10]) is Status.OK
    np.testing.assert_array_equal(side.memory[5 : SIZE - 5], theirs[: SIZE - 10])
    pair.link.end()
    for end in (near, far):
        end.close()
    for fd in ring:
        os.close(fd)
