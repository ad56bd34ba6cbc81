"""Frames there and back, and bytes that are none."""

from __future__ import annotations

import json
import struct
from dataclasses import fields
from ipaddress import IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import (
    ChecksumMismatchError,
    KvferryError,
    ProtocolError,
    Reason,
    Stage,
    VersionMismatchError,
    Where,
    error_class,
)
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.transfer.protocol.wire import (
    HEAD_BYTES,
    MAX_REGIONS,
    Checksums,
    Fail,
    Frame,
    Hello,
    Identity,
    RailInfo,
    Refuse,
    RegionInfo,
    RegionKind,
    Welcome,
    decode,
    decode_head,
    encode,
)
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path
from tests.transfer.handshake_frames import build_body, build_frame, split_frame
from tests.transfer.layouts import any_layouts

U24 = st.integers(0, 2**24 - 1)
U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
# Any text an error may carry, also what is long, and what no encoding has.
TEXTS = st.one_of(st.text(max_size=40), st.sampled_from(["\U0001f600" * 5000, "\ud800", "é" * 3000]))
NAMES = st.text(st.characters(codec="utf-8", categories=["L", "N", "P"]), min_size=1, max_size=256)

errors = st.builds(
    lambda reason, what, why, hint, field, where: error_class(reason)(what, why=why, hint=hint, field=field, where=where),
    st.sampled_from(Reason), TEXTS, TEXTS, TEXTS, st.none() | TEXTS,
    st.builds(Where, st.none() | st.sampled_from(Stage), st.none() | TEXTS, st.none() | st.sampled_from(Path),
              st.none() | st.floats(0.001, 1e6)),
)  # fmt: skip
identities = st.builds(
    Identity,
    st.builds(NodeAddress, NAMES.map(NodeId), NAMES.map(Incarnation)),
    any_layouts(),
    st.builds(Fingerprint, NAMES, NAMES, NAMES, NAMES, NAMES, NAMES),
)
regions = st.lists(
    st.builds(RegionInfo, st.integers(0, 2**62), st.sampled_from(RegionKind), st.integers(0, 2**61)),
    max_size=MAX_REGIONS,
).map(tuple)
queues = st.builds(
    QueueAddress,
    U24, U24, st.ip_addresses(v=6).map(lambda gid: gid.packed.hex(":", 2)), st.integers(0, 2**16 - 1),
    st.sampled_from([256, 512, 1024, 2048, 4096]), st.integers(0, 255),
)  # fmt: skip
rails = st.builds(RailInfo, queues, st.tuples(st.integers(0, 2**63 - 1), U32, st.integers(1, 2**16)))
FAIL = Fail(GrantId(1), Epoch(2), ProtocolError("what", why="why"))
frames: st.SearchStrategy[Frame] = st.one_of(
    st.builds(
        Hello,
        identities,
        st.sampled_from(Path),
        st.from_regex(r"[0-9a-f]{16}", fullmatch=True),
        st.integers(0, 65535),
        regions,
        st.none() | queues,
        st.booleans(),
    ),
    st.builds(Welcome, identities, st.none() | rails),
    st.builds(Refuse, identities, errors),
    st.builds(Fail, U64.map(GrantId), U32.map(Epoch), errors),
    st.builds(Checksums, U64.map(GrantId), U32.map(Epoch), st.lists(U64, min_size=1, max_size=9).map(tuple)),
)


def read(data: bytes) -> Frame:
    number, length = decode_head(data[:HEAD_BYTES])
    assert length == len(data) - HEAD_BYTES
    return decode(number, data[HEAD_BYTES:])


def read_from_stream(data: bytes) -> Frame:
    """Read as many bytes as the header announces, from a stream in which zeros follow ``data``."""
    number, length = decode_head(data[:HEAD_BYTES])
    return decode(number, data[HEAD_BYTES:].ljust(length, b"\0")[:length])


def cut(text: str, limit: int) -> str:
    return text[:limit].encode(errors="replace").decode()


def same_error(read_back: KvferryError | None, sent: KvferryError | None) -> bool:
    if read_back is None or sent is None:
        return read_back is sent
    texts = [(getattr(read_back, name), cut(getattr(sent, name), 1024)) for name in ("what", "why", "hint")]
    where = read_back.where
    sent_where = sent.where
    return (
        read_back.reason is sent.reason
        and type(read_back) is error_class(sent.reason)
        and all(one == other for one, other in texts)
        and (read_back.field or "") == cut(sent.field or "", 256)
        and (where.peer or "") == cut(sent_where.peer or "", 256)
        and (where.stage, where.path) == (sent_where.stage, sent_where.path)
    )


@given(frames)
def test_frames_round_trip(frame: Frame) -> None:
    found = read(encode(frame))
    assert type(found) is type(frame)
    for field in fields(frame):
        ours = getattr(frame, field.name)
        theirs = getattr(found, field.name)
        if field.name == "error":
            assert same_error(theirs, ours)
        else:
            assert ours == theirs


@given(st.binary(min_size=HEAD_BYTES, max_size=HEAD_BYTES))
def test_random_bytes_are_not_a_valid_header(head: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_head(head)


@given(st.integers(1, 5), st.binary(max_size=200))
def test_random_bytes_decode_to_a_frame_or_raise_a_protocol_error(number: int, body: bytes) -> None:
    try:
        decode(number, build_body(number, body))
    except ProtocolError:
        return


@given(frames, st.data())
def test_altered_frames_with_valid_digests_decode_to_a_frame_or_raise_a_protocol_error(frame: Frame, data: st.DataObject) -> None:
    number, content = split_frame(encode(frame))
    body = bytearray(content)
    for _ in range(data.draw(st.integers(1, 4))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    del body[data.draw(st.integers(0, len(body))) :]
    try:
        decode(number, build_body(number, bytes(body)))
    except ProtocolError:
        return


@pytest.mark.parametrize("number", range(1, 6))
def test_frame_header_that_declares_an_oversized_body_is_refused(number: int) -> None:
    magic = encode(FAIL)[:6]
    with pytest.raises(ProtocolError, match="too large"):
        decode_head(struct.pack("<6sHI", magic, number, 2**32 - 1))


def test_protocol_version_mismatch_is_named_in_the_error() -> None:
    head = bytearray(encode(FAIL)[:HEAD_BYTES])
    head[5] -= 1
    with pytest.raises(VersionMismatchError, match=r"version 02 on the peer, 03 locally.*same version"):
        decode_head(head)


def test_oversized_frame_is_not_encoded() -> None:
    regions = (RegionInfo(2**62, RegionKind.MEMFD, 2**61),) * 2000
    with pytest.raises(ProtocolError, match="HELLO"):
        encode(Hello(IDENTITY, Path.TCP, "0" * 16, 0, regions))


IDENTITY = Identity(
    NodeAddress(NodeId("p"), Incarnation("0")),
    Layout(1, 2, 3, 4, DType.FLOAT32, 16, 10),
    Fingerprint("m", "r", "float32"),
)


QUEUE = QueueAddress(7, 8, IPv6Address("::ffff:10.0.0.1").packed.hex(":", 2), 0, 1024, 16)


@pytest.mark.parametrize(
    "change",
    [
        {"node": ""},
        {"node": "n" * 257},
        {"node": "a\nb"},
        {"node": 7},
        {"path": "roce"},
        {"layout": []},
        {"layout": {"layers": 10**40}},
        {"layout": {"layers": True}},
        {"layout": {"layers": 0}},
        {"layout": {"dtype": "int3"}},
        {"layout": {"extra": 1}},
        {"fingerprint": {"model": 1}},
        {"fingerprint": None},
        {"link": "0123"},
        {"link": "G" * 16},
        {"link": 7},
        {"stream": -1},
        {"stream": 1 << 16},
        {"stream": True},
        {"regions": 1},
        {"regions": [{"size": 1, "kind": 0, "address": 0}] * (MAX_REGIONS + 1)},
        {"regions": [{"size": -1, "kind": 0, "address": 0}]},
        {"regions": [{"size": 1, "kind": 3, "address": 0}]},
        {"regions": [[1, 0]]},
        {"regions": [{"size": 1 << 62, "kind": 2, "address": 1 << 62}]},
        {"regions": [{"size": 1.5, "kind": 0, "address": 0}]},
        {"checksums": 1},
        {"queue": 1},
        {"queue": {"qp_number": 1 << 24}},
        {"queue": {"packet_sequence": 1 << 24}},
        {"queue": {"lid": 1 << 16}},
        {"queue": {"mtu": 0}},
        {"queue": {"mtu": 4097}},
        {"queue": {"reads": 1 << 8}},
        {"queue": {"gid": "fe80::1%eth0"}},
        {"queue": {"gid": 0}},
    ],
    ids=str,
)
def test_invalid_handshake_is_refused(change: dict[str, object]) -> None:
    data = encode(Hello(IDENTITY, Path.RDMA, "0" * 16, 0, (), QUEUE))
    number, content = split_frame(data)
    raw = json.loads(content)
    for name, value in change.items():
        parent = raw["identity"] if name in raw["identity"] else raw
        parent[name] = {**parent[name], **value} if isinstance(value, dict) else value
    with pytest.raises(ProtocolError, match="HELLO"):
        read(build_frame(number, json.dumps(raw).encode()))


def test_every_flipped_bit_in_a_frame_is_detected() -> None:
    data = encode(Hello(IDENTITY, Path.TCP, "0" * 16, 0, ()))
    for bit in range(8 * len(data)):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(ChecksumMismatchError if bit >= 8 * HEAD_BYTES else KvferryError):
            read_from_stream(bytes(damaged))


def test_frame_with_too_deeply_nested_json_is_a_protocol_error() -> None:
    with pytest.raises(ProtocolError):
        read(build_frame(1, b"[" * 60_000))


def test_peer_identity_round_trips_through_the_welcome_frame() -> None:
    found = read(encode(Welcome(IDENTITY)))
    assert found == Welcome(IDENTITY)
