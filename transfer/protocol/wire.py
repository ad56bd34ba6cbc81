"""Encode and decode the handshake and control frames of a data connection. Pure (no I/O).

A connection is one stream of a link from an initiator to a sidecar. Each frame has a 12-byte header (magic, type, body length)
and a body, which ends with an 8-byte digest of the type and the rest of the body. Integers are little-endian. The handshake is::

    initiator                               target
    HELLO    identity, link ID          →
                                        ←   WELCOME identity, or REFUSE identity and error, then close

With mTLS, the initiator first sends STARTTLS, and both ends complete the exchange in ``authentication.py`` before HELLO.

A HELLO with the field ``survey`` asks to test RDMA routes, and opens no link. The target connects a queue pair for each route in
it, and keeps them until the initiator, which tests them, closes the connection.

After any other WELCOME, the native endpoints take over the connection and use their own framing. Three more frame types are
sent as payloads of native control messages (*notes*)::

    FAIL          grant, epoch, error           →   the initiator aborts its writes to the grant
    CHECKSUMS     grant, epoch, values          →   checksums of the grant's next checked blocks
    CHECKSUMS_AT  grant, epoch, block, values   →   the same from a given block on; they may be repeated or reordered

Bodies are JSON, except for the grant and epoch prefix and the checksum frames. Every body has a size limit.

The last two digits of the magic are the protocol version, and a mismatch is rejected with an error that names both versions.
Any change that the peer must understand, such as to layout fields, fingerprint fields or native frames, needs a new version.
"""

from __future__ import annotations

import dataclasses
import json
import struct
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from enum import IntEnum
from typing import Annotated, Any, TypeAlias

import msgspec
import xxhash
from msgspec import Meta, Struct

from kvferry.errors import (
    ChecksumMismatchError,
    KvferryError,
    ProtocolError,
    VersionMismatchError,
    Where,
    error_class,
    read_reason,
    read_stage,
)
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.transfer.integrity.checksums import MAX_CHECKSUMS, PlacedChecksums
from kvferry.transfer.verbs.address import MAX_ADDRESSES, MAX_TRIALS, PortAddress, PortGid, QueueAddress
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path

MAX_REGIONS = 64
"""Maximum number of registered memory regions per endpoint.

Their file descriptors and the three of the shared-memory ring must fit in one Unix socket message (SCM_MAX_FD is 253).
"""

VERSION = "03"
_MAGIC = f"KVFY{VERSION}".encode()
_HEADER = struct.Struct("<6sHI")
HEAD_BYTES = _HEADER.size
_DIGEST_BYTES = 8
# The prefix of every control frame: the ID and generation number (epoch) of the write permission (grant) that it is about.
_SCOPE = struct.Struct("<QI")
_BLOCK = struct.Struct("<Q")
_MAX_JSON_BYTES = 64 << 10
_MAX_TEXT = 1024  # Characters per error field. All fields together fit in _MAX_JSON_BYTES, even when escaped.
_MAX_NAME = 256
_MAX_TRIAL_TEXT = 160
_MAX_SLOTS = 1 << 16
_DEVICE = ".device"
_TRIAL_QUEUE_FIELDS = ("qp_number", "packet_sequence", "gid", "lid", "mtu", "reads")

Address: TypeAlias = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Rkey: TypeAlias = Annotated[int, Meta(ge=0, lt=1 << 32)]
Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=_MAX_NAME)]
_Text: TypeAlias = Annotated[str, Meta(max_length=_MAX_TEXT)]


@dataclass(frozen=True, slots=True)
class Identity:
    """The node incarnation, KV layout and model fingerprint of one end of a connection."""

    address: NodeAddress
    layout: Layout
    fingerprint: Fingerprint


class RegionKind(IntEnum):
    """How a same-host peer accesses a region. The values match the native API."""

    MEMFD = 0
    """The peer maps the region's memfd with mmap. That is safe because the memfd is sealed against shrinking."""
    FILE = 1
    """The region is a file that the peer reads through its descriptor. mmap is unsafe, because the file may be truncated."""
    PROCESS = 2
    """Read the owning process's memory at ``address``."""


@dataclass(frozen=True, slots=True)
class RegionInfo:
    """A registered region as advertised to a peer.

    Attributes:
        size: Size in bytes, or 0 if the region has been deregistered.
        address: Virtual address, used only for ``RegionKind.PROCESS``.
    """

    size: Address
    kind: RegionKind
    address: Address

    @property
    def has_descriptor(self) -> bool:
        """Whether the region has a file descriptor to pass to a shared-memory peer."""
        return self.size > 0 and self.kind is not RegionKind.PROCESS


@dataclass(frozen=True, slots=True)
class RailInfo:
    """The receiver's parameters for one RDMA queue pair connection (rail), which it sends in the handshake.

    Attributes:
        mailbox: Address, rkey and slot count of the buffer in which the initiator reports finished writes.
    """

    queue: QueueAddress
    mailbox: tuple[Address, Rkey, Annotated[int, Meta(ge=1, le=_MAX_SLOTS)]]


@dataclass(frozen=True, slots=True)
class TrialRequest:
    """Asks a peer to test RDMA connectivity between one of the sender's ports and one of its own.

    ``queue`` is the sender's queue pair. ``destination`` is the peer's port and GID to test.
    """

    queue: QueueAddress
    destination: PortGid


@dataclass(frozen=True, slots=True)
class TrialTarget:
    """The target's queue pair for testing one RDMA route, and the address and rkey of a page to write."""

    queue: QueueAddress
    address: Address
    key: Rkey


@dataclass(frozen=True, slots=True)
class Hello:
    """The handshake request, which is the first message from the side that connects (the initiator).

    With ``Path.SHM``, file descriptors are attached in this order: the shared command ring, the eventfds of its submission and
    completion queues, and then each memory region that has a descriptor.

    Attributes:
        link: 16 hex digits that identify one of the initiator's links. A link is a group of connections to one peer.
        stream: The index of this connection within the link.
        regions: The initiator's registered memory regions, indexed by region ID.
        queue: The queue pair to connect to, for ``Path.RDMA``.
        checksums: Whether the initiator can send checksums of the KV. It cannot for KV in GPU memory.
        target: The name of the pool to connect to, because several pools can share one TCP port.
        survey: If set, the connection only tests RDMA connectivity between these pairs of addresses, and ``queue`` is absent. An
            empty list just asks for the peer's RDMA addresses.
        is_extra: The link works without this connection, so a target that is short of descriptors should refuse it.
    """

    identity: Identity
    path: Path
    link: Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    stream: Annotated[int, Meta(ge=0, lt=1 << 16)]
    regions: Annotated[tuple[RegionInfo, ...], Meta(max_length=MAX_REGIONS)]
    queue: QueueAddress | None = None
    checksums: bool = True
    target: str = ""
    survey: Annotated[tuple[TrialRequest, ...], Meta(max_length=MAX_TRIALS)] | None = None
    is_extra: bool = False


@dataclass(frozen=True, slots=True)
class Welcome:
    """The response with which the listening side (the target) accepts a connection's HELLO message.

    Attributes:
        rail: The target's queue pair and mailbox, for ``Path.RDMA``.
        addresses: For ``Path.RDMA``, the ports and GIDs at which the target accepts queue pairs.
        survey: HELLO can request a connectivity test for a list of pairs of local and remote RDMA addresses. For each pair, this
            has the target's queue pair or why it could not connect. It may cover only the start of the list.
        port_problem: In response to such a test, why some of the target's RDMA ports are not in use.
    """

    identity: Identity
    rail: RailInfo | None = None
    addresses: Annotated[tuple[PortAddress, ...], Meta(max_length=MAX_ADDRESSES)] = ()
    survey: Annotated[tuple[TrialTarget | _Text, ...], Meta(max_length=MAX_TRIALS)] = ()
    port_problem: _Text = ""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The response that rejects a handshake."""

    identity: Identity
    error: KvferryError


@dataclass(frozen=True, slots=True)
class Fail:
    """Control frame with which a sender aborts its KV transfer.

    ``grant`` and ``epoch`` identify the write permission that the receiver issued for that transfer.
    """

    grant: GrantId
    epoch: Epoch
    error: KvferryError


@dataclass(frozen=True, slots=True)
class Checksums:
    """Control frame in which a sender gives the unsigned 64-bit checksums of 1 to MAX_CHECKSUMS blocks that it writes.

    ``grant`` is the ID of the sender's permission to write those blocks. The checksums normally continue where the previous frame
    ended. If ``values`` is a :class:`PlacedChecksums`, which names its first block, they are sent as frame type CHECKSUMS_AT and
    may arrive out of order.
    """

    grant: GrantId
    epoch: Epoch
    values: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StartTls:
    """The first frame under mTLS. A TLS handshake with the node ``target`` follows immediately."""

    target: Name


Frame = Hello | Welcome | Refuse | Fail | Checksums | StartTls


class _Identity(Struct):
    """An :class:`Identity` on the wire. Its layout and fingerprint have their own parsers, because keys depend on their JSON."""

    node: Name
    incarnation: Name
    layout: dict[str, Any]
    fingerprint: dict[str, Any]


class _Error(Struct, omit_defaults=True):
    reason: Name
    what: _Text = ""
    why: _Text = ""
    hint: _Text = ""
    field: _Text = ""
    stage: _Text = ""
    peer: _Text = ""
    path: Path | None = None
    elapsed: Annotated[float, Meta(ge=0, lt=1e9)] | None = None


class _FrameType(IntEnum):
    HELLO = 1
    WELCOME = 2
    REFUSE = 3
    FAIL = 4
    CHECKSUMS = 5
    STARTTLS = 6
    CHECKSUMS_AT = 7


_MAX_BODY = {
    _FrameType.HELLO: _MAX_JSON_BYTES,
    _FrameType.WELCOME: _MAX_JSON_BYTES,
    _FrameType.REFUSE: _MAX_JSON_BYTES,
    _FrameType.FAIL: _SCOPE.size + _MAX_JSON_BYTES,
    _FrameType.CHECKSUMS: _SCOPE.size + 8 * MAX_CHECKSUMS,
    _FrameType.STARTTLS: _MAX_JSON_BYTES,
    _FrameType.CHECKSUMS_AT: _SCOPE.size + _BLOCK.size + 8 * MAX_CHECKSUMS,
}


def make_device_address(pool: NodeAddress, number: int) -> NodeAddress:
    """Return the peer-facing address of the ``number``-th GPU memory region that an engine shares with its sidecar.

    ``pool`` is the address of the same rank's host-memory pool. The result has the same node ID, so that monitoring adds up the
    traffic of both. Its incarnation, the ID that normally tells restarts apart, gets a suffix so that senders open a separate
    connection to it.
    """
    return NodeAddress(pool.node, Incarnation(f"{pool.incarnation}{_DEVICE}{number}"))


def is_prober(address: NodeAddress) -> bool:
    """Return whether ``address`` is the one that a sidecar uses for test transfers that monitor its network links."""
    return address.node.endswith(".probe")


def name_target(address: NodeAddress) -> str:
    """Return the name that a handshake carries to select the receiver at ``address`` among those that share a TCP port."""
    return f"{address.node}@{address.incarnation}" if _DEVICE in address.incarnation else address.node


_FRAME_TYPES = {kind.value: kind for kind in _FrameType}  # A dictionary lookup is faster than calling the enum.


def encode(frame: Frame) -> bytes:
    """Serialize a frame's header and body. Raises ProtocolError if the body exceeds the limit for its type."""
    return _add_header(*_encode_body(frame))


def encode_checksums(grant: GrantId, epoch: Epoch, values: Sequence[int], first_block: int | None) -> bytes:
    """Serialize the control frame that carries the checksums of a transfer's consecutive KV blocks.

    ``first_block`` is the index of the first of them within the transfer, which lets frames arrive out of order. If it is None,
    they follow the blocks of the previous frame.
    """
    return _add_header(*_encode_checksums(grant, epoch, values, first_block))


def _encode_checksums(grant: GrantId, epoch: Epoch, values: Sequence[int], first_block: int | None) -> tuple[_FrameType, bytes]:
    scope = _SCOPE.pack(grant, epoch)
    packed = struct.pack(f"<{len(values)}Q", *values)
    if first_block is None:
        return _FrameType.CHECKSUMS, scope + packed
    return _FrameType.CHECKSUMS_AT, scope + _BLOCK.pack(first_block) + packed


def _add_header(kind: _FrameType, body: bytes) -> bytes:
    if len(body) > _MAX_BODY[kind]:
        raise ProtocolError(f"{kind.name} frame of {len(body)} bytes is too large", why=f"the limit is {_MAX_BODY[kind]} bytes")
    return _HEADER.pack(_MAGIC, kind, len(body) + _DIGEST_BYTES) + body + xxhash.xxh3_64_digest(body, seed=kind)


PATH_TEST = _add_header(_FrameType.HELLO, bytes(_MAX_JSON_BYTES))[: 16 << 10]
"""Fills more than a jumbo frame, to test a network path."""


def decode_head(head: bytes | bytearray | memoryview) -> tuple[int, int]:
    """Parse a frame header and return the type number, for :func:`decode`, and the body length in bytes.

    Raises:
        VersionMismatchError: The frame uses a different protocol version.
        ProtocolError: The magic or type is invalid, or the body is too large.
    """
    magic, number, length = _HEADER.unpack(head)
    if magic[:4] == _MAGIC[:4] and magic != _MAGIC:
        raise VersionMismatchError(
            "the peer uses a different version of the data-plane protocol",
            why=f"version {magic[4:].decode(errors='replace')} on the peer, {_MAGIC[4:].decode()} locally",
            hint="Run the same version of kvferry on both sides.",
        )
    if magic != _MAGIC:
        raise ProtocolError(f"invalid frame magic {magic!r}", why=f"expected {_MAGIC!r}")
    if number not in _MAX_BODY:
        raise ProtocolError(f"received a frame of unknown type {number}")
    if length > _MAX_BODY[number] + _DIGEST_BYTES:
        kind = _FrameType(number)
        raise ProtocolError(f"{kind.name} frame of {length} bytes is too large", why=f"the limit is {_MAX_BODY[kind]} bytes")
    return number, length


def decode(number: int, body: bytes | bytearray | memoryview) -> Frame:
    """Parse the body of a frame with type ``number``.

    Raises:
        ChecksumMismatchError: The frame was damaged in transit.
        ProtocolError: The frame is malformed.
    """
    kind = _FRAME_TYPES.get(number) or _FrameType(number)
    content = bytes(body[:-_DIGEST_BYTES])
    if xxhash.xxh3_64_digest(content, seed=kind) != body[-_DIGEST_BYTES:]:
        raise ChecksumMismatchError(f"a {kind.name} frame was damaged in transit")
    try:
        return _READERS[kind](content)
    except (ValueError, KeyError, TypeError, msgspec.DecodeError, struct.error, RecursionError) as error:
        raise ProtocolError(f"malformed {kind.name} frame", why=f"{type(error).__name__}: {error}"[:_MAX_TEXT]) from None


def _encode_body(frame: Frame) -> tuple[_FrameType, bytes]:
    match frame:
        case Checksums(grant, epoch, values):
            return _encode_checksums(grant, epoch, values, values.first_block if isinstance(values, PlacedChecksums) else None)
        case Hello():
            requests = frame.survey and [_trial_fields(each) for each in frame.survey]
            return _FrameType.HELLO, _encode_handshake(frame, survey=requests)
        case Welcome():
            targets = [_cut(each, _MAX_TRIAL_TEXT) if isinstance(each, str) else _trial_fields(each) for each in frame.survey]
            return _FrameType.WELCOME, _encode_handshake(frame, survey=targets, port_problem=_cut(frame.port_problem))
        case Refuse():
            return _FrameType.REFUSE, _encode_handshake(frame, error=error_fields(frame.error))
        case Fail(grant, epoch, error):
            return _FrameType.FAIL, _SCOPE.pack(grant, epoch) + msgspec.json.encode(error_fields(error))
        case StartTls():
            return _FrameType.STARTTLS, msgspec.json.encode(frame)


def _encode_handshake(frame: Hello | Welcome | Refuse, **converted: object) -> bytes:
    """Encode a frame's fields as one JSON object. ``converted`` replaces those that have another form on the wire."""
    address = frame.identity.address
    layout = json.loads(frame.identity.layout.to_json())
    fingerprint = json.loads(frame.identity.fingerprint.to_json())
    body = {field.name: getattr(frame, field.name) for field in dataclasses.fields(frame)}
    body["identity"] = _Identity(address.node, address.incarnation, layout, fingerprint)
    return msgspec.json.encode(body | converted)


def _trial_fields(trial: TrialRequest | TrialTarget) -> dict[str, Any]:
    """Leave out the optional fields of a test's queue pair, so that a whole round of tests fits in one message."""
    queue = {name: getattr(trial.queue, name) for name in _TRIAL_QUEUE_FIELDS}
    return asdict(trial) | {"queue": queue}


def _cut(text: str | None, max_length: int = _MAX_TEXT) -> str:
    """Shorten a text, and replace the characters that UTF-8 cannot encode."""
    return (text or "")[:max_length].encode(errors="replace").decode()


def _read_fail(body: bytes) -> Fail:
    grant, epoch = _SCOPE.unpack_from(body)
    return Fail(GrantId(grant), Epoch(epoch), read_error(msgspec.json.decode(body[_SCOPE.size :])))


def _read_checksums(body: bytes) -> Checksums:
    grant, epoch = _SCOPE.unpack_from(body)
    return Checksums(grant, epoch, _unpack_checksums(body[_SCOPE.size :]))


def _read_checksums_at(body: bytes) -> Checksums:
    (grant, epoch) = _SCOPE.unpack_from(body)
    (first_block,) = _BLOCK.unpack_from(body, _SCOPE.size)
    return Checksums(grant, epoch, PlacedChecksums(_unpack_checksums(body[_SCOPE.size + _BLOCK.size :]), first_block))


def _unpack_checksums(data: bytes) -> tuple[int, ...]:
    if not data:
        raise ValueError("expected at least one checksum")
    return struct.unpack(f"<{len(data) // 8}Q", data)


def _read_handshake(body: bytes) -> dict[str, Any]:
    fields = msgspec.json.decode(body, type=dict[str, Any])
    fields["identity"] = _read_identity(msgspec.convert(fields["identity"], _Identity))
    return fields


def _read_refuse(body: bytes) -> Refuse:
    fields = _read_handshake(body)
    return Refuse(fields["identity"], read_error(fields["error"]))


def _read_hello(body: bytes) -> Hello:
    hello = msgspec.convert(_read_handshake(body), Hello)
    if any(region.address + region.size >= 1 << 63 for region in hello.regions):
        raise ValueError("a region extends beyond the address space")
    return hello


def _read_welcome(body: bytes) -> Welcome:
    return msgspec.convert(_read_handshake(body), Welcome)


def _read_start_tls(body: bytes) -> StartTls:
    frame = msgspec.json.decode(body, type=StartTls)
    _require_printable(frame.target)
    return frame


_READERS: dict[_FrameType, Callable[[bytes], Frame]] = {
    _FrameType.HELLO: _read_hello,
    _FrameType.WELCOME: _read_welcome,
    _FrameType.REFUSE: _read_refuse,
    _FrameType.FAIL: _read_fail,
    _FrameType.CHECKSUMS: _read_checksums,
    _FrameType.CHECKSUMS_AT: _read_checksums_at,
    _FrameType.STARTTLS: _read_start_tls,
}


def _require_printable(name: str) -> None:
    if not name.isprintable():
        raise ValueError("a name must be printable")


def _read_identity(fields: _Identity) -> Identity:
    """Parse a peer's address, KV layout and model fingerprint. Unknown fields of the latter two are an error.

    Such a field may change the meaning of the KV, so it cannot be ignored here as it is in the directory service's entries.
    """
    layout = Layout.from_json(json.dumps(fields.layout))
    fingerprint = Fingerprint.from_json(json.dumps(fields.fingerprint))
    if [json.loads(each.to_json()) for each in (layout, fingerprint)] != [fields.layout, fields.fingerprint]:
        raise ValueError("the peer's layout or fingerprint fields differ from those of this release")
    _require_printable(fields.node + fields.incarnation)
    return Identity(NodeAddress(NodeId(fields.node), Incarnation(fields.incarnation)), layout, fingerprint)


def validate(value: object, kind: Any) -> Any:
    """Convert a peer's parsed JSON to the type ``kind``. Raises ValueError if it does not fit."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def read_queue(value: object) -> QueueAddress:
    """Parse a peer's queue pair address from a JSON object. Raises ValueError if it is invalid."""
    queue: QueueAddress = validate(value, QueueAddress)
    return queue


def error_fields(error: KvferryError) -> dict[str, Any]:
    """Convert an error to a JSON object for :func:`read_error`, truncating long text fields."""
    where = error.where
    message = _Error(
        reason=error.reason.value,
        what=_cut(error.what),
        why=_cut(error.why),
        hint=_cut(error.hint),
        field=_cut(error.field, _MAX_NAME),
        stage=where.stage.value if where.stage else "",
        peer=_cut(where.peer, _MAX_NAME),
        path=where.path,
        elapsed=where.elapsed or None,
    )
    fields: dict[str, Any] = msgspec.to_builtins(message)
    return fields


def read_error(value: object) -> KvferryError:
    """Reconstruct a peer's error from a JSON object. Raises ValueError if it is invalid."""
    error: _Error = validate(value, _Error)
    where = Where(read_stage(error.stage), _cut(error.peer) or None, error.path, error.elapsed)
    create = error_class(read_reason(error.reason))
    return create(_cut(error.what), where=where, why=_cut(error.why), hint=_cut(error.hint), field=_cut(error.field) or None)
