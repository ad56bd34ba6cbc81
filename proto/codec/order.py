"""The validated messages of SyncOrder, DropValues, AwaitHolders, Erase and RemoveValues."""

from __future__ import annotations

import re

import numpy as np

from kvferry.kvstore.order.changes import ROW_BYTES, STAMP, parse_rows
from kvferry.kvstore.order.floors import KEPT, Floor, Scope
from kvferry.kvstore.order.messages import (
    MAX_KEPT,
    AwaitHolders,
    DroppedValues,
    DropValues,
    Erase,
    OrderReceipt,
    OrderUpdate,
    RemoveValues,
)
from kvferry.kvstore.order.stamps import MAX_STAMP
from kvferry.kvstore.order.watermarks import WATERMARK
from kvferry.kvstore.value_batches import MAX_VALUES
from kvferry.kvstore.value_heads import MARKER_BYTES
from kvferry.proto import daemon_pb2
from kvferry.proto.codec.derive import derive, register
from kvferry.proto.codec.shared import read_keys


def read_stamp(stamp: int) -> int:
    if stamp > MAX_STAMP:
        raise ValueError("a stamp lies too far in the future")
    return stamp


def _read_changes(data: bytes) -> bytes:
    if len(data) % ROW_BYTES:
        raise ValueError(f"each change must have {ROW_BYTES} bytes")
    read_stamp(int(parse_rows(data)[:, STAMP].max(initial=0)))
    return data


def _read_watermarks(data: bytes) -> bytes:
    if len(data) % WATERMARK.size:
        raise ValueError(f"each watermark must have {WATERMARK.size} bytes")
    read_stamp(int(np.frombuffer(data, np.uint64).max(initial=0)))
    return data


register(
    derive(
        daemon_pb2.FloorScope,
        Scope,
        (lambda m: re.fullmatch("([0-9a-f]{16})?", m.weights), "weights must be a fingerprint's digest of 16 hex digits"),
        (lambda m: len(m.marker) in (0, MARKER_BYTES), f"a marker must have {MARKER_BYTES} bytes"),
        (lambda m: not (m.marker and (m.weights or m.HasField("tenant"))), "a marker excludes tenant and weights"),
    )
)
register(
    derive(
        daemon_pb2.Floor,
        Floor,
        (lambda m: m.HasField("scope") and m.stamp, "a floor needs a scope and a stamp"),
        (lambda m: not len(m.kept) % KEPT.size, f"each kept value must have {KEPT.size} bytes"),
        stamp=read_stamp,
    )
)
ORDER_UPDATE = derive(
    daemon_pb2.SyncOrderRequest,
    OrderUpdate,
    (lambda m: m.control, "the sender's control address is required"),
    (lambda m: max((0, *m.horizons, *m.own_horizons, *m.gaps)) <= MAX_STAMP, "a stamp lies too far in the future"),
    clock=read_stamp,
    puts=_read_changes,
    deletes=_read_changes,
    late=_read_changes,
    watermarks=_read_watermarks,
    log_id=read_stamp,
)
ORDER_RECEIPT = derive(daemon_pb2.SyncOrderResponse, OrderReceipt, clock=read_stamp)
DROP_VALUES = derive(
    daemon_pb2.DropValuesRequest,
    DropValues,
    (lambda m: max(len(m.puts), len(m.deletes)) <= MAX_VALUES * ROW_BYTES, f"at most {MAX_VALUES} values can be dropped"),
    clock=read_stamp,
    puts=_read_changes,
    deletes=_read_changes,
)
DROPPED_VALUES = derive(daemon_pb2.DropValuesResponse, DroppedValues, clock=read_stamp)
AWAIT_HOLDERS = derive(
    daemon_pb2.AwaitHoldersRequest,
    AwaitHolders,
    (lambda m: m.call_id and 0 < len(m.keys) <= MAX_VALUES, f"a call ID and 1 to {MAX_VALUES} keys are required"),
    keys=read_keys,
)
ERASE = derive(
    daemon_pb2.EraseScopeRequest,
    Erase,
    (lambda m: m.HasField("scope"), "a scope is required; an empty one erases everything"),
    stamp=read_stamp,
)
REMOVE_VALUES = derive(
    daemon_pb2.RemoveValuesRequest,
    RemoveValues,
    (lambda m: m.call_id and len(m.marker) == MARKER_BYTES, f"a call ID and a marker of {MARKER_BYTES} bytes are required"),
    (lambda m: len(m.kept) <= MAX_KEPT, f"at most {MAX_KEPT} values can be kept"),
    kept=read_keys,
)
