"""Status codes, enums and the event type of the native core."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Status(IntEnum):
    """The result of a batch of writes to a peer's memory, or the reason why the batch was rejected."""

    OK = 0
    BUSY = 1  # The link's queue is full and nothing was submitted. Poll, then retry.
    OUT_OF_RANGE = 2
    NOT_REGISTERED = 3  # The region is unknown or being deregistered.
    OVERLAP = 4  # Two destination extents overlap.
    STALE_WINDOW = 5  # The receiver's permission for this write (its window) is unknown, revoked or outdated.
    OUTSIDE_WINDOW = 6
    CANCELLED = 7
    DEADLINE = 8
    PEER_LOST = 9
    MALFORMED = 10  # The peer violated the protocol.
    SOURCE_LOST = 11  # The source is unreadable: its file was truncated or the kernel denied access.
    DAMAGED = 12  # Bytes changed on their way over TCP.


class EventKind(IntEnum):
    """The type of an :class:`EndpointEvent`."""

    ARRIVED = 1  # All bytes of a peer's WRITE batch have been stored.
    # Write access to some byte ranges (a window) was revoked, and the last write in progress has now ended, so that memory can be
    # reused.
    QUIET = 2
    # A peer disconnected after writing to a window, a set of byte ranges that is open to remote writes. This does not revoke
    # write access to those ranges.
    PEER_LOST = 3
    NOTE = 4  # The initiator of ``link`` sent the control message in ``data``.
    LINK_ENDED = 5  # ``link`` ended with ``status``; ``data`` holds the reason as text.


class Verb(IntEnum):
    """The operation of a batch."""

    WRITE = 1


class TrafficNumber(IntEnum):
    """Traffic classes in descending order of priority."""

    HANDOFF = 0
    STORE = 1
    BACKGROUND = 2


class EndpointEvent(NamedTuple):
    """Inbound activity reported by an endpoint. Fields that do not apply to ``kind`` are zero or empty."""

    kind: int
    link: int
    window: int
    epoch: int
    tag: bytes
    nbytes: int
    status: int
    data: bytes


Event = EndpointEvent
"""The name under which the compiled core looks up :class:`EndpointEvent`."""
