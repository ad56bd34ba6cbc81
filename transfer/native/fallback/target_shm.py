"""The target side of a shared-memory link. It takes write commands from the ring and copies from the initiator's memory."""

from __future__ import annotations

import logging
import select
import socket
from collections.abc import Callable, Sequence

from kvferry.native.status import Status
from kvferry.transfer.native.fallback.copying import Words, hold
from kvferry.transfer.native.fallback.frames import Answer, Command, Kind, MalformedError
from kvferry.transfer.native.fallback.hub import Hub
from kvferry.transfer.native.fallback.memory import PeerMemory, Region, SourceLostError, open_sources
from kvferry.transfer.native.fallback.ring import AnswerWriter, CommandReader, Ring, RingEvent
from kvferry.transfer.native.fallback.streams import take_over
from kvferry.transfer.native.fallback.target_link import ServedLink, columns
from kvferry.transfer.native.fallback.windows import Window

__all__ = ["ServedShm", "hung_up"]

log = logging.getLogger(__name__)

_MAX_STEPS = 4
_MAX_DRAINED_COMMANDS = 4096
_BYE_REASON = "the initiator closed the link gracefully"
_POLL_SECONDS = 0.05
_FULL_POLL_SECONDS = 0.002


def hung_up(sock: socket.socket) -> bool:
    """Return whether the socket's peer has closed the connection or exited."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    return bool(poll.poll(0))


class _InitiatorLostError(Exception):
    """The peer that requested a shared-memory copy has exited or abandoned the link, so the copied data may be corrupt."""


class ServedShm(ServedLink):
    """A shared-memory connection that a peer has opened to this process.

    It keeps its own duplicates of the file descriptors that it is given. Raises ValueError or OSError if one is invalid.
    """

    def __init__(
        self,
        hub: Hub,
        number: int,
        sock_fd: int,
        ring_fd: int,
        sq_event_fd: int,
        cq_event_fd: int,
        memories: Sequence[PeerMemory],
    ) -> None:
        super().__init__(hub, number)
        self._closers: list[Callable[[], None]] = []
        try:
            self._sources = open_sources(memories)
            self._closers += [source.close for source in self._sources]
            self.ring = Ring(ring_fd)
            self._closers.append(self.ring.close)
            self._sq_event = RingEvent(sq_event_fd)
            self._closers.append(self._sq_event.close)
            self._cq_event = RingEvent(cq_event_fd)
            self._closers.append(self._cq_event.close)
            self._sock = take_over(sock_fd)
            self._closers.append(self._sock.close)
            hub.watch(self._sq_event.fd, select.EPOLLIN | select.EPOLLET, self)
            hub.watch(self._sock.fileno(), select.EPOLLRDHUP, self)
        except (OSError, ValueError):
            self._close()
            raise
        self._commands = CommandReader(self.ring)
        self._replies = AnswerWriter(self.ring)
        for region in hub.closed_regions:
            self.ring.close_region(region)
        hub.join(self)

    def ready(self, fd: int, mask: int) -> bool:
        if fd != self._sock.fileno():
            return True
        # Confirm that the peer has disconnected, because the epoll event may be for an earlier socket with the same descriptor
        # number.
        if hung_up(self._sock):
            self._end_without_peer()
        return False

    def work(self) -> bool:
        try:
            steps = _MAX_STEPS
            while steps and not self.ended and self._step():
                steps -= 1
            return not steps
        except MalformedError as error:
            self.end(Status.MALFORMED, str(error))
        except _InitiatorLostError:
            self._end_without_peer()
        return False

    def tick(self, now: float) -> float:
        """Recheck the shared-memory command queue in case a wake-up was lost, and return the time of the next check."""
        self.hub.look_again(self)
        return now + (_POLL_SECONDS if self._replies.has_room else _FULL_POLL_SECONDS)

    def defect(self, error: Exception) -> None:
        self.end(Status.PEER_LOST, f"{type(error).__name__}: {error}")

    def end(self, status: Status, why: str) -> None:
        """Close the link. None of its writes modifies memory after this returns."""
        if self.ended:
            return
        self.tell_end(status, why)
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            log.debug("link %d had already disconnected", self.number)
        self._close()
        self.hub.users_changed.notify_all()

    def release(self, region: Region) -> None:
        """Stop the peer from reading a memory region that is being deregistered.

        This process's own copies into the region need no stopping, because they run under the lock that the caller holds.
        """
        self.ring.close_region(region.number)

    @property
    def is_read(self) -> bool:
        """Whether the peer on this shared-memory link reports that it is currently reading this process's memory."""
        return not self.ended and self.ring.readers > 0

    def _close(self) -> None:
        fds = [self._sock.fileno()] if hasattr(self, "_sock") else []
        fds += [self._sq_event.fd] if hasattr(self, "_sq_event") else []
        self.hub.leave(self, fds)
        for close in reversed(self._closers):
            close()
        self._closers.clear()

    def _end_without_peer(self) -> None:
        """End the link after the sender has disconnected. Process its queued control messages, but discard its queued writes."""
        status = Status.PEER_LOST
        why = "the initiator closed its connection"
        try:
            for _ in range(_MAX_DRAINED_COMMANDS):
                entry = self._commands.take()
                if entry is None or entry[0].kind is Kind.BYE:
                    status, why = (Status.OK, _BYE_REASON) if entry else (status, why)
                    break
                if entry[0].kind is Kind.NOTE:
                    self._note(*entry)
        except MalformedError as error:
            status = Status.MALFORMED
            why = str(error)
        self.end(status, why)

    def _note(self, command: Command, body: bytes) -> None:
        if len(body) < command.nbytes:
            raise MalformedError("a NOTE command is shorter than its declared size")
        self.note(body[: command.nbytes])

    def _step(self) -> bool:
        """Serve one command. Return False if none is queued, the reply queue is full or the link has ended."""
        if not self._replies.has_room:
            return False
        entry = self._commands.take()
        if entry is None:
            self.ring.wait_for_commands()
            entry = self._commands.take()
        if entry is None:
            return False
        command, body = entry
        match command.kind:
            case Kind.WRITE:
                status = self._write(command, body)
                self._replies.put(Answer(command.op, command.slice, status, command.nbytes if status is Status.OK else 0))
                self._cq_event.raise_it()
            case Kind.NOTE:
                self._note(command, body)
            case Kind.BYE:
                self.end(Status.OK, _BYE_REASON)
                return False
            case _:
                raise MalformedError(f"unexpected {command.kind.name} command in a shared-memory ring")
        return True

    def _write(self, command: Command, body: bytes) -> Status:
        src_offsets, dst_offsets, lengths = columns(body, command, 3)
        window = self.admit(command, dst_offsets, lengths)
        if isinstance(window, Status):
            return window
        status = self._copy(command, src_offsets, dst_offsets, lengths, window)
        self.finish(command, status)
        return status

    def _copy(self, command: Command, src_offsets: Words, dst_offsets: Words, lengths: Words, window: Window) -> Status:
        if command.source >= len(self._sources):
            return Status.NOT_REGISTERED
        source = self._sources[command.source]
        if not hold(source.size, src_offsets, lengths):
            return Status.OUT_OF_RANGE
        if self.ring.is_cancelled(command.op):
            return Status.CANCELLED
        try:
            source.copy(window.region, dst_offsets, src_offsets, lengths)
        except SourceLostError as error:
            log.warning("failed to copy pages on link %d: %s", self.number, error)
            return Status.SOURCE_LOST
        # Before a sender reuses the source memory of an unfinished write, it cancels the write or disconnects. If it has done
        # neither by the end of the copy, the memory was intact throughout, and the copied data is valid.
        self._require_peer()
        return Status.CANCELLED if self.ring.is_cancelled(command.op) else Status.OK

    def _require_peer(self) -> None:
        self.ring.fence()
        if self.ring.abandoned or hung_up(self._sock):
            raise _InitiatorLostError
