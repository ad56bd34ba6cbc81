"""The transport-independent part of a link's initiator side."""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod

import numpy as np

from kvferry.native.status import Status, TrafficNumber, Verb
from kvferry.transfer.native.fallback.batches import Batch, Batches, Completion, overlap
from kvferry.transfer.native.fallback.copying import Offsets, Words, hold, words
from kvferry.transfer.native.fallback.frames import MAX_NOTE_BYTES, TAG_BYTES
from kvferry.transfer.native.fallback.hub import Hub

__all__ = ["Link"]

log = logging.getLogger(__name__)

_MAX_OFFSET = (1 << 64) - 1


class Link(ABC):
    """A thread-safe link to one incarnation of a peer, created by ``Endpoint.connect_shm`` or ``Endpoint.connect_tcp``."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._changed = threading.Condition(hub.lock)  # type: ignore[arg-type]
        self._batches = Batches(self._on_complete)
        self._ended = False
        self._woken = False

    def submit(
        self,
        batch: int,
        op: int,
        traffic: int,
        window: int,
        epoch: int,
        tag: bytes,
        local_region: int,
        remote_region: int,
        local_offsets: Offsets,
        remote_offsets: Offsets,
        lengths: Offsets,
        deadline: float,
        local_steps: Offsets | None = None,
        remote_steps: Offsets | None = None,
    ) -> Status:
        """Submit a batch of extents to read or write. :meth:`poll` reports its completion.

        Args:
            batch: A positive ID that is unique among the link's pending batches.
            op: READ or WRITE, as a :class:`Verb`.
            traffic: The priority class, as a :class:`TrafficNumber`.
            window: For a write, the ID under which the target has opened the destination bytes for writing.
            epoch: For a write, the generation number of that window, with which the target rejects stale writes.
            tag: 16 bytes, which the target reports in a write's ARRIVED event.
            deadline: An absolute ``time.monotonic`` value.
            local_steps: Base offsets. The extents are repeated once per step, shifted by it. The default is one step of 0.
            remote_steps: The matching base offsets in the remote region.

        Returns:
            OK if the batch was accepted. Otherwise BUSY (the queue is full), OUT_OF_RANGE, NOT_REGISTERED, OVERLAP,
                NOT_READABLE or PEER_LOST.

        Raises:
            ValueError: An argument is invalid, or ``batch`` is already in flight.
        """
        verb = Verb(op)
        kind = TrafficNumber(traffic)
        if not 0 < batch <= _MAX_OFFSET or not 0 <= window <= _MAX_OFFSET or not 0 <= epoch < 1 << 32 or len(tag) != TAG_BYTES:
            raise ValueError("batch must be a positive uint64, window a uint64, epoch a uint32 and tag 16 bytes long")
        local = words(local_offsets)
        remote = words(remote_offsets)
        sizes = words(lengths)
        if not len(local) == len(remote) == len(sizes):
            raise ValueError("the offset and length arrays must have the same size")
        if (local_steps is None) != (remote_steps is None):
            raise ValueError("local_steps and remote_steps must have the same size")
        if local_steps is not None and remote_steps is not None:
            local_bases = words(local_steps)
            remote_bases = words(remote_steps)
            if len(local_bases) != len(remote_bases):
                raise ValueError("local_steps and remote_steps must have the same size")
            local, remote = (
                np.add.outer(steps, offsets).ravel() for steps, offsets in ((local_bases, local), (remote_bases, remote))
            )
            sizes = np.tile(sizes, len(local_bases))
        nonempty = sizes > 0
        if not nonempty.all():
            local = local[nonempty]
            remote = remote[nonempty]
            sizes = sizes[nonempty]
        with self._hub.lock:
            if self._ended:
                return Status.PEER_LOST
            region = self._hub.regions.get(local_region)
            if region is None or region.closed or not 0 <= remote_region < 1 << 32:
                return Status.NOT_REGISTERED
            if not hold(region.size, local, sizes) or not hold(_MAX_OFFSET, remote, sizes):
                return Status.OUT_OF_RANGE
            if overlap(local if verb is Verb.READ else remote, sizes):
                return Status.OVERLAP
            refusal = self._check_remote(verb, remote_region, remote, sizes)
            if refusal is not None:
                return refusal
            begun = self._hub.now()
            taken = Batch(
                batch, verb, kind, window, epoch, bytes(tag), region, remote_region, local, remote, sizes, deadline, begun
            )  # fmt: skip
            status = self._batches.add(taken)
            if status is Status.OK:
                self._on_submit()
            return status

    def poll(self, seconds: float) -> list[Completion]:
        """Drive the link and return its completions.

        Blocks until a batch completes, a stream fails, :meth:`wake` is called or ``seconds`` elapse.
        """
        until = self._hub.now() + seconds
        while True:
            with self._hub.lock:
                now = self._hub.now()
                for number in self._batches.expired(now):
                    self._abort(number, Status.DEADLINE)
                more = not self._ended and self._progress()
                if self._batches.has_completions or self._woken or now >= until:
                    self._woken = False
                    return self._batches.completions()
                if not more:
                    due = min(until, self._batches.next_deadline) - now
                    self._changed.wait(min(due, threading.TIMEOUT_MAX))

    def cancel(self, batch: int) -> None:
        """Cancel a batch. :meth:`poll` reports CANCELLED, or the original result if the batch had already finished.

        After that completion the local memory may be reused: the batch no longer writes to it, and the peer accepts no data
        that is read from it later.
        """
        with self._hub.lock:
            if not self._ended:
                self._process_replies()
                self._abort(batch, Status.CANCELLED)
            self._changed.notify_all()

    def note(self, data: bytes) -> Status:
        """Send a control message to the receiving process, ordered after earlier messages and all completed batches.

        Returns:
            OK, BUSY if the queue is full, OUT_OF_RANGE if ``data`` exceeds 64 KiB, or PEER_LOST.
        """
        if len(data) > MAX_NOTE_BYTES:
            return Status.OUT_OF_RANGE
        with self._hub.lock:
            return Status.PEER_LOST if self._ended else self._note(bytes(data))

    def add_stream(self, sock_fd: int) -> None:
        """Add a duplicate of ``sock_fd`` as another stream of a TCP link.

        Raises:
            ValueError: The link has ended or is not a TCP link.
            OSError: The descriptor is not a socket.
        """
        raise ValueError("streams can only be added to a TCP link")

    def broken_streams(self) -> int:
        """Return the number of TCP streams that failed since the previous call."""
        return 0

    @property
    def streams(self) -> int:
        """The number of open TCP streams, or 0 for other transports."""
        return 0

    @property
    def ended(self) -> bool:
        return self._ended

    def wake(self) -> None:
        """Interrupt the current or next wait in :meth:`poll`."""
        with self._hub.lock:
            self._woken = True
            self._changed.notify_all()

    def end(self) -> None:
        """Close the link. Pending batches complete with PEER_LOST, and local memory is not accessed after this returns."""
        with self._hub.lock:
            self._end(Status.PEER_LOST)

    def stream_stats(self) -> list[tuple[int, float]]:
        """Return (bytes transferred, seconds spent with slices in flight) for each TCP stream."""
        return []

    # The shared-memory and TCP subclasses implement the following methods, which are all called under the endpoint's lock.

    @abstractmethod
    def _check_remote(self, verb: Verb, remote_region: int, remote: Words, lengths: Words) -> Status | None:
        """Return an error status if the remote extents are already known to be invalid, otherwise None."""

    @abstractmethod
    def _on_submit(self) -> None:
        """Start transferring newly queued slices."""

    @abstractmethod
    def _progress(self) -> bool:
        """Do one step of transfer work on the polling thread and return whether more remains."""

    @abstractmethod
    def _process_replies(self) -> None:
        """Process the available replies without blocking."""

    @abstractmethod
    def _note(self, data: bytes) -> Status: ...

    @abstractmethod
    def _on_abort(self, batch: Batch) -> None:
        """Keep the target from accepting the rest of an aborted batch."""

    @abstractmethod
    def _disconnect(self) -> None:
        """Send BYE if that is possible without blocking, then close the connection."""

    def _on_complete(self, batch: Batch) -> None:
        """Wake the threads that wait for a batch of transfers to complete, or to deregister the memory region that it used."""
        if batch.local.closed:
            self._hub.users_changed.notify_all()
        self._changed.notify_all()

    def _abort(self, number: int, status: Status) -> None:
        batch = self._batches.give_up(number, status, self._hub.now())
        if batch is not None:
            self._on_abort(batch)

    def _end(self, status: Status) -> None:
        if self._ended:
            return
        self._ended = True
        self._disconnect()
        self._batches.lose(status, self._hub.now())
        self._woken = True
        self._changed.notify_all()
