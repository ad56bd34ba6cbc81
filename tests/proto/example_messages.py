"""One example of every message that crosses between processes, and values as plain data that a record can keep."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from functools import partial
from typing import Any

from google.protobuf.descriptor import FieldDescriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto
from google.protobuf.message import Message

from kvferry.errors import KvferryError, Stage, StaleGrantError, Where
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.proto.codec import api, links, shared
from kvferry.proto.codec.rpc import Wire
from kvferry.transfer.protocol import wire
from kvferry.transfer.verbs.address import QueueAddress
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, Path

LAYOUT = Layout(layers=3, tensors=2, heads=4, head_dim=8, dtype=DType.BFLOAT16, block_tokens=16, blocks=9)
# Fields whose text or number has to be one of few.
_SPECIAL: dict[str, Any] = {
    "LeaseRequest.after": bytes(range(16)),
    "SealRequest.after": bytes(range(16)),
    "store_rank": 1,
    "dtype": "bfloat16",
    "stage": "handoff",
    "reason": "stale_grant",
    "port": "data",
    "ErrorDetail.path": "tcp",
    "ReadCount.path": "tcp",
    "prompt_tokens": 1,
    "ReportInventoryRequest.stored": b"a key of 16 byte",
    "ReportInventoryRequest.removed": b"another, as long",
    "LocateRequest.keys": b"a key of 16 byte",
    "LeaseRequest.keys": b"a key of 16 byte",
    "ReserveRequest.keys": b"a key of 16 byte",
    "ReservePartRequest.keys": b"a key of 16 byte",
    "ProbeBlocksRequest.keys": b"a key of 16 byte",
    "DeleteBlocksRequest.keys": b"a key of 16 byte",
    "PrefetchRequest.keys": b"a key of 16 byte",
    "CommitRequest.keys": b"a key of 16 byte",
    "FetchBlocksRequest.keys": b"a key of 16 byte",
}
_RPCS = [*(getattr(api, name) for name in sorted(api.__all__)), links.CLOSE_PROBE, links.OPEN_PROBE, links.REPORT_LINKS]
_TYPES: dict[int, str] = {number: name.removeprefix("TYPE_").lower() for name, number in FieldDescriptorProto.Type.items()}


@dataclass(frozen=True, slots=True)
class Kind:
    """``example``: bytes of this version; ``read``: what makes a value of them."""

    name: str
    example: bytes
    read: Callable[[bytes], Any]


def kinds() -> Iterator[Kind]:
    """All that the control API and the greeting of the data port say."""
    for rpc in _RPCS:
        name = "LocatePools" if rpc is api.LOCATE_POOLS else rpc.method  # A second reading of LocateChannel.
        for side, message in (("request", rpc.request), ("response", rpc.response)):
            example = _filled(message.message()).SerializeToString(deterministic=True)
            yield Kind(f"{name}.{side}", example, partial(_read_message, message))
    for frame in _frames():
        yield Kind(type(frame).__name__.upper(), wire.encode(frame), _read_frame)


def schema() -> dict[str, dict[str, str]]:
    """What each number and method means in the control API: of messages their fields, of enums their values, of services."""
    said: dict[str, dict[str, str]] = {}
    for file in sorted(_files(), key=lambda file: file.name):
        for message in file.message_types_by_name.values():
            said[message.full_name] = {str(field.number): _declared(field) for field in message.fields}
        for enum in file.enum_types_by_name.values():
            said[enum.full_name] = {str(value.number): value.name for value in enum.values}
        for service in file.services_by_name.values():
            said[service.full_name] = {
                method.name: f"{method.input_type.name} -> {'stream ' * method.server_streaming}{method.output_type.name}"
                for method in service.methods
            }
    return said


def _files() -> set[FileDescriptor]:
    ours = {rpc.request.message.DESCRIPTOR.file for rpc in _RPCS}
    return ours | {needed for file in ours for needed in file.dependencies}


def _declared(field: FieldDescriptor) -> str:
    inner = field.message_type or field.enum_type
    kind = inner.full_name if inner else _TYPES[field.type]
    return f"{'repeated ' * field.is_repeated}{kind} {field.name}"


def _read_message(message: Wire[Any], data: bytes) -> Any:
    return message.read(message.message.FromString(data))


def _frames() -> Iterator[wire.Frame]:
    identity = wire.Identity(
        NodeAddress(NodeId("decode-0"), Incarnation("0123456789abcdef")), LAYOUT, Fingerprint("m", "r", "bfloat16")
    )
    error = StaleGrantError("it is over", where=Where(Stage.HANDOFF, "decode-0", Path.TCP, 1.5), why="revoked", hint="Retry.")
    queue = QueueAddress(
        gid="fe80:0000:0000:0000:0000:0000:0000:0001", qp_number=17, packet_sequence=3, lid=0, mtu=1024, reads=16
    )
    regions = (wire.RegionInfo(1 << 30, wire.RegionKind.MEMFD, 4096),)
    yield wire.Hello(identity, Path.RDMA, "00112233445566ff", 1, regions, queue)
    yield wire.Welcome(identity, wire.RailInfo(queue, (1 << 40, 7, 64)))
    yield wire.Refuse(identity, error)
    yield wire.Fail(GrantId(1 << 60), Epoch(5), error)
    yield wire.Checksums(GrantId(1 << 60), Epoch(5), (7, 1 << 63))


def _read_frame(data: bytes) -> wire.Frame:
    number, length = wire.decode_head(data[: wire.HEAD_BYTES])
    assert length == len(data) - wire.HEAD_BYTES
    return wire.decode(number, data[wire.HEAD_BYTES :])


def _filled(message: Message) -> Message:
    """Every field set, each to something of its own."""
    for field in message.DESCRIPTOR.fields:
        if field.containing_oneof is not None and field is not field.containing_oneof.fields[0]:
            continue
        inner = field.message_type
        if inner is not None and inner.name == "Layout":
            getattr(message, field.name).CopyFrom(shared.LAYOUT.write(LAYOUT))
        elif inner is not None and inner.GetOptions().map_entry:
            getattr(message, field.name)[_scalar(inner.fields[0])] = _scalar(inner.fields[1])
        elif inner is not None and field.is_repeated:
            _filled(getattr(message, field.name).add())
        elif inner is not None:
            _filled(getattr(message, field.name))
        elif field.is_repeated:
            getattr(message, field.name).extend([_scalar(field), _scalar(field)])
        else:
            setattr(message, field.name, _scalar(field))
    return message


def _scalar(field: Any) -> Any:
    special = _SPECIAL.get(f"{field.containing_type.name}.{field.name}", _SPECIAL.get(field.name))
    if special is not None:
        return special
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING:
            return field.name.encode() if field.type == FieldDescriptor.TYPE_BYTES else field.name
        case FieldDescriptor.CPPTYPE_DOUBLE | FieldDescriptor.CPPTYPE_FLOAT:
            return field.number / 16
        case FieldDescriptor.CPPTYPE_BOOL:
            return True
        case FieldDescriptor.CPPTYPE_ENUM:
            return 1
        case _:
            return 100 + field.number


def plain(value: Any) -> Any:
    """``value`` as JSON has it, with the names of all fields."""
    if isinstance(value, KvferryError):
        return {
            "type": type(value).__name__,
            **{name: plain(getattr(value, name)) for name in ("what", "where", "why", "hint", "field")},
        }
    if is_dataclass(value):
        return {field.name: plain(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, bytes):
        return value.hex()
    return [plain(each) for each in value] if isinstance(value, tuple | list) else value


def has(now: Any, recorded: Any) -> bool:
    """Whether ``now`` says all that was recorded, and nothing in fields that there were not yet."""
    if isinstance(recorded, dict):
        same = isinstance(now, dict) and all(name in now and has(now[name], value) for name, value in recorded.items())
        return same and not any(value for name, value in now.items() if name not in recorded)
    if isinstance(recorded, list):
        return isinstance(now, list) and len(now) == len(recorded) and all(map(has, now, recorded))
    return bool(now == recorded)
