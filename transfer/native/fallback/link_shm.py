"""The initiator side of a shared-memory link. It copies reads from the target's memory and sends writes as ring commands."""

from __future__ import annotations

import logging
import math
import select
import socket
from collections.abc import Callable, Sequence

import numpy as np

from kvferry.native.status import Status, Verb
from kvferry.transfer.native.fallback.batches import Batch, Job
from kvferry.transfer.native.fallback.copying import Words, hold
from kvferry.transfer.native.fallback.frames import Command, Kind, MalformedError
from kvferry.transfer.native.fallback.hub import Hub
from kvferry.transfer.native.fallback.link import Link
from kvferry.transfer.native.fallback.memory import PeerMemory, SourceLostError, open_sources
from kvferry.transfer.native.fallback.ring import AnswerReader, CommandWriter, Ring, RingEvent
from kvferry.transfer.native.fallback.streams import take_over
from kvferry.transfer.native.fallback.target_shm import hung_up

__all__ = ["ShmLink"]

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.003
_MAX_IN_FLIGHT_BYTES = 8 << 20
"""Limit on the payload queued in the ring. It bounds how long a high-priority batch waits."""


def _is_read(batch: Batch) -> bool:
    return batch.verb is Verb.READ


def _is_write(batch: Batch) -> bool:
    return batch.verb is Verb.WRITE


class ShmLink(Link):
    """An outgoing link to a peer on the same host, through shared memory.

    It duplicates the file descriptors that it is given, and raises ValueError or OSError if one is invalid.
    """

    def __init__(
        self, hub: Hub, sock_fd: int, ring_fd: int, sq_event_fd: int, cq_event_fd: int, memories: Sequence[PeerMemory]
    ) -> None:
        super().__init__(hub)
        self._closers: list[Callable[[], None]] = []
        self._watched: list[int] = []
        try:
            self._sources = open_sources(memories)
            self._closers += [source.close for source in self._sources]
            self._ring = Ring(ring_fd)
            self._closers.append(self._ring.close)
            self._sq_event = RingEvent(sq_event_fd)
            self._closers.append(self._sq_event.close)
            self._cq_event = RingEvent(cq_event_fd)
            self._closers.append(self._cq_event.close)
            self._sock = take_over(sock_fd)
            self._closers.append(self._sock.close)
            self._watch(self._cq_event.fd, select.EPOLLIN | select.EPOLLET)
            self._watch(self._sock.fileno(), select.EPOLLRDHUP)
        except (OSError, ValueError):
            self._close()
            raise
        self._commands = CommandWriter(self._ring)
        self._replies = AnswerReader(self._ring)
        self._in_flight_bytes = 0
        hub.join(self)

    # The endpoint's I/O thread calls the following methods.

    def ready(self, fd: int, mask: int) -> bool:
        if fd != self._sock.fileno():
            return True
        # Confirm that the peer has disconnected, because the epoll event may be for an earlier socket with the same descriptor
        # number.
        if hung_up(self._sock):
            # Process the replies that the peer wrote before it disconnected, because they are still valid.
            self._process_replies()
            self._end(Status.PEER_LOST)
        return False

    def work(self) -> bool:
        if not self._ended:
            self._process_replies()
        if not self._ended:
            self._submit_slices()
        return False

    def tick(self, now: float) -> float:
        """Poll while writes are pending, to recover from a lost wake-up and to notice free space in the ring."""
        if not self._in_flight_bytes and not self._batches.has_slices(_is_write):
            return math.inf
        self._hub.look_again(self)
        return now + _POLL_SECONDS

    def defect(self, error: Exception) -> None:
        self._end(Status.PEER_LOST)

    # The following methods implement the transport hooks of the base class.

    def _check_remote(self, verb: Verb, remote_region: int, remote: Words, lengths: Words) -> Status | None:
        if verb is Verb.WRITE:
            return None
        if remote_region >= len(self._sources):
            return Status.NOT_REGISTERED
        source = self._sources[remote_region]
        if not source.readable:
            return Status.NOT_READABLE
        return None if hold(source.size, remote, lengths) else Status.OUT_OF_RANGE

    def _on_submit(self) -> None:
        self._submit_slices()
        self._hub.busy(self)

    def _progress(self) -> bool:
        self._process_replies()
        if not self._ended:
            self._submit_slices()
        if not self._ended and (job := self._batches.take(_is_read)) is not None:
            self._read(job)
        return not self._ended and self._batches.has_slices(_is_read)

    def _process_replies(self) -> None:
        try:
            self._take_replies()
            self._ring.wait_for_answers()
            self._take_replies()
        except MalformedError as error:
            self._fail_protocol(error)

    def _take_replies(self) -> None:
        while (answer := self._replies.take()) is not None:
            batch = self._batches.of(answer.op, answer.slice)
            if batch.verb is not Verb.WRITE:
                raise MalformedError("received a ring reply for a read, but only writes use the ring")
            self._in_flight_bytes -= batch.slice_bytes(answer.slice)
            self._batches.answer(answer.op, answer.slice, answer.status, self._hub.now())

    def _submit_slices(self) -> None:
        """Put queued writes into the shared-memory ring, until it is full or the limit on bytes in flight is reached."""
        put = False
        try:
            while self._in_flight_bytes < _MAX_IN_FLIGHT_BYTES and (job := self._batches.take(_is_write)) is not None:
                if not self._commands.put(*_build_command(job)):
                    self._batches.put_back(job, self._hub.now())
                    break
                put = True
                self._in_flight_bytes += job.batch.slice_bytes(job.slice)
        except MalformedError as error:
            self._fail_protocol(error)
            return
        if put:
            self._sq_event.raise_it()

    def _note(self, data: bytes) -> Status:
        try:
            if not self._commands.put(Command(Kind.NOTE, slices=0, nbytes=len(data)), data):
                return Status.BUSY
        except MalformedError as error:
            self._fail_protocol(error)
            return Status.PEER_LOST
        self._sq_event.raise_it()
        return Status.OK

    def _on_abort(self, batch: Batch) -> None:
        if batch.op and batch.verb is Verb.WRITE:
            self._ring.cancel(batch.op)

    def _disconnect(self) -> None:
        self._ring.abandon()
        try:
            self._commands.put(Command(Kind.BYE, slices=0), b"")
        except MalformedError:
            log.warning("cannot send BYE: the target's ring position is corrupt")
        self._sq_event.raise_it()
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            log.debug("the target had already disconnected")
        self._close()

    def _read(self, job: Job) -> None:
        local, remote, lengths = job.batch.extents(job.slice)
        region = job.batch.remote_region
        status = Status.OK
        try:
            if self._ring.begin_read(region):
                self._sources[region].copy(job.batch.local, local, remote, lengths)
            else:
                status = Status.NOT_REGISTERED
        except SourceLostError as error:
            log.warning("failed to read the peer's memory: %s", error)
            status = Status.SOURCE_LOST
        finally:
            self._ring.end_read()
        # Check after the copy that the peer is still connected. It closes the link before it reuses its memory, so an open link
        # proves that the copied data is valid.
        self._ring.fence()
        if hung_up(self._sock):
            self._end(Status.PEER_LOST)
            return
        self._batches.answer(job.batch.op, job.slice, status, self._hub.now())

    def _fail_protocol(self, error: MalformedError) -> None:
        log.warning("the target violated the protocol: %s", error)
        self._end(Status.MALFORMED)

    def _watch(self, fd: int, mask: int) -> None:
        self._hub.watch(fd, mask, self)
        self._watched.append(fd)

    def _close(self) -> None:
        self._hub.leave(self, self._watched)
        for close in reversed(self._closers):
            close()
        self._closers.clear()


def _build_command(job: Job) -> tuple[Command, bytes]:
    batch = job.batch
    local, remote, lengths = batch.extents(job.slice)
    command = Command(
        Kind.WRITE, batch.op, job.slice, batch.slices, batch.window, batch.epoch, batch.remote_region, batch.tag,
        len(lengths), int(lengths.sum()), batch.local.number,
    )  # fmt: skip
    return command, np.stack([local, remote, lengths], axis=1).tobytes()
