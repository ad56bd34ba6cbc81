"""The shared-memory ring between an initiator and a target on the same host. ``ring.hpp`` defines the same format.

A sealed memfd holds a header page, the submission queue (sq) of commands and the completion queue (cq) of replies. Positions
increase monotonically and each has one writer. Neither side trusts the other: entries are copied out before validation, and
each side keeps its own positions privately and only publishes them.

An aligned store through a memoryview is a single machine store. Loads from the header have acquire ordering and stores have
release ordering, as in the core. The endpoint also polls periodically, which bounds the cost of a lost wake-up.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import select
import struct
from pathlib import Path

from kvferry.common.memfd import create_memfd, is_shrink_sealed, memory_fence, seal_size
from kvferry.transfer.native.fallback.frames import (
    COMMAND_BYTES,
    EXTENT_BYTES,
    MAX_NOTE_BYTES,
    REPLY_BYTES,
    SLICE_EXTENTS,
    Answer,
    Command,
    Kind,
    MalformedError,
    decode_answer,
    decode_command,
    encode_answer,
    encode_command,
)

__all__ = ["OP_SLOTS", "AnswerReader", "AnswerWriter", "CommandReader", "CommandWriter", "Ring", "RingEvent", "create_ring"]

OP_SLOTS = 256
MAX_SHARED_REGIONS = 64
"""The ring's header has a bit mask that tells the peer which memory regions it may no longer read.

Only regions whose ID is below this number have a bit in it.
"""

_MAGIC = int.from_bytes(b"KVFRING1", "little")
_VERSION = 1
_HEADER_BYTES = 4096
_PREAMBLE = struct.Struct("<QIII")
_SQ_HEAD = 64
_SQ_TAIL = 128
_SQ_WAITING = 192
_CQ_HEAD = 256
_CQ_TAIL = 320
_CQ_WAITING = 384
_ABANDONED = 448
_CANCELLED = 512
_CLOSED_REGIONS = 2560
_READERS = 2568
_MAX_RING_BYTES = 64 << 20
_MAX_REPLIES = 1 << 20
_MAX_BODY_BYTES = SLICE_EXTENTS * EXTENT_BYTES + MAX_NOTE_BYTES
_MIN_RING_BYTES = 2 * (COMMAND_BYTES + SLICE_EXTENTS * EXTENT_BYTES)
_SIZE = struct.Struct("<I")
_WORD = 1 << 64
_WAKE_ON_ANY = 1  # A process that waits on the ring stores this value in the shared header to be woken for every new entry.


def create_ring(sq_bytes: int = 1 << 20, cq_entries: int = 4096) -> tuple[int, int, int]:
    """Create the shared-memory submission and completion queues for transfers between two processes on one host.

    The process that submits the transfers (the initiator) calls this. Raises ValueError if a queue size is out of range.

    Returns:
        The queues' memfd, the eventfd that wakes the peer and the eventfd that wakes the initiator. The caller closes them.
    """
    if not _are_valid_sizes(sq_bytes, cq_entries):
        raise ValueError("sq_bytes or cq_entries is out of range, or sq_bytes is not a multiple of 64")
    opened: list[int] = []
    try:
        ring = create_memfd("kvferry-ring")
        opened.append(ring)
        size = _segment_bytes(sq_bytes, cq_entries)
        os.ftruncate(ring, size)
        os.posix_fallocate(ring, 0, size)
        os.pwrite(ring, _PREAMBLE.pack(_MAGIC, _VERSION, sq_bytes, cq_entries), 0)
        seal_size(ring)
        opened += (os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK) for _ in range(2))
    except OSError:
        for fd in opened:
            os.close(fd)
        raise
    return opened[0], opened[1], opened[2]


class Ring:
    """Maps the shared-memory file ``fd`` that holds a link's submission and completion queues.

    The caller keeps ownership of ``fd``. Raises ValueError unless it is a sealed memfd with a valid header.
    """

    def __init__(self, fd: int) -> None:
        try:
            sealed = is_shrink_sealed(fd)
        except OSError:
            sealed = False
        if not sealed:
            raise ValueError("the ring descriptor must be a sealed memfd")
        # The ring's geometry is read only once, because the peer can modify the shared header.
        start = os.pread(fd, _PREAMBLE.size, 0)
        magic, version, sq_bytes, cq_entries = _PREAMBLE.unpack(start) if len(start) == _PREAMBLE.size else (0, 0, 0, 0)
        compatible = magic == _MAGIC and version == _VERSION and _are_valid_sizes(sq_bytes, cq_entries)
        if not compatible or os.fstat(fd).st_size != _segment_bytes(sq_bytes, cq_entries):
            raise ValueError("the ring has an invalid header or an unsupported version")
        self.sq_bytes: int = sq_bytes
        self.cq_entries: int = cq_entries
        self._mapping = mmap.mmap(fd, _segment_bytes(sq_bytes, cq_entries))
        self.bytes = memoryview(self._mapping)
        self._longs = self.bytes.cast("Q")
        self._ints = self.bytes.cast("I")

    @property
    def sq_offset(self) -> int:
        return _HEADER_BYTES

    @property
    def cq_offset(self) -> int:
        return _HEADER_BYTES + self.sq_bytes

    def load(self, at: int) -> int:
        value = self._longs[at // 8]
        memory_fence()
        return value

    def store(self, at: int, value: int) -> None:
        memory_fence()
        self._longs[at // 8] = value % _WORD

    def load_flag(self, at: int) -> int:
        value = self._ints[at // 4]
        memory_fence()
        return value

    def store_flag(self, at: int, value: int) -> None:
        memory_fence()
        self._ints[at // 4] = value

    def fence(self) -> None:
        """Order all earlier stores before all later loads."""
        memory_fence()

    def cancel(self, op: int) -> None:
        """Make the receiver reject the remaining writes of the batch with wire ID ``op``. Only the sender calls this."""
        self.store(_CANCELLED + op % OP_SLOTS * 8, op)
        self.fence()

    def is_cancelled(self, op: int) -> bool:
        return self.load(_CANCELLED + op % OP_SLOTS * 8) == op

    def abandon(self) -> None:
        """Make the receiving process reject all writes that it has not yet accepted. The sender calls this on disconnect."""
        self.store_flag(_ABANDONED, 1)
        self.fence()

    @property
    def abandoned(self) -> bool:
        return self.load_flag(_ABANDONED) != 0

    def wait_for_commands(self) -> None:
        """Ask the ring's writer to wake the reader when it adds a command. This does not block.

        The reader must check the queue again before it sleeps, because a command may have just arrived.
        """
        self.store_flag(_SQ_WAITING, _WAKE_ON_ANY)
        self.fence()

    def wait_for_answers(self) -> None:
        """Request a wake-up for the next reply. The initiator must check the queue again after this call."""
        self.store_flag(_CQ_WAITING, _WAKE_ON_ANY)
        self.fence()

    def close_region(self, region: int) -> None:
        """Stop the peer from starting new reads of the memory region ``region``. Reads in progress continue.

        Only the process that owns the memory (the target) may call this.
        """
        if region < MAX_SHARED_REGIONS:
            self.store(_CLOSED_REGIONS, self.load(_CLOSED_REGIONS) | 1 << region)
            self.fence()

    @property
    def readers(self) -> int:
        """The number of shared-memory reads that the connecting process (initiator) has in progress on its peer's memory."""
        return self.load_flag(_READERS)

    def begin_read(self, region: int) -> bool:
        """Tell the peer that this process is about to read its memory ``region``, and return whether that is still allowed.

        Call :meth:`end_read` afterwards, even if the result is False.
        """
        self.store_flag(_READERS, self.load_flag(_READERS) + 1)
        self.fence()
        return region >= MAX_SHARED_REGIONS or not self.load(_CLOSED_REGIONS) >> region & 1

    def end_read(self) -> None:
        self.store_flag(_READERS, max(1, self.load_flag(_READERS)) - 1)

    def close(self) -> None:
        self._longs.release()
        self._ints.release()
        self.bytes.release()
        self._mapping.close()


class CommandWriter:
    """The initiator's end of the submission queue."""

    def __init__(self, ring: Ring) -> None:
        self._ring = ring
        self._head = 0

    def put(self, command: Command, body: bytes) -> bool:
        """Append a command, or return False if the ring is full. Raises MalformedError if the peer's read position is corrupt."""
        size = -(-(COMMAND_BYTES + len(body)) // 8) * 8
        capacity = self._ring.sq_bytes
        used = (self._head - self._ring.load(_SQ_TAIL)) % _WORD
        if used > capacity:
            raise MalformedError("the target's read position in the command ring is out of range")
        to_end = capacity - self._head % capacity
        padding = 0 if size <= to_end else to_end
        if used + size + padding > capacity:
            return False
        if padding:
            pad = encode_command(Command(Kind.PAD), padding) if padding >= COMMAND_BYTES else _SIZE.pack(padding)
            self._write(pad)
            self._head += padding
        self._write(encode_command(command, size) + body)
        self._head += size
        self._ring.store(_SQ_HEAD, self._head)
        return True

    def _write(self, data: bytes) -> None:
        at = self._ring.sq_offset + self._head % self._ring.sq_bytes
        self._ring.bytes[at : at + len(data)] = data


class CommandReader:
    """Reads the commands that a peer process on this host submits through the shared-memory ring."""

    def __init__(self, ring: Ring) -> None:
        self._ring = ring
        self._tail = 0

    def take(self) -> tuple[Command, bytes] | None:
        """Return a copy of the next command and its body, or None. Raises MalformedError if the queue is corrupt."""
        capacity = self._ring.sq_bytes
        while filled := (self._ring.load(_SQ_HEAD) - self._tail) % _WORD:
            to_end = capacity - self._tail % capacity
            if filled > capacity or filled < 8 or filled % 8:
                raise MalformedError(f"corrupt command ring: {filled} bytes queued with a capacity of {capacity}")
            at = self._ring.sq_offset + self._tail % capacity
            (size,) = _SIZE.unpack_from(self._ring.bytes, at)
            if size < 8 or size % 8 or size > min(filled, to_end):
                raise MalformedError(f"invalid ring entry size of {size} bytes")
            # Copy the command out of shared memory before validating it, so that the peer cannot change it afterwards.
            entry = bytes(self._ring.bytes[at : at + size])
            if size < COMMAND_BYTES or entry[4] == Kind.PAD:
                if size != to_end:
                    raise MalformedError("a padding entry does not extend to the end of the ring")
                self._advance(size)
                continue
            if size > COMMAND_BYTES + _MAX_BODY_BYTES:
                raise MalformedError(f"invalid ring entry size of {size} bytes")
            command = decode_command(_SIZE.pack(size) + entry[4:COMMAND_BYTES], size)
            self._advance(size)
            return command, entry[COMMAND_BYTES:]
        return None

    def _advance(self, size: int) -> None:
        self._tail += size
        self._ring.store(_SQ_TAIL, self._tail)


class AnswerWriter:
    """The target's end of the completion queue."""

    def __init__(self, ring: Ring) -> None:
        self._ring = ring
        self._head = 0

    @property
    def has_room(self) -> bool:
        return (self._head - self._ring.load(_CQ_TAIL)) % _WORD < self._ring.cq_entries

    def put(self, answer: Answer) -> None:
        """Append a reply. The caller must check :attr:`has_room` first."""
        at = self._ring.cq_offset + self._head % self._ring.cq_entries * REPLY_BYTES
        self._ring.bytes[at : at + REPLY_BYTES] = encode_answer(answer)
        self._head += 1
        self._ring.store(_CQ_HEAD, self._head)


class AnswerReader:
    """The initiator's end of the completion queue."""

    def __init__(self, ring: Ring) -> None:
        self._ring = ring
        self._tail = 0

    def take(self) -> Answer | None:
        """Return the next reply, or None. Raises MalformedError if the queue is corrupt."""
        filled = (self._ring.load(_CQ_HEAD) - self._tail) % _WORD
        if not filled:
            return None
        if filled > self._ring.cq_entries:
            raise MalformedError(f"corrupt reply ring: {filled} replies queued with a capacity of {self._ring.cq_entries}")
        at = self._ring.cq_offset + self._tail % self._ring.cq_entries * REPLY_BYTES
        answer = decode_answer(bytes(self._ring.bytes[at : at + REPLY_BYTES]))
        self._tail += 1
        self._ring.store(_CQ_TAIL, self._tail)
        return answer


class RingEvent:
    """A duplicate of an eventfd that is shared with an untrusted peer. Raises ValueError if ``fd`` is not an eventfd.

    The eventfd only wakes this process, which never reads it: the peer could reset the counter first, and the read would then
    block forever. No read is needed, because edge-triggered epoll reports each new write even if the counter was never reset.
    """

    def __init__(self, fd: int) -> None:
        if "eventfd" not in str(Path(f"/proc/self/fd/{fd}").readlink()):
            raise ValueError("the ring's event descriptor must be an eventfd")
        self.fd = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3)
        self._writable = select.poll()
        self._writable.register(self.fd, select.POLLOUT)

    def raise_it(self) -> None:
        if self._writable.poll(0):  # If the write would block, the eventfd's counter is full, so its reader will wake up anyway.
            os.eventfd_write(self.fd, 1)

    def close(self) -> None:
        os.close(self.fd)


def _segment_bytes(sq_bytes: int, cq_entries: int) -> int:
    return -(-(_HEADER_BYTES + sq_bytes + cq_entries * REPLY_BYTES) // 4096) * 4096


def _are_valid_sizes(sq_bytes: int, cq_entries: int) -> bool:
    return _MIN_RING_BYTES <= sq_bytes <= _MAX_RING_BYTES and sq_bytes % 64 == 0 and 16 <= cq_entries <= _MAX_REPLIES
