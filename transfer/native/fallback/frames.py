"""Encodes and decodes the wire format used after the handshake. ``frames.hpp`` defines the same format in C++.

Each request starts with a header, :class:`Command`, whose fields include ``count`` and ``nbytes``.

Over TCP, a WRITE continues with ``count`` pairs of (target offset, length) and ``nbytes`` of payload, and its reply is an ACK. A
READ continues with only the pairs. Its reply is DATA with the payload, or a DATA without one and with an error status. A header
holds a check of its own bytes, and the pairs, a payload and a NOTE's data are each followed by their digest.

Over shared memory, a request is an entry in a ring buffer. The header's first field holds the entry's size, and ``count`` triples
of (initiator offset, target offset, length) follow the header.

On both transports, a control message (NOTE) is a header followed by ``nbytes`` of data.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

import xxhash

from kvferry.native.status import Status

__all__ = [
    "COMMAND_BYTES",
    "DIGEST_BYTES",
    "EXTENT_BYTES",
    "MAGIC",
    "MAX_NOTE_BYTES",
    "MAX_SLICES",
    "MAX_SLICE_BYTES",
    "NO_TAG",
    "PAIR_BYTES",
    "REPLY_BYTES",
    "SLICE_BYTES",
    "SLICE_EXTENTS",
    "TAG_BYTES",
    "Answer",
    "Command",
    "DamagedError",
    "Kind",
    "MalformedError",
    "compute_digest",
    "decode_answer",
    "decode_command",
    "encode_answer",
    "encode_command",
    "require_digest",
    "require_seal",
    "seal",
]

MAGIC = 0x3142564B
SLICE_EXTENTS = 1024
SLICE_BYTES = 1 << 20
# Limits on incoming frames. They exceed those on outgoing frames, because a peer may slice its batches differently.
MAX_SLICE_BYTES = 16 << 20
MAX_SLICES = 1 << 22
MAX_NOTE_BYTES = 64 << 10
TAG_BYTES = 16
NO_TAG = bytes(TAG_BYTES)

_COMMAND = struct.Struct("<IBBHQIIQII16sIIQ")
COMMAND_BYTES = _COMMAND.size
_ANSWER = struct.Struct("<IBBHQIIQ")
REPLY_BYTES = _ANSWER.size
PAIR_BYTES = 16
EXTENT_BYTES = 24
DIGEST_BYTES = 8
_CHECK = slice(-12, -8)  # Where both kinds of header hold their check.
_STATUSES = frozenset(int(status) for status in Status)


class MalformedError(Exception):
    """The peer violated the protocol, so its link must be closed."""


class DamagedError(ConnectionError):
    """A frame changed in transit, so its connection must be replaced."""


class Kind(IntEnum):
    """The type of a request that one peer sends to another over TCP or shared memory."""

    WRITE = 1
    READ = 2
    NOTE = 3
    BYE = 4
    PAD = 5


class _Reply(IntEnum):
    ACK = 1
    DATA = 2


@dataclass(frozen=True, slots=True)
class Command:
    """The header of a frame sent by the initiator. ``source`` is the initiator's region ID, used only over shared memory."""

    kind: Kind
    op: int = 0
    slice: int = 0
    slices: int = 1
    window: int = 0
    epoch: int = 0
    region: int = 0
    tag: bytes = NO_TAG
    count: int = 0
    nbytes: int = 0
    source: int = 0


@dataclass(frozen=True, slots=True)
class Answer:
    """The header of the target's reply to one slice. ``data`` is true for DATA (a READ's reply) and false for an ACK."""

    op: int
    slice: int
    status: Status
    nbytes: int = 0
    data: bool = False


def compute_digest(parts: Iterable[bytes | bytearray | memoryview]) -> bytes:
    """Return the XXH3-64 of the concatenated ``parts``, as it follows them over TCP."""
    running = xxhash.xxh3_64()
    for part in parts:
        running.update(part)
    return running.intdigest().to_bytes(DIGEST_BYTES, "little")


def require_digest(body: bytearray, digest: bytearray) -> None:
    if compute_digest([body]) != digest:
        raise DamagedError("the body of a frame was damaged in transit")


def seal(head: bytes | memoryview) -> bytes:
    """Return an encoded command or reply with its check, which is the low half of the digest that it has with a check of 0."""
    sealed = bytearray(head)
    sealed[_CHECK] = bytes(4)
    sealed[_CHECK] = compute_digest([sealed])[:4]
    return bytes(sealed)


def require_seal(head: memoryview) -> None:
    if seal(head) != head:
        raise DamagedError("a frame header was damaged in transit")


def encode_command(command: Command, first: int = MAGIC) -> bytes:
    """Serialize a command. ``first`` is its first field: the magic number over TCP, or the entry size in a ring."""
    c = command
    return _COMMAND.pack(
        first, c.kind, 0, c.source, c.op, c.slice, c.slices, c.window, c.epoch, c.region, c.tag, c.count, 0, c.nbytes
    )  # fmt: skip


def decode_command(head: bytes | bytearray, first: int = MAGIC) -> Command:
    """Parse the header of a peer's command. Raises MalformedError if it is invalid.

    ``first`` is the expected value of its first field: the magic number over TCP, or the entry size in a shared-memory ring.
    """
    magic, kind, _, source, op, number, slices, window, epoch, region, tag, count, _, nbytes = _COMMAND.unpack_from(head)
    if magic != first:
        raise MalformedError(f"invalid command magic number {magic:#x}")
    try:
        known = Kind(kind)
    except ValueError:
        raise MalformedError(f"unknown command type {kind}") from None
    if known in (Kind.WRITE, Kind.READ) and not (op and number < slices <= MAX_SLICES):
        raise MalformedError(f"invalid slice header: slice {number} of {slices} in batch {op}")
    if count > SLICE_EXTENTS or nbytes > MAX_SLICE_BYTES:
        raise MalformedError(f"slice is too large: {nbytes} bytes in {count} extents")
    if known is Kind.NOTE and (count or nbytes > MAX_NOTE_BYTES):
        raise MalformedError(f"invalid NOTE command: {nbytes} bytes and {count} extents")
    return Command(known, op, number, slices, window, epoch, region, tag, count, nbytes, source)


def encode_answer(answer: Answer) -> bytes:
    kind = _Reply.DATA if answer.data else _Reply.ACK
    return _ANSWER.pack(MAGIC, kind, answer.status, 0, answer.op, answer.slice, 0, answer.nbytes)


def decode_answer(head: bytes | bytearray | memoryview) -> Answer:
    """Parse a reply header. Raises MalformedError if it is invalid."""
    magic, kind, status, _, op, number, _, nbytes = _ANSWER.unpack_from(head)
    if magic != MAGIC:
        raise MalformedError(f"invalid reply magic number {magic:#x}")
    if kind not in (_Reply.ACK, _Reply.DATA) or status not in _STATUSES or nbytes > MAX_SLICE_BYTES:
        raise MalformedError(f"invalid reply header: type {kind}, status {status}, {nbytes} bytes")
    return Answer(op, number, Status(status), nbytes, kind == _Reply.DATA)
