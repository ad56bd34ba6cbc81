"""The interface shared by all transports: submit batches and poll for completions.

A batch transfers many extents between one local and one remote region, and completes exactly once. After completion it no longer
writes local memory, and any data that a same-host peer is still copying from local memory is treated as invalid.

Submitting reports failures as values. A full queue accepts fewer batches, and a rejected batch completes with an error status,
which :func:`error_of` converts to an exception.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from kvferry.errors import (
    CancelledByCallerError,
    ChecksumMismatchError,
    DeadlineExceededError,
    InternalError,
    KvferryError,
    MemoryUnavailableError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    StaleGrantError,
    Where,
)
from kvferry.handoff import DataEndpoint
from kvferry.native.status import Status
from kvferry.native.status import TrafficNumber as TrafficClass
from kvferry.native.status import Verb as Op
from kvferry.types import Epoch, GrantId, NodeAddress, Path

__all__ = [
    "TAG_BYTES",
    "Batch",
    "Completion",
    "Op",
    "Scope",
    "TrafficClass",
    "Transport",
    "TransportLink",
    "error_of",
]

TAG_BYTES = 16
"""Size of the opaque tag that is delivered to the receiver with a batch's arrival event."""

Offsets = npt.NDArray[np.int64] | npt.NDArray[np.uint64]


class Scope(NamedTuple):
    """Identifies the grant for a write, which is the receiver's permission to write to certain KV blocks."""

    grant: GrantId
    epoch: Epoch


class Batch(NamedTuple):
    """A scatter/gather transfer between one local and one remote memory region.

    Extent i has ``lengths[i]`` bytes at ``local_offsets[i]`` and ``remote_offsets[i]``. All arrays hold 64-bit byte counts.

    Attributes:
        id: Positive ID, unique within the link.
        scope: Identifies the receiver's permission to write these bytes (its grant).
        tag: TAG_BYTES opaque bytes for the receiver.
        deadline: Seconds on the monotonic clock, or infinity for no deadline.
        local_steps: For a strided transfer. All extents are copied once per entry, with that entry added to their local offsets.
        remote_steps: The corresponding shifts of the remote offsets.
    """

    id: int
    op: Op
    local_offsets: Offsets
    remote_offsets: Offsets
    lengths: Offsets
    scope: Scope | None = None
    tag: bytes = bytes(TAG_BYTES)
    local_region: int = 0
    remote_region: int = 0
    traffic: TrafficClass = TrafficClass.HANDOFF
    deadline: float = math.inf
    local_steps: Offsets | None = None
    remote_steps: Offsets | None = None


class Completion(NamedTuple):
    """Result of a batch: its ID, its status, the bytes transferred (all, if OK) and the seconds since submission."""

    batch: int
    status: Status
    bytes: int
    seconds: float


class TransportLink(Protocol):
    """A connection to one incarnation of a peer. Thread-safe, but only one thread at a time may call :meth:`poll`."""

    @property
    def detail(self) -> str:
        """The reason why this link is slower than normal for its path, or an empty string."""

    @property
    def ended(self) -> bool:
        """Whether the peer was lost or :meth:`end` was called. In both cases all outstanding batches complete."""

    @property
    def error(self) -> KvferryError | None:
        """The error that ended the link, if it is more specific than the completion statuses."""

    def submit(self, *batches: Batch) -> int:
        """Queue batches in order and return how many were accepted. A short count means that the queue is full."""

    def poll(self, seconds: float) -> Sequence[Completion]:
        """Drive transfers and return their completions. Blocks until the first completion, :meth:`wake` or the timeout."""

    def cancel(self, batch: int) -> None:
        """Cancel a batch. It completes promptly even if the peer stalls, as CANCELLED unless it had already finished."""

    def note(self, data: bytes) -> bool:
        """Send a control message of up to 64 KiB, ordered after all completed batches.

        Returns False, without sending, if the queue is full. The peer may receive duplicates after a connection failure.
        """

    def wake(self) -> None:
        """Interrupt a blocked :meth:`poll`."""

    def end(self) -> None:
        """Close the link and complete all batches. Afterwards it writes no local memory, and source memory can be reused."""


class Transport(Protocol):
    """Creates connections (links) to peers over one kind of transport, such as RDMA, TCP or shared memory.

    Memory regions are registered once, for the lifetime of the KV pool.
    """

    @property
    def path(self) -> Path: ...

    def register(self, memory: npt.NDArray[np.uint8], fd: int | None = None) -> int: ...

    def deregister(self, region: int, seconds: float) -> bool: ...

    def connect(self, endpoint: DataEndpoint, target: NodeAddress, seconds: float) -> TransportLink:
        """Connect to the exact incarnation ``target`` within ``seconds``.

        Raises:
            PeerUnavailableError: The peer is unreachable or has restarted.
            LayoutMismatchError: The KV layouts are incompatible.
            FingerprintMismatchError: The model fingerprints differ.
            KvferryError: The peer rejected the handshake for another reason.
        """

    def close(self) -> None:
        """Close all links of this transport."""


class _ErrorSpec(NamedTuple):
    error: type[KvferryError]
    what: str
    why: str
    hint: str


_STATUS_ERRORS: dict[Status, _ErrorSpec] = {
    Status.BUSY: _ErrorSpec(
        OverloadedError, "the link cannot accept more batches", "its queue is full", "Submit again after a completion."
    ),
    Status.OUT_OF_RANGE: _ErrorSpec(
        ProtocolError,
        "transfer is out of bounds",
        "the ticket refers to bytes outside the peer's registered memory",
        "Run the same version of kvferry on both sides.",
    ),
    Status.NOT_REGISTERED: _ErrorSpec(
        InternalError,
        "transfer refers to unregistered memory",
        "its region was never registered, or has been deregistered",
        "Register memory before starting a transfer, and keep it registered until the transfer completes.",
    ),
    Status.OVERLAP: _ErrorSpec(
        ProtocolError,
        "transfer has overlapping destination extents",
        "the ticket lists a block twice",
        "Run the same version of kvferry on both sides.",
    ),
    Status.STALE_WINDOW: _ErrorSpec(
        StaleGrantError,
        "the peer rejected a write to a stale grant",
        "the grant is unknown to the peer, has ended, is past its deadline, or has a different epoch",
        "Request a new grant.",
    ),
    Status.OUTSIDE_WINDOW: _ErrorSpec(
        ProtocolError,
        "the peer rejected a write outside its grant",
        "an extent is not in the granted blocks",
        "Run the same version of kvferry on both sides.",
    ),
    Status.CANCELLED: _ErrorSpec(
        CancelledByCallerError, "the transfer was cancelled", "the caller aborted it", "Retry if it is still needed."
    ),
    Status.DEADLINE: _ErrorSpec(
        DeadlineExceededError,
        "the transfer timed out",
        "its deadline has passed",
        "Check whether the peer is stalled or overloaded, or increase the timeout.",
    ),
    Status.PEER_LOST: _ErrorSpec(
        PeerUnavailableError,
        "the peer was lost",
        "the connection failed or was closed",
        "Retry on another peer, and check this peer's log for the cause.",
    ),
    Status.MALFORMED: _ErrorSpec(
        ProtocolError,
        "the peer violated the transfer protocol",
        "it sent a malformed or unexpected message",
        "Run the same version of kvferry on both sides.",
    ),
    Status.SOURCE_LOST: _ErrorSpec(
        MemoryUnavailableError,
        "cannot read the source process's memory",
        "the backing file was truncated, or the kernel denied access",
        "Keep pages in an arena, permit ptrace between the two processes, or use --path=tcp.",
    ),
    Status.DAMAGED: _ErrorSpec(
        ChecksumMismatchError,
        "KV was damaged in transit",
        "the bytes that arrived over TCP do not match the sender's checksum",
        "Check both hosts and the network between them for memory and link errors.",
    ),
}


def error_of(status: Status, where: Where) -> KvferryError:
    """Return the exception that describes a failed batch. ``status`` must not be OK."""
    spec = _STATUS_ERRORS[status]
    return spec.error(spec.what, where=where, why=spec.why, hint=spec.hint)
