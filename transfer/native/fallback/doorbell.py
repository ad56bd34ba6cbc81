"""The shared-memory ring through which an engine announces ready KV pages to its sidecar, in pure Python.

``doorbell.hpp`` specifies the format. No lock is needed: an aligned store through a memoryview is a single machine store, and
memory fences order the accesses to a slot with the updates of the read and write positions. The consumer sleeps in short
intervals, so a lost wake-up delays it by at most one interval.
"""

from __future__ import annotations

import mmap
import os
import select
import struct
import time
import weakref

from kvferry.common.memfd import create_memfd, is_shrink_sealed, memory_fence, seal_size

__all__ = ["DEFAULT_CAPACITY", "Doorbell", "create_doorbell"]

DEFAULT_CAPACITY = 1 << 14

_MAGIC = int.from_bytes(b"KVFBELL1", "little")
_VERSION = 1
_MAX_CAPACITY = 1 << 24
_HEADER_BYTES = 4096
_PREAMBLE = struct.Struct("<QII")  # The header starts with the magic number, the version and the capacity.
# Byte offsets in the header.
_HEAD = 64
_TAIL = 128
_SLEEPING = 192
_RECORD = struct.Struct("<QIIIIII")
_MAX_SLEEP_SECONDS = 0.1
# The consumer polls the ring for this long after each entry before it sleeps, as the C++ implementation does. The producer then
# need not wake it for the next entry.
_LINGER_SECONDS = 2e-3
_POLL_SECONDS = 200e-6
_UINT64_MASK = (1 << 64) - 1


def create_doorbell(capacity: int = DEFAULT_CAPACITY) -> tuple[int, int]:
    """Create the shared-memory ring through which an engine tells its sidecar that KV pages are ready.

    The ring holds ``capacity`` messages. Returns its memfd and eventfd, which the caller must close.

    Raises:
        ValueError: ``capacity`` is not a power of two up to 2**24.
        OSError: The memory or a descriptor could not be allocated.
    """
    if not _is_valid_capacity(capacity):
        raise ValueError("doorbell capacity must be a power of two up to 2^24")
    ring_fd = create_memfd("kvferry-doorbell")
    try:
        os.ftruncate(ring_fd, _segment_bytes(capacity))
        os.posix_fallocate(ring_fd, 0, _segment_bytes(capacity))
        os.pwrite(ring_fd, _PREAMBLE.pack(_MAGIC, _VERSION, capacity), 0)
        seal_size(ring_fd)
        return ring_fd, os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    except OSError:
        os.close(ring_fd)
        raise


class Doorbell:
    """One end of the shared-memory ring through which an engine tells its sidecar that KV pages are ready.

    The ring has a single producer and a single consumer. The caller must still close ``ring_fd`` and ``event_fd``.

    Raises:
        ValueError: ``ring_fd`` is not a sealed memfd that holds a ring of this version.
    """

    def __init__(self, ring_fd: int, event_fd: int) -> None:
        try:
            sealed = is_shrink_sealed(ring_fd)
        except OSError:
            sealed = False
        if not sealed:
            raise ValueError("the doorbell descriptor must be a sealed memfd")
        start = os.pread(ring_fd, _PREAMBLE.size, 0)
        magic, version, capacity = _PREAMBLE.unpack(start) if len(start) == _PREAMBLE.size else (0, 0, 0)
        if (magic, version) != (_MAGIC, _VERSION) or not _is_valid_capacity(capacity):
            raise ValueError("the doorbell memfd holds no ring with a supported version and size")
        if os.fstat(ring_fd).st_size != _segment_bytes(capacity):
            raise ValueError("the doorbell memfd holds no ring with a supported version and size")
        mapping = mmap.mmap(ring_fd, _segment_bytes(capacity), mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self._memory = memoryview(mapping)
        self._head_word = self._memory[_HEAD : _HEAD + 8].cast("Q")
        self._tail_word = self._memory[_TAIL : _TAIL + 8].cast("Q")
        self._sleeping_word = self._memory[_SLEEPING : _SLEEPING + 4].cast("I")
        self._event = os.dup(event_fd)
        weakref.finalize(self, os.close, self._event).atexit = False
        # wake() uses an eventfd of its own, because the producer process could fill the shared one's counter, which would make
        # writes to it fail.
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._wake).atexit = False
        self._capacity: int = capacity
        # This side's own copy of the ring positions. It never reads them back from shared memory, which the peer can overwrite.
        self._head = self._head_word[0]
        self._tail = self._tail_word[0]
        # The time at which drain() last found entries in the ring. It polls for a short while after that before it sleeps.
        self._last_received = float("-inf")
        self._woken = False

    @property
    def capacity(self) -> int:
        """The maximum number of announcements that the ring holds."""
        return self._capacity

    def ring(self, push: int, first_layer: int, layers: int, first_token: int, tokens: int, kind: int) -> bool:
        """Announce to the consumer that some layers and tokens are ready, without blocking. Return False if the ring is full."""
        head = self._head
        # If the consumer has corrupted its read position (tail) to lie beyond the write position (head), the unsigned difference
        # is huge. The ring then appears full, and nothing is overwritten.
        if (head - self._tail_word[0]) & _UINT64_MASK >= self._capacity:
            return False
        memory_fence()
        offset = _HEADER_BYTES + (head & (self._capacity - 1)) * _RECORD.size
        _RECORD.pack_into(self._memory, offset, push, first_layer, layers, first_token, tokens, kind, 0)
        self._head = head = (head + 1) & _UINT64_MASK
        memory_fence()
        self._head_word[0] = head
        memory_fence()
        if self._sleeping_word[0]:
            # Clear the consumer's wake-up flag, so that a burst of records costs one system call. The consumer sets it before it
            # waits again.
            self._sleeping_word[0] = 0
            _signal_event(self._event)
        return True

    def drain(self, seconds: float) -> bytes:
        """Consume and return the engine's notifications of ready KV pages, in order and 32 bytes each.

        Wait up to ``seconds`` if there are none.

        Raises:
            RuntimeError: The engine has corrupted the write position of the shared ring buffer, which is then unusable.
        """
        taken = self._take()
        if taken:
            return taken
        until = time.monotonic() + seconds
        while True:
            now = time.monotonic()
            lingers = now - self._last_received < _LINGER_SECONDS
            if not lingers:
                self._sleeping_word[0] = 1
                memory_fence()
            taken = self._take()
            if taken or self._woken or now >= until:
                break
            if lingers:
                time.sleep(min(until - now, _POLL_SECONDS))
            else:
                self._sleep(min(until - now, _MAX_SLEEP_SECONDS))
        self._woken = False
        self._sleeping_word[0] = 0
        return taken

    def wake(self) -> None:
        """Interrupt the current or next wait in :meth:`drain`. Any thread of the consumer process may call this."""
        self._woken = True
        _signal_event(self._wake)

    def _sleep(self, seconds: float) -> None:
        poll = select.poll()
        for event in (self._event, self._wake):
            poll.register(event, select.POLLIN)
        for event, _ in poll.poll(seconds * 1e3):
            _clear_event(event)

    def _take(self) -> bytes:
        available = (self._head_word[0] - self._tail) & _UINT64_MASK
        if available > self._capacity:
            raise RuntimeError("corrupt doorbell: the ring's head is out of range")
        if not available:
            return b""
        memory_fence()
        start = self._tail & (self._capacity - 1)
        before_end = min(available, self._capacity - start)
        taken = self._slots(start, before_end) + self._slots(0, available - before_end)
        self._last_received = time.monotonic()
        self._tail = (self._tail + available) & _UINT64_MASK
        memory_fence()
        self._tail_word[0] = self._tail
        return taken

    def _slots(self, start: int, count: int) -> bytes:
        offset = _HEADER_BYTES + start * _RECORD.size
        return bytes(self._memory[offset : offset + count * _RECORD.size])


def _is_valid_capacity(capacity: int) -> bool:
    return 0 < capacity <= _MAX_CAPACITY and capacity & (capacity - 1) == 0


def _segment_bytes(capacity: int) -> int:
    return _HEADER_BYTES + capacity * _RECORD.size


def _signal_event(event: int) -> None:
    try:
        os.eventfd_write(event, 1)
    except BlockingIOError:
        return  # If the write would block, the eventfd's counter is full, so its reader will wake up anyway.


def _clear_event(event: int) -> None:
    try:
        os.eventfd_read(event)
    except BlockingIOError:
        return  # The eventfd was not signaled, so there is nothing to clear.
