"""The target side of a TCP link, which serves reads and writes over any number of streams."""

from __future__ import annotations

import logging
import math
import select
import socket
from collections import deque
from collections.abc import Callable, Generator
from functools import partial

from kvferry.native.status import Status
from kvferry.transfer.native.fallback.copying import Words, hold
from kvferry.transfer.native.fallback.frames import (
    COMMAND_BYTES,
    DIGEST_BYTES,
    PAIR_BYTES,
    Answer,
    Command,
    DamagedError,
    Kind,
    MalformedError,
    compute_digest,
    decode_command,
    encode_answer,
    require_digest,
    require_seal,
    seal,
)
from kvferry.transfer.native.fallback.hub import Hub
from kvferry.transfer.native.fallback.memory import Region, region_views
from kvferry.transfer.native.fallback.streams import Fill, Outgoing, Parser, StreamReader, StreamWriter, take_over
from kvferry.transfer.native.fallback.target_link import ServedLink, columns
from kvferry.transfer.native.fallback.windows import Window

__all__ = ["ServedTcp"]

log = logging.getLogger(__name__)

_RECONNECT_SECONDS = 0.5
"""How long the receiver keeps a link whose last TCP connection has failed, so that the sender can reconnect."""

_MAX_STEPS = 16
_MAX_REPLIES = 256
"""With this many replies queued, a stream stops reading commands until the initiator receives some."""


class _ByeError(Exception):
    """The initiator sent BYE to close the link gracefully."""


class _Stream:
    """One inbound TCP connection, with its command parser and its queue of unsent replies."""

    def __init__(self, link: ServedTcp, sock: socket.socket) -> None:
        self._link = link
        self.sock = sock
        self._replies: deque[Callable[[], Outgoing]] = deque()
        self._reader = StreamReader(sock, self._parse())
        self._writer = StreamWriter(sock, self._next_reply)
        self._mask = select.EPOLLIN

    def step(self) -> None:
        """Read the available commands and send replies. Raises OSError, MalformedError or _ByeError if the stream must close."""
        for _ in range(_MAX_STEPS):
            if len(self._replies) >= _MAX_REPLIES or not self._reader.step():
                break
        full = self._writer.pump()
        reads = len(self._replies) < _MAX_REPLIES
        mask = (select.EPOLLOUT if full else 0) | (select.EPOLLIN if reads else 0)
        if mask != self._mask:
            self._mask = mask
            self._link.hub.change(self.sock.fileno(), mask)

    def release(self, region: Region) -> None:
        """Make this TCP stream stop accessing the registered buffer ``region``, even in the middle of a message.

        Data that is still arriving for the buffer is discarded. Data that is being sent from it is copied, and sent from the
        copy.
        """
        self._writer.detach(region)
        self._reader.divert(region)

    def _next_reply(self) -> Outgoing | None:
        return self._replies.popleft()() if self._replies else None

    def _parse(self) -> Parser:
        head = memoryview(bytearray(COMMAND_BYTES))
        while True:
            yield Fill([head])
            require_seal(head)
            command = decode_command(bytes(head))
            if command.kind is Kind.BYE:
                raise _ByeError
            if command.kind is Kind.NOTE:
                data = yield from _receive_body(command.nbytes)
                self._link.note(bytes(data))
                continue
            body = yield from _receive_body(PAIR_BYTES * command.count)
            offsets, lengths = columns(body, command, 2)
            if command.kind is Kind.WRITE:
                yield from self._write(command, offsets, lengths)
            elif command.kind is Kind.READ:
                self._replies.append(partial(self._read, command, offsets, lengths))
            else:
                raise MalformedError(f"unexpected {command.kind.name} command on a TCP stream")

    def _write(self, command: Command, offsets: Words, lengths: Words) -> Parser:
        window = self._link.admit(command, offsets, lengths)
        if isinstance(window, Status):
            status = window
            yield Fill.nowhere(command.nbytes + DIGEST_BYTES)
        else:
            status = yield from self._receive_payload(command, offsets, lengths, window)
        self._replies.append(lambda: Outgoing([_encode_reply(Answer(command.op, command.slice, status))]))

    def _receive_payload(self, command: Command, offsets: Words, lengths: Words, window: Window) -> Generator[Fill, None, Status]:
        """Read the payload of a peer's WRITE command into the destination memory, and return the status to reply with.

        The rest of the payload is discarded if write access is revoked meanwhile, or if another TCP connection delivers the same
        data first.
        """
        windows = self._link.hub.windows
        views = region_views(window.region, offsets, lengths)
        digest = bytearray(DIGEST_BYTES)

        def wanted() -> bool:
            return windows.is_open(command.window, window) and self._link.known(command) is None

        fill = Fill([*views, memoryview(digest)], wanted, owner=window.region)
        yield fill
        known = self._link.known(command)
        if known is not None:
            return known
        status = Status.OK
        if fill.diverted or not windows.is_open(command.window, window):
            status = Status.NOT_REGISTERED if window.region.closed else Status.STALE_WINDOW
        # Hash the payload only now, because a failed connection may have written to the same bytes in the meantime.
        elif compute_digest(views) != digest:
            status = Status.DAMAGED
        if status is not Status.OK:
            self._link.hub.refused[status] += 1
        self._link.finish(command, status)
        return status

    def _read(self, command: Command, offsets: Words, lengths: Words) -> Outgoing:
        """Build the reply to a peer's READ command: the requested bytes, or an error status.

        This runs just before the reply is sent, so that memory which was deregistered after the command arrived is not read.
        """
        region = self._link.hub.regions.get(command.region)
        if region is None or region.closed:
            status = Status.NOT_REGISTERED
        elif not region.remote_read:
            status = Status.NOT_READABLE
        elif not hold(region.size, offsets, lengths):
            status = Status.OUT_OF_RANGE
        else:
            head = _encode_reply(Answer(command.op, command.slice, Status.OK, command.nbytes, data=True))
            payload = region_views(region, offsets, lengths)
            return Outgoing([head, *payload, memoryview(compute_digest(payload))], region)
        self._link.hub.refused[status] += 1
        return Outgoing([_encode_reply(Answer(command.op, command.slice, status, data=True))])


def _receive_body(nbytes: int) -> Generator[Fill, None, bytearray]:
    """Receive ``nbytes`` and their digest. Raises DamagedError if they do not match."""
    body = bytearray(nbytes)
    digest = bytearray(DIGEST_BYTES)
    yield Fill([memoryview(body), memoryview(digest)])
    require_digest(body, digest)
    return body


def _encode_reply(answer: Answer) -> memoryview:
    return memoryview(seal(encode_answer(answer)))


class ServedTcp(ServedLink):
    """An inbound TCP link. It outlives its last stream briefly, so that the initiator can reconnect."""

    def __init__(self, hub: Hub, number: int) -> None:
        super().__init__(hub, number)
        self._streams: dict[int, _Stream] = {}
        self._reconnect_deadline = math.inf
        self._last_error = ""
        hub.join(self)

    def add(self, sock_fd: int) -> None:
        """Add a duplicate of ``sock_fd`` as another stream. Raises OSError if it is not a socket."""
        sock = take_over(sock_fd)
        try:
            self.hub.watch(sock.fileno(), select.EPOLLIN, self)
        except OSError:
            sock.close()
            raise
        self._streams[sock.fileno()] = _Stream(self, sock)
        self._reconnect_deadline = math.inf

    def ready(self, fd: int, mask: int) -> bool:
        stream = self._streams.get(fd)
        if stream is None:
            return False
        try:
            stream.step()
        except _ByeError:
            self.end(Status.OK, "the initiator closed the link gracefully")
        except MalformedError as error:
            self.end(Status.MALFORMED, str(error))
        except DamagedError as error:
            self.hub.refused[Status.DAMAGED] += 1
            self._remove_stream(fd, str(error))
        except OSError as error:
            self._remove_stream(fd, str(error))
        return False

    def work(self) -> bool:
        return False

    def tick(self, now: float) -> float:
        if math.isinf(self._reconnect_deadline) or self._streams:
            return math.inf
        if now >= self._reconnect_deadline:
            self.end(Status.PEER_LOST, self._last_error)
            return math.inf
        return self._reconnect_deadline

    def defect(self, error: Exception) -> None:
        self.end(Status.PEER_LOST, f"{type(error).__name__}: {error}")

    def end(self, status: Status, why: str) -> None:
        """Close the link. None of its writes modifies memory after this returns."""
        if self.ended:
            return
        self.tell_end(status, why)
        self.hub.leave(self, self._streams)
        for stream in self._streams.values():
            try:
                stream.sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                log.debug("a stream of link %d had already disconnected", self.number)
            stream.sock.close()
        self._streams.clear()

    def release(self, region: Region) -> None:
        for stream in self._streams.values():
            stream.release(region)

    def _remove_stream(self, fd: int, why: str) -> None:
        self.hub.forget(fd)
        self._streams.pop(fd).sock.close()
        if not self._streams:
            self._last_error = why
            self._reconnect_deadline = self.hub.now() + _RECONNECT_SECONDS
            self.hub.busy(self)
