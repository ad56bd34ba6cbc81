"""Exposes the native core's data plane, which ``kvferry/native/_core.pyi`` describes.

A *link* is a connection from an *initiator* to a *target*. The initiator submits *batches*, which are lists of byte ranges, and
sends them in *slices* of bounded size. A *window* is the bytes that a peer may write, and a *note* is a control message.

The core's sources are in :mod:`kvferry.native`. There, ``endpoint.cpp`` owns the links, whose work runs as tasks of
``common/reactor.cpp`` on threads that the whole process shares.
"""

from __future__ import annotations

from kvferry.native._core import (
    BlockPattern,
    BlockRuns,
    Endpoint,
    Hasher,
    HashWorkers,
    Link,
    Polled,
    TcpControls,
    call_batched,
    checksums,
    copy,
    copy_and_hash,
    create_ring,
    expect_window,
    open_block_window,
    open_strided_window,
    receive_now,
    send_now,
)
from kvferry.native.status import EndpointEvent, EventKind, Status, TrafficNumber, Verb

__all__ = [
    "BlockPattern",
    "BlockRuns",
    "Endpoint",
    "EndpointEvent",
    "EventKind",
    "HashWorkers",
    "Hasher",
    "Link",
    "Polled",
    "Status",
    "TcpControls",
    "TrafficNumber",
    "Verb",
    "call_batched",
    "checksums",
    "copy",
    "copy_and_hash",
    "create_ring",
    "expect_window",
    "open_block_window",
    "open_strided_window",
    "receive_now",
    "send_now",
]
