"""Selects the data-plane implementation: the compiled core, or the pure-Python fallback if the core is missing or disabled.

The ``fallback`` package documents the API that they share, for TCP and shared memory. They speak the same protocol, so either can
be the peer of the other. Only the core has RDMA. Read ``fallback/endpoint.py`` first.

The core's sources are in :mod:`kvferry.native`. There, ``endpoint.cpp`` owns the links, whose work runs as tasks of
``common/reactor.cpp`` on threads that the whole process shares.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvferry.native import WHY_MISSING, core
from kvferry.native.status import EndpointEvent, EventKind, Status, TrafficNumber, Verb

__all__ = [
    "DETAIL",
    "BlockPattern",
    "BlockRuns",
    "Doorbell",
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
    "create_doorbell",
    "create_ring",
    "describe_implementation",
    "expect_window",
    "open_block_window",
    "open_strided_window",
    "receive_now",
    "send_now",
]

DETAIL: str
"""The implementation in use: "native core", or "python twin (REASON)" for the fallback.

The value appears in benchmark JSON, so its wording is part of the interface. Messages use :func:`describe_implementation`.
"""


def describe_implementation(detail: str | None = None) -> str:
    """Return the text with which reports and logs say whether the native core or the pure-Python fallback is in use.

    It is ``detail``, by default :data:`DETAIL`, with the fallback's old name "python twin" replaced.
    """
    return (DETAIL if detail is None else detail).replace("python twin", "pure-Python fallback", 1)


def _select_implementation() -> tuple[Any, str]:
    if core is not None:
        return core, "native core"
    from kvferry.transfer.native import fallback

    return fallback, f"python twin ({WHY_MISSING})"


if TYPE_CHECKING:
    from kvferry.native._core import (
        BlockPattern,
        BlockRuns,
        Hasher,
        HashWorkers,
        Polled,
        TcpControls,
        call_batched,
        copy_and_hash,
        expect_window,
        open_block_window,
        open_strided_window,
        receive_now,
        send_now,
    )
    from kvferry.transfer.native.fallback import Doorbell, Endpoint, Link, checksums, copy, create_doorbell, create_ring

else:
    _chosen, DETAIL = _select_implementation()
    Doorbell = _chosen.Doorbell
    Endpoint = _chosen.Endpoint
    Link = _chosen.Link
    checksums = _chosen.checksums
    copy = _chosen.copy
    create_doorbell = _chosen.create_doorbell
    create_ring = _chosen.create_ring
    call_batched = getattr(_chosen, "call_batched", lambda function, argument: function(argument))
    # The following classes and functions are optimizations that exist only in the native core, and are None with the pure-Python
    # fallback.
    BlockPattern = getattr(_chosen, "BlockPattern", None)
    BlockRuns = getattr(_chosen, "BlockRuns", None)
    Hasher = getattr(_chosen, "Hasher", None)
    HashWorkers = getattr(_chosen, "HashWorkers", None)
    Polled = getattr(_chosen, "Polled", None)
    TcpControls = getattr(_chosen, "TcpControls", None)
    copy_and_hash = getattr(_chosen, "copy_and_hash", None)
    expect_window = getattr(_chosen, "expect_window", None)
    open_block_window = getattr(_chosen, "open_block_window", None)
    open_strided_window = getattr(_chosen, "open_strided_window", None)
    receive_now = getattr(_chosen, "receive_now", None)
    send_now = getattr(_chosen, "send_now", None)
