"""A flipped bit in any byte of a TCP frame is detected, and the frame is never reported as transferred."""

from __future__ import annotations

import contextlib
import struct

import pytest

from kvferry.native.status import EventKind, Status, Verb
from tests.transfer.native.native_rig import (
    ACK,
    ANSWER,
    EPOCH,
    MAGIC,
    NOTE,
    WRITE,
    Pair,
    RawInitiator,
    Side,
    command,
    sealed,
    until,
    with_digest,
)

PAYLOAD = bytes(range(40))
TABLE = with_digest(struct.pack("<4Q", 100, 10, 200, 30))


def flip_bit(frame: bytes, position: int) -> bytes:
    damaged = bytearray(frame)
    damaged[position] ^= 1 << position % 8
    return bytes(damaged)


def build_request(kind: int, side: Side) -> bytes:
    """Return a WRITE up to the end of its extents."""
    return command(kind, op=1, slices=1, window=1, epoch=EPOCH, region=side.region, count=2, nbytes=len(PAYLOAD)) + TABLE


@pytest.mark.parametrize("kind", [WRITE, NOTE])
def test_target_closes_the_stream_and_writes_nothing_after_damage_outside_a_payload(side: Side, kind: int) -> None:
    side.open(1)
    frame = command(NOTE, nbytes=len(PAYLOAD)) + with_digest(PAYLOAD) if kind == NOTE else build_request(kind, side)
    payload = with_digest(PAYLOAD) if kind == WRITE else b""
    for position in range(len(frame)):
        with contextlib.closing(RawInitiator("tcp", side)) as raw:
            raw.say(flip_bit(frame, position) + payload)
            with pytest.raises(ConnectionError):
                raw.answer()
    assert side.endpoint.refused[Status.DAMAGED] == len(frame)
    assert not side.memory.any()
    assert not any(event.kind in (EventKind.ARRIVED, EventKind.NOTE) for event in side.look())


def test_damaged_payload_fails_only_its_own_write(side: Side) -> None:
    side.open(1)
    payload = with_digest(PAYLOAD)
    fields = {"slices": 1, "window": 1, "epoch": EPOCH, "region": side.region, "count": 2, "nbytes": len(PAYLOAD)}
    with contextlib.closing(RawInitiator("tcp", side)) as raw:
        for position in range(len(payload)):
            op = position + 1
            raw.say(command(WRITE, op=op, **fields) + TABLE + flip_bit(payload, position))
            assert raw.answer()[:3] == (ACK, Status.DAMAGED, op)
        assert not side.look()
        raw.say(command(WRITE, op=1, **fields) + TABLE + payload)
        assert raw.answer()[:3] == (ACK, Status.DAMAGED, 1), "a retransmission gets the same answer"
        raw.say(command(WRITE, op=100, **fields) + TABLE + payload)
        assert raw.answer()[:3] == (ACK, Status.OK, 100)
        side.wait(EventKind.ARRIVED)
    assert side.endpoint.refused[Status.DAMAGED] == len(payload)


def test_initiator_accepts_no_damaged_reply(side: Side) -> None:
    reply = sealed(ANSWER.pack(MAGIC, ACK, 0, 0, 1, 0, 0, len(PAYLOAD)))
    for position in range(len(reply)):
        pair = Pair("tcp", side, side)
        pair.connect(streams=1, serve=False)
        assert pair.submit(Verb.WRITE, [0], [0], [len(PAYLOAD)]) is Status.OK
        pair.far[0].recv(1)
        pair.far[0].sendall(flip_bit(reply, position))
        until(lambda pair=pair: not pair.polled(0.01).link.streams, "the stream is closed")
        assert not pair.results, "the batch waits to be sent again"
        pair.link.end()
        pair.close_fds()
    assert side.endpoint.refused[Status.DAMAGED] == len(reply)
