"""The connecting side of a TCP link, which spreads its reads and writes over any number of TCP connections."""

from __future__ import annotations

import logging
import math
import select
import socket
from collections import deque
from collections.abc import Generator
from dataclasses import replace

import numpy as np

from kvferry.native.status import Status, Verb
from kvferry.transfer.native.fallback.batches import Batch, Job
from kvferry.transfer.native.fallback.copying import Words
from kvferry.transfer.native.fallback.frames import (
    DIGEST_BYTES,
    REPLY_BYTES,
    Answer,
    Command,
    DamagedError,
    Kind,
    MalformedError,
    compute_digest,
    decode_answer,
    encode_command,
    require_seal,
    seal,
)
from kvferry.transfer.native.fallback.hub import Hub
from kvferry.transfer.native.fallback.link import Link
from kvferry.transfer.native.fallback.memory import region_views
from kvferry.transfer.native.fallback.streams import Fill, Outgoing, Parser, StreamReader, StreamWriter, take_over

__all__ = ["TcpLink"]

log = logging.getLogger(__name__)

_MAX_STEPS = 16
_MAX_NOTES = 64
_MAX_DRAIN_READS = 64


class _Stream:
    """One TCP connection to a peer, and the read and write commands on it that still await a reply."""

    def __init__(self, link: TcpLink, sock: socket.socket) -> None:
        self._link = link
        self.sock = sock
        self.in_flight: dict[tuple[int, int], Job] = {}
        self.moved = 0
        self.seconds = 0.0
        self._busy_since = 0.0
        self.reader = StreamReader(sock, self._parse())
        self.writer = StreamWriter(sock, self._pull)
        self.mask = select.EPOLLIN
        self.note: bytes | None = None  # The control message that is being sent, kept in case it must be retransmitted.

    def receive(self) -> None:
        """Process the available replies. Raises OSError if the stream failed, or MalformedError on a protocol violation."""
        for _ in range(_MAX_STEPS):
            if not self.reader.step():
                return

    def record_sent(self, job: Job, now: float) -> None:
        if not self.in_flight:
            self._busy_since = now
        self.in_flight[job.batch.op, job.slice] = job

    def record_reply(self, answer: Answer, now: float) -> None:
        job = self.in_flight.pop((answer.op, answer.slice))
        self.seconds += now - self._busy_since
        self._busy_since = now
        self.moved += job.batch.slice_bytes(job.slice) if answer.status is Status.OK else 0

    def _pull(self) -> Outgoing | None:
        return self._link.next_frame(self)

    def _parse(self) -> Parser:
        head = memoryview(bytearray(REPLY_BYTES))
        while True:
            yield Fill([head])
            require_seal(head)
            answer = decode_answer(bytes(head))
            job = self.in_flight.get((answer.op, answer.slice))
            if job is None:
                raise MalformedError(f"received a reply for slice {answer.slice} of batch {answer.op}, which is not in flight")
            if answer.data != (job.batch.verb is Verb.READ):
                raise MalformedError("the reply type does not match its command")
            if answer.data:
                answer = yield from self._payload(answer, job)
            self._link.answered(self, answer)

    def _payload(self, answer: Answer, job: Job) -> Generator[Fill, None, Answer]:
        """Receive the payload of a read, and return ``answer`` with the read's status."""
        if answer.nbytes != (job.batch.slice_bytes(job.slice) if answer.status is Status.OK else 0):
            raise MalformedError(f"a read reply has an unexpected size of {answer.nbytes} bytes")
        if answer.status is not Status.OK:
            return answer
        # This read has been aborted and its destination may have been reused, so discard the data that the peer returns.
        if job.batch.complete:
            yield Fill.nowhere(answer.nbytes + DIGEST_BYTES)
            return answer
        local, _, lengths = job.batch.extents(job.slice)
        digest = bytearray(DIGEST_BYTES)
        fill = Fill([*region_views(job.batch.local, local, lengths), memoryview(digest)], owner=job.batch)
        yield fill
        if fill.diverted or compute_digest(region_views(job.batch.local, local, lengths)) == digest:
            return answer
        return replace(answer, status=Status.DAMAGED)


class TcpLink(Link):
    """An outbound TCP link, initially without streams. Sending pauses while ``max_unacked`` bytes are unacknowledged."""

    def __init__(self, hub: Hub, max_unacked: int) -> None:
        if max_unacked < 1:
            raise ValueError("max_unacked must be at least 1")
        super().__init__(hub)
        self._max_unacked = max_unacked
        self._unacked = 0
        self._streams: dict[int, _Stream] = {}
        self._notes: deque[bytes] = deque()
        self._broken = 0
        hub.join(self)

    def add_stream(self, sock_fd: int) -> None:
        with self._hub.lock:
            if self._ended:
                raise ValueError("the link has ended")
            sock = take_over(sock_fd)
            try:
                self._hub.watch(sock.fileno(), select.EPOLLIN, self)
            except OSError:
                sock.close()
                raise
            self._streams[sock.fileno()] = _Stream(self, sock)
            self._pump()

    def broken_streams(self) -> int:
        with self._hub.lock:
            broken = self._broken
            self._broken = 0
            return broken

    @property
    def streams(self) -> int:
        return len(self._streams)

    def stream_stats(self) -> list[tuple[int, float]]:
        with self._hub.lock:
            return [(stream.moved, stream.seconds) for stream in self._streams.values()]

    # The link's TCP streams call the following methods.

    def next_frame(self, stream: _Stream) -> Outgoing | None:
        stream.note = None
        # One stream carries all control messages, to keep them in order.
        if self._notes and stream is next(iter(self._streams.values())):
            stream.note = data = self._notes.popleft()
            head = seal(encode_command(Command(Kind.NOTE, slices=0, nbytes=len(data))))
            return Outgoing([memoryview(head + data + compute_digest([data]))])
        if self._unacked >= self._max_unacked:
            return None
        job = self._batches.take()
        if job is None:
            return None
        self._unacked += job.batch.slice_bytes(job.slice)
        stream.record_sent(job, self._hub.now())
        return _build_frame(job)

    def answered(self, stream: _Stream, answer: Answer) -> None:
        if answer.data and answer.status is Status.DAMAGED:
            self._hub.refused[Status.DAMAGED] += 1
        now = self._hub.now()
        stream.record_reply(answer, now)
        batch = self._batches.answer(answer.op, answer.slice, answer.status, now)
        self._unacked -= batch.slice_bytes(answer.slice)

    # The endpoint's I/O thread calls the following methods.

    def ready(self, fd: int, mask: int) -> bool:
        stream = self._streams.get(fd)
        if stream is None:
            return False
        try:
            stream.receive()
        except MalformedError as error:
            log.warning("the target violated the protocol: %s", error)
            self._end(Status.MALFORMED)
            return False
        except DamagedError as error:
            self._hub.refused[Status.DAMAGED] += 1
            self._remove_stream(fd, error)
        except OSError as error:
            self._remove_stream(fd, error)
        self._pump()
        return False

    def work(self) -> bool:
        return False

    def tick(self, now: float) -> float:
        return math.inf

    def defect(self, error: Exception) -> None:
        self._end(Status.PEER_LOST)

    # The following methods implement the transport hooks of the base class.

    def _check_remote(self, verb: Verb, remote_region: int, remote: Words, lengths: Words) -> Status | None:
        return None

    def _on_submit(self) -> None:
        self._pump()

    def _progress(self) -> bool:
        return False

    def _process_replies(self) -> None:
        for fd in list(self._streams):
            self.ready(fd, select.EPOLLIN)

    def _note(self, data: bytes) -> Status:
        if len(self._notes) >= _MAX_NOTES:
            return Status.BUSY
        self._notes.append(data)
        self._pump()
        return Status.OK

    def _on_abort(self, batch: Batch) -> None:
        """Do nothing: over TCP, it is enough to stop sending an aborted write, because the receiver reports only complete ones.

        A frame that is half sent is finished from a copy, so that the source memory can be reused.
        """

    def _on_complete(self, batch: Batch) -> None:
        for stream in self._streams.values():
            stream.writer.detach(batch)
            stream.reader.divert(batch)
        super()._on_complete(batch)

    def _disconnect(self) -> None:
        streams = list(self._streams.values())
        self._hub.leave(self, self._streams)
        self._streams.clear()
        self._notes.clear()
        bye = seal(encode_command(Command(Kind.BYE, slices=0)))
        for stream in streams:
            try:
                if not stream.writer.within_frame:
                    stream.sock.send(bye, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                stream.sock.shutdown(socket.SHUT_WR)
                # Drain the socket first, because closing it with unread data would reset the connection and discard the BYE
                # frame.
                for _ in range(_MAX_DRAIN_READS):
                    if not stream.sock.recv(1 << 20, socket.MSG_DONTWAIT):
                        break
            except OSError:
                log.debug("closing a TCP stream that is drained or disconnected")
            stream.sock.close()

    def _pump(self) -> None:
        """Send on each stream until it would block or nothing is queued."""
        for fd, stream in list(self._streams.items()):
            try:
                full = stream.writer.pump()
            except OSError as error:
                self._remove_stream(fd, error)
                self._pump()  # Resend the failed TCP connection's unacknowledged data on the link's other connections.
                return
            mask = select.EPOLLIN | (select.EPOLLOUT if full else 0)
            if mask != stream.mask:
                stream.mask = mask
                self._hub.change(fd, mask)

    def _remove_stream(self, fd: int, error: OSError) -> None:
        """Remove a failed stream and requeue its slices for the remaining streams or one that is added later."""
        log.debug("a TCP stream failed: %s", error)
        self._hub.forget(fd)
        stream = self._streams.pop(fd)
        stream.sock.close()
        if stream.note is not None:
            self._notes.appendleft(stream.note)
        now = self._hub.now()
        for job in reversed(stream.in_flight.values()):
            self._unacked -= job.batch.slice_bytes(job.slice)
            self._batches.put_back(job, now)
        self._broken += 1
        self._woken = True
        self._changed.notify_all()


def _build_frame(job: Job) -> Outgoing:
    batch = job.batch
    local, remote, lengths = batch.extents(job.slice)
    kind = Kind.WRITE if batch.verb is Verb.WRITE else Kind.READ
    command = Command(
        kind, batch.op, job.slice, batch.slices, batch.window, batch.epoch, batch.remote_region, batch.tag,
        len(lengths), int(lengths.sum()),
    )  # fmt: skip
    table = np.stack([remote, lengths], axis=1).tobytes()
    head = memoryview(seal(encode_command(command)) + table + compute_digest([table]))
    if kind is Kind.READ:
        return Outgoing([head])
    payload = region_views(batch.local, local, lengths)
    return Outgoing([head, *payload, memoryview(compute_digest(payload))], batch)
