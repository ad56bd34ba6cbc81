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

import json
import re
import struct
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from enum import IntEnum
from typing import Any, TypeVar

import xxhash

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
from kvferry.transfer.protocol import json_values as checked
from kvferry.transfer.verbs.address import MAX_ADDRESSES, MAX_TRIALS, PortAddress, PortGid, QueueAddress
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path

__all__ = [
    "HEAD_BYTES",
    "MAX_REGIONS",
    "VERSION",
    "Checksums",
    "Fail",
    "Frame",
    "Hello",
    "Identity",
    "RailInfo",
    "Refuse",
    "RegionInfo",
    "RegionKind",
    "StartTls",
    "Welcome",
    "decode",
    "decode_head",
    "encode",
    "encode_checksums",
    "error_fields",
    "make_device_address",
    "name_target",
    "read_error",
    "read_queue",
]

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
_MAX_TRIAL_TEXT = 160
_MAX_SLOTS = 1 << 16
_DEVICE = ".device"
_LINK_ID = re.compile(r"[0-9a-f]{16}")
_GID = re.compile(r"[0-9a-f]{4}(:[0-9a-f]{4}){7}")
_MTUS = (256, 512, 1024, 2048, 4096)
_QUEUE_LIMITS = {"qp_number": 1 << 24, "packet_sequence": 1 << 24, "lid": 1 << 16, "mtu": 1 << 16, "reads": 1 << 8}

T = TypeVar("T")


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

    size: int
    kind: RegionKind
    address: int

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
    mailbox: tuple[int, int, int]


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
    address: int
    key: int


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
    link: str
    stream: int
    regions: tuple[RegionInfo, ...]
    queue: QueueAddress | None = None
    checksums: bool = True
    target: str = ""
    survey: tuple[TrialRequest, ...] | None = None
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
    addresses: tuple[PortAddress, ...] = ()
    survey: tuple[TrialTarget | str, ...] = ()
    port_problem: str = ""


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

    target: str


Frame = Hello | Welcome | Refuse | Fail | Checksums | StartTls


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
    except (ValueError, KeyError, TypeError, struct.error, RecursionError) as error:
        raise ProtocolError(f"malformed {kind.name} frame", why=f"{type(error).__name__}: {error}"[:_MAX_TEXT]) from None


def _encode_body(frame: Frame) -> tuple[_FrameType, bytes]:
    match frame:
        case Checksums(grant, epoch, values):
            return _encode_checksums(grant, epoch, values, values.first_block if isinstance(values, PlacedChecksums) else None)
        case Hello(identity, path, link, stream, regions, queue, checksums, target):
            request: dict[str, Any] = {"path": path.value, "link": link, "stream": stream, "regions": _region_fields(regions)}
            request["checksums"] = checksums
            if target:
                request["target"] = target
            if queue is not None:
                request["queue"] = asdict(queue)
            if frame.survey is not None:
                request["survey"] = [[_trial_queue_fields(each.queue), each.destination] for each in frame.survey]
            if frame.is_extra:
                request["extra"] = True
            return _FrameType.HELLO, checked.dump({**_identity_fields(identity), **request})
        case Welcome(identity, rail):
            response: dict[str, Any] = {}
            if rail is not None:
                response["rail"] = asdict(rail)
            response["addresses"] = frame.addresses
            response["survey"] = [_trial_target_fields(each) for each in frame.survey]
            response["port_problem"] = frame.port_problem[:_MAX_TEXT]
            return _FrameType.WELCOME, checked.dump({**_identity_fields(identity), **response})
        case Refuse(identity, error):
            return _FrameType.REFUSE, checked.dump({**_identity_fields(identity), "error": error_fields(error)})
        case Fail(grant, epoch, error):
            return _FrameType.FAIL, _SCOPE.pack(grant, epoch) + checked.dump(error_fields(error))
        case StartTls(target):
            return _FrameType.STARTTLS, checked.dump({"target": target})


def _read_fail(body: bytes) -> Fail:
    grant, epoch = _SCOPE.unpack_from(body)
    return Fail(GrantId(grant), Epoch(epoch), read_error(checked.load(body[_SCOPE.size :])))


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


def _read_refuse(body: bytes) -> Refuse:
    fields = checked.load(body)
    return Refuse(_read_identity(fields), read_error(fields["error"]))


def _read_hello(body: bytes) -> Hello:
    fields = checked.load(body)
    link = fields["link"]
    if not isinstance(link, str) or not _LINK_ID.fullmatch(link):
        raise ValueError("the link ID must be 16 hex digits")
    stream = checked.number(fields["stream"], 1 << 16)
    queue = read_queue(fields["queue"]) if "queue" in fields else None
    regions = _read_regions(fields["regions"])
    checksums = checked.flag(fields.get("checksums", False))
    if not isinstance(target := fields.get("target", ""), str):
        raise ValueError("the target must be a node name")
    survey = _read_list(fields["survey"], MAX_TRIALS, _read_trial_request) if "survey" in fields else None
    is_extra = checked.flag(fields.get("extra", False))
    return Hello(_read_identity(fields), Path(fields["path"]), link, stream, regions, queue, checksums, target, survey, is_extra)


def _read_welcome(body: bytes) -> Welcome:
    fields = checked.load(body)
    rail = _read_rail(fields["rail"]) if "rail" in fields else None
    return Welcome(
        _read_identity(fields),
        rail,
        _read_list(fields["addresses"], MAX_ADDRESSES, _read_port_address),
        _read_list(fields.get("survey", []), MAX_TRIALS, _read_trial_target),
        _read_cause(fields.get("port_problem", "")),
    )


def _trial_queue_fields(queue: QueueAddress) -> dict[str, Any]:
    """Serialize a queue pair's address for an RDMA connection test.

    Optional fields are left out, so that the addresses for a whole round of tests fit in one message.
    """
    return {name: getattr(queue, name) for name in ("gid", *_QUEUE_LIMITS)}


def _trial_target_fields(target: TrialTarget | str) -> Any:
    if isinstance(target, str):
        return target[:_MAX_TRIAL_TEXT]
    return [_trial_queue_fields(target.queue), [target.address, target.key]]


def _read_list(value: Any, max_length: int, read: Callable[[Any], T]) -> tuple[T, ...]:
    if not isinstance(value, list | tuple) or len(value) > max_length:
        raise ValueError(f"expected a list of at most {max_length} entries")
    return tuple(map(read, value))


def _read_port_gid(value: Any) -> PortGid:
    port, gid = value
    if not _GID.fullmatch(checked.name(gid)):
        raise ValueError("a GID must be eight groups of four hex digits")
    return PortGid(checked.name(port), gid)


def _read_port_address(value: Any) -> PortAddress:
    *key, is_infiniband, mtu = value
    return PortAddress(*_read_port_gid(key), checked.flag(is_infiniband), checked.number(mtu, 1 << 16))


def _read_trial_request(value: Any) -> TrialRequest:
    queue, destination = value
    return TrialRequest(read_queue(queue), _read_port_gid(destination))


def _read_trial_target(value: Any) -> TrialTarget | str:
    if isinstance(value, str):
        return _read_cause(value)
    queue, page = value
    return TrialTarget(read_queue(queue), *checked.numbers(page, 2))


def _read_cause(value: Any) -> str:
    if not isinstance(value, str) or len(value) > _MAX_TEXT:
        raise ValueError(f"a cause must be a string of at most {_MAX_TEXT} characters")
    return value.encode(errors="replace").decode()


_READERS: dict[_FrameType, Callable[[bytes], Frame]] = {
    _FrameType.HELLO: _read_hello,
    _FrameType.WELCOME: _read_welcome,
    _FrameType.REFUSE: _read_refuse,
    _FrameType.FAIL: _read_fail,
    _FrameType.CHECKSUMS: _read_checksums,
    _FrameType.CHECKSUMS_AT: _read_checksums_at,
    _FrameType.STARTTLS: lambda body: StartTls(checked.name(checked.load(body)["target"])),
}


def _identity_fields(identity: Identity) -> dict[str, Any]:
    return {
        "node": identity.address.node,
        "incarnation": identity.address.incarnation,
        "layout": json.loads(identity.layout.to_json()),
        "fingerprint": json.loads(identity.fingerprint.to_json()),
    }


def _read_identity(fields: dict[str, Any]) -> Identity:
    """Parse a peer's address, KV layout and model fingerprint. Unknown fields of the latter two are an error.

    Such a field may change the meaning of the KV, so it cannot be ignored here as it is in the directory service's entries.
    """
    layout = Layout.from_json(json.dumps(checked.mapping(fields["layout"])))
    fingerprint = Fingerprint.from_json(json.dumps(checked.mapping(fields["fingerprint"])))
    if [json.loads(each.to_json()) for each in (layout, fingerprint)] != [fields["layout"], fields["fingerprint"]]:
        raise ValueError("the peer's layout or fingerprint fields differ from those of this release")
    address = NodeAddress(NodeId(checked.name(fields["node"])), Incarnation(checked.name(fields["incarnation"])))
    return Identity(address, layout, fingerprint)


def _region_fields(regions: tuple[RegionInfo, ...]) -> list[list[int | bool]]:
    return [[region.size, region.kind.value, region.address] for region in regions]


def _read_regions(value: Any) -> tuple[RegionInfo, ...]:
    if not isinstance(value, list) or len(value) > MAX_REGIONS:
        raise ValueError(f"regions must be a list of at most {MAX_REGIONS} entries")
    return tuple(_read_region(each) for each in value)


def _read_region(value: Any) -> RegionInfo:
    if not isinstance(value, list) or len(value) != 3:
        raise ValueError("a region must be [size, kind, address]")
    size = checked.number(value[0], 1 << 63)
    kind = checked.number(value[1], 1 << 8)
    address = checked.number(value[2], 1 << 63)
    if address + size >= 1 << 63:
        raise ValueError("a region extends beyond the address space")
    return RegionInfo(size, RegionKind(kind), address)


def read_queue(value: Any) -> QueueAddress:
    """Parse a peer's queue pair address from a JSON object. Raises ValueError, KeyError or TypeError if it is invalid."""
    fields = checked.mapping(value)
    numbers = {name: checked.number(fields[name], limit) for name, limit in _QUEUE_LIMITS.items()}
    if not _GID.fullmatch(checked.name(fields["gid"])) or numbers["mtu"] not in _MTUS:
        raise ValueError(f"a queue pair needs a GID of eight groups of four hex digits and an MTU in {_MTUS}")
    return QueueAddress(
        gid=fields["gid"],
        **numbers,
        port="" if fields.get("port", "") == "" else checked.name(fields["port"]),
        mbps=checked.number(fields.get("mbps", 0), 1 << 32),
        num_failures=checked.number(fields.get("num_failures", 0), 1 << 16),
        num_link_failures=checked.number(fields.get("num_link_failures", 0), 1 << 16),
        is_only_layer=checked.flag(fields.get("is_only_layer", False)),
        keeps_rail=checked.flag(fields.get("keeps_rail", False)),
        excluded=_read_list(fields.get("excluded", []), MAX_ADDRESSES, _read_port_gid),
    )


def _read_rail(value: Any) -> RailInfo:
    fields = checked.mapping(value)
    address, key, slots = checked.numbers(fields["mailbox"], 3)
    if not 0 < slots <= _MAX_SLOTS:
        raise ValueError(f"a rail must have 1 to {_MAX_SLOTS} slots")
    return RailInfo(read_queue(fields["queue"]), (address, key, slots))


def error_fields(error: KvferryError) -> dict[str, Any]:
    """Convert an error to a JSON object for :func:`read_error`, truncating long text fields."""
    where = error.where
    fields = {
        "reason": error.reason.value,
        "what": error.what[:_MAX_TEXT],
        "why": error.why[:_MAX_TEXT],
        "hint": error.hint[:_MAX_TEXT],
        "field": error.field and error.field[: checked.MAX_NAME],
        "stage": where.stage and where.stage.value,
        "peer": where.peer and where.peer[: checked.MAX_NAME],
        "path": where.path and where.path.value,
        "elapsed": where.elapsed,
    }
    return {name: value for name, value in fields.items() if value}


def read_error(value: Any) -> KvferryError:
    """Reconstruct a peer's error from a JSON object. Raises ValueError, KeyError or TypeError if it is invalid."""
    fields = checked.mapping(value)

    def read_text(name: str) -> str:
        found = fields.get(name, "")
        if not isinstance(found, str) or len(found) > _MAX_TEXT:
            raise ValueError(f"field {name} of an error must be a string of at most {_MAX_TEXT} characters")
        return found.encode(errors="replace").decode()

    def read_optional(name: str, kind: Callable[[Any], T]) -> T | None:
        return kind(fields[name]) if name in fields else None

    where = Where(
        read_optional("stage", read_stage),
        read_text("peer") or None,
        read_optional("path", Path),
        read_optional("elapsed", checked.seconds),
    )
    return error_class(read_reason(checked.name(fields["reason"])))(
        read_text("what"), where=where, why=read_text("why"), hint=read_text("hint"), field=read_text("field") or None
    )
