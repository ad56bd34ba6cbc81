"""Encodes and decodes the messages of types.proto."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache
from typing import TypeVar, cast

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from kvferry.errors import KvferryError, Where, error_class, read_reason, read_stage
from kvferry.handoff import DataEndpoint, Grant, HandoffReport, Ticket
from kvferry.keys import KEY_BYTES, BlockKey, Fingerprint
from kvferry.layout import NHD, Axis, Kind, Layout
from kvferry.node import EngineInfo, HandoffFormat, NodeInfo, WorkerInfo
from kvferry.proto import types_pb2
from kvferry.proto.codec.derive import Wire, derive, map_enum, register
from kvferry.types import NodeAddress, Path

# Names are limited to this many characters, because a status or listing with many of them must fit into one message.
_MAX_NAME = 256
# Routers list the directory twice a second and most entries do not change, so conversions are cached.
_MAX_CACHED = 4096
_MAX_CACHED_BYTES = 2048

V = TypeVar("V")


def _register_cached(wire: Wire[V]) -> Wire[V]:
    """Register a message's codec with cached encoding and decoding.

    Encoded messages are mutable, so the cached ones are used only as fields of other messages, which copy them.
    """
    read_bytes = lru_cache(_MAX_CACHED)(lambda raw: wire.read(wire.message.FromString(raw)))

    def read(message: Message) -> V:
        raw = message.SerializeToString(deterministic=True)
        return read_bytes(raw) if len(raw) <= _MAX_CACHED_BYTES else wire.read(message)

    register(Wire(wire.message, lru_cache(_MAX_CACHED)(wire.write), read))
    return replace(wire, read=read)


def read_name(text: str) -> str:
    """Validate the length of a request, node or namespace name."""
    if len(text) > _MAX_NAME:
        raise ValueError(f"a name can have at most {_MAX_NAME} characters")
    return text


def read_keys(keys: Iterable[bytes]) -> tuple[BlockKey, ...]:
    """Decode block keys and validate their length, before they can enter a pool or the directory."""
    found = cast("tuple[BlockKey, ...]", tuple(keys))
    if set(map(len, found)) - {KEY_BYTES}:
        raise ValueError(f"a block key must have {KEY_BYTES} bytes")
    return found


def write_error(value: KvferryError) -> types_pb2.ErrorDetail:
    return types_pb2.ErrorDetail(
        reason=value.reason.value,
        what=value.what,
        stage=value.where.stage.value if value.where.stage else "",
        peer=value.where.peer or "",
        path=value.where.path.value if value.where.path else "",
        why=value.why,
        hint=value.hint,
        field=value.field or "",
        elapsed_seconds=value.where.elapsed,
    )


def read_error(message: types_pb2.ErrorDetail) -> KvferryError:
    where = Where(
        stage=read_stage(message.stage),
        peer=message.peer or None,
        path=Path(message.path) if message.path else None,
        elapsed=message.elapsed_seconds if message.HasField("elapsed_seconds") else None,
    )
    leaf = error_class(read_reason(message.reason))
    return leaf(message.what, where=where, why=message.why, hint=message.hint, field=message.field or None)


def _read_fingerprint(message: types_pb2.Fingerprint) -> Fingerprint:
    fingerprint = _KNOWN_FINGERPRINT.read(message)
    if UnknownFieldSet(message):
        return fingerprint.with_unknown_fields(message.SerializeToString(deterministic=True))
    return fingerprint


write_axis, read_axis = map_enum(types_pb2.Axis.DESCRIPTOR, Axis)
_, _read_kind = map_enum(types_pb2.PageKind.DESCRIPTOR, Kind)
_KNOWN_FINGERPRINT = derive(types_pb2.Fingerprint, Fingerprint)
_IS_ADDRESS = lambda m: m.node and m.incarnation, "a node address needs a node name and an incarnation"

register(Wire(types_pb2.ErrorDetail, write_error, read_error))
ADDRESS = register(derive(types_pb2.NodeAddress, NodeAddress, _IS_ADDRESS, node=read_name, incarnation=read_name))
ENDPOINT = register(derive(types_pb2.DataEndpoint, DataEndpoint))
FINGERPRINT = register(replace(_KNOWN_FINGERPRINT, read=_read_fingerprint))
LAYOUT = _register_cached(
    derive(
        types_pb2.Layout,
        Layout,
        order=lambda axes: tuple(map(read_axis, axes)) or NHD,
        kind=lambda kind: _read_kind(kind) if kind else Kind.HEADS,
        tp_size=lambda size: size or 1,
        head_copies=lambda count: count or 1,
    )
)
register(derive(types_pb2.HandoffFormat, HandoffFormat))
WORKER_INFO = register(derive(types_pb2.WorkerInfo, WorkerInfo, omit=("engine_id", "shards", "pool_order")))
register(derive(types_pb2.EngineInfo, EngineInfo, kind=read_name))
NODE_INFO = _register_cached(derive(types_pb2.NodeInfo, NodeInfo, sidecar=read_name, rack=read_name))
GRANT = register(derive(types_pb2.Grant, Grant, request=read_name))
TICKET = register(derive(types_pb2.Ticket, Ticket))
REPORT = register(derive(types_pb2.HandoffReport, HandoffReport))
