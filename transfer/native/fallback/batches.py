"""Splits a link's batched reads and writes into parts of bounded size (slices), and schedules and tracks them. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from kvferry.native.status import Status, TrafficNumber, Verb
from kvferry.transfer.native.fallback.copying import Words
from kvferry.transfer.native.fallback.frames import SLICE_BYTES, SLICE_EXTENTS, MalformedError
from kvferry.transfer.native.fallback.memory import Region
from kvferry.transfer.native.fallback.ring import OP_SLOTS

__all__ = ["Batch", "Batches", "Completion", "Job", "overlap"]

_MAX_BATCHES = 1024
_MAX_EXTENTS = 1 << 20
_LOWER_CLASS_PERIOD = 16
"""Every 16th part of a transfer (slice) that a link sends is taken from a lower-priority traffic class, so that none starves."""
_LOWEST_CLASS_PERIOD = 4 * _LOWER_CLASS_PERIOD
"""Every 64th part of a transfer (slice) that a link sends is taken from the lowest-priority traffic class.

Under full load, the three classes thus get 60, 3 and 1 of every 64 slices.
"""

Completion = tuple[int, Status, int, float]
"""(batch ID, status, bytes transferred or 0 on failure, seconds since submission)."""


def overlap(offsets: Words, lengths: Words) -> bool:
    """Return whether any two of the extents overlap. All extents must be non-empty."""
    order = np.argsort(offsets, kind="stable")
    starts = offsets[order]
    ends = (offsets + lengths)[order]
    return bool((starts[1:] < ends[:-1]).any())


class Batch:
    """The non-empty extents of one ``Link.submit`` call, split into slices, and their progress."""

    def __init__(
        self,
        number: int,
        verb: Verb,
        traffic: TrafficNumber,
        window: int,
        epoch: int,
        tag: bytes,
        local: Region,
        remote_region: int,
        local_offsets: Words,
        remote_offsets: Words,
        lengths: Words,
        deadline: float,
        begun: float,
    ) -> None:
        self.number = number
        self.verb = verb
        self.traffic = traffic
        self.window = window
        self.epoch = epoch
        self.tag = tag
        self.local = local
        self.remote_region = remote_region
        self.deadline = deadline
        self.begun = begun
        self.nbytes = int(lengths.sum())
        self._local, self._remote, self._lengths = _split_extents(local_offsets, remote_offsets, lengths)
        self._bounds = _bounds(self._lengths)
        self.op = 0
        self.next = 0
        self.again: deque[int] = deque()
        self.answered = 0
        self.on_way = 0
        self.failed = Status.OK
        self.complete = False

    @property
    def count(self) -> int:
        return len(self._lengths)

    @property
    def slices(self) -> int:
        return len(self._bounds) - 1

    @property
    def has_slices(self) -> bool:
        return not self.complete and self.failed is Status.OK and (self.next < self.slices or bool(self.again))

    def extents(self, number: int) -> tuple[Words, Words, Words]:
        """Return the local offsets, remote offsets and lengths of the byte ranges in one part (slice) of this batch."""
        rows = slice(self._bounds[number], self._bounds[number + 1])
        return self._local[rows], self._remote[rows], self._lengths[rows]

    def slice_bytes(self, number: int) -> int:
        return int(self._lengths[self._bounds[number] : self._bounds[number + 1]].sum())


class Job(NamedTuple):
    """The unit that a link schedules and sends: one part of bounded size (a slice) of a batched read or write."""

    batch: Batch
    slice: int


class Batches:
    """Queues the batches of transfer operations on a connection to a peer, and calls ``told(batch)`` as each completes."""

    def __init__(self, told: Callable[[Batch], None]) -> None:
        self._on_complete = told
        self._by_number: dict[int, Batch] = {}
        self._by_op: dict[int, Batch] = {}
        self._queues: tuple[deque[Batch], ...] = tuple(deque() for _ in TrafficNumber)
        self._in_flight: set[tuple[int, int]] = set()
        self._slots: set[int] = set()
        self._next_op = 1
        self._num_taken = 0
        self._num_extents = 0
        self._completions: list[Completion] = []

    @property
    def has_completions(self) -> bool:
        return bool(self._completions)

    @property
    def next_deadline(self) -> float:
        return min((batch.deadline for batch in self._by_number.values()), default=math.inf)

    def completions(self) -> list[Completion]:
        taken = self._completions
        self._completions = []
        return taken

    def add(self, batch: Batch) -> Status:
        """Queue a batch and return OK, or return BUSY if the queue is full. Raises ValueError if its ID is in use."""
        if batch.number in self._by_number:
            raise ValueError(f"batch {batch.number} is already in flight")
        if self._by_number and (len(self._by_number) >= _MAX_BATCHES or self._num_extents + batch.count > _MAX_EXTENTS):
            return Status.BUSY
        self._by_number[batch.number] = batch
        self._num_extents += batch.count
        batch.local.users += 1
        if batch.deadline <= batch.begun:
            self._complete(batch, Status.DEADLINE, batch.begun)
        elif batch.slices:
            self._queues[batch.traffic].append(batch)
        else:
            self._complete(batch, Status.OK, batch.begun)
        return Status.OK

    def take(self, may: Callable[[Batch], bool] = lambda batch: True) -> Job | None:
        """Choose the next part (slice) of a queued batch to transfer, mark it as in flight and return it.

        Only batches for which ``may`` returns True are considered. Return None if there is nothing to transfer.
        """
        self._num_taken += 1
        first = 2 if self._num_taken % _LOWEST_CLASS_PERIOD == 0 else 1 if self._num_taken % _LOWER_CLASS_PERIOD == 0 else 0
        for queue in (*self._queues[first:], *reversed(self._queues[:first])):
            for _ in range(len(queue)):
                batch = queue.popleft()
                if not batch.has_slices:
                    continue
                if not may(batch) or not (batch.op or self._assign_op(batch)):
                    queue.append(batch)
                    continue
                number = batch.again.popleft() if batch.again else batch.next
                batch.next = max(batch.next, number + 1)
                batch.on_way += 1
                self._in_flight.add((batch.op, number))
                if batch.has_slices:
                    queue.append(batch)
                return Job(batch, number)
        return None

    def has_slices(self, may: Callable[[Batch], bool]) -> bool:
        return any(batch.has_slices and may(batch) for queue in self._queues for batch in queue)

    def put_back(self, job: Job, now: float) -> None:
        """Requeue part of a batch that was not sent or whose TCP connection failed. It is retried unless the batch has ended."""
        batch = job.batch
        was_queued = batch.has_slices
        self._clear_in_flight(job)
        batch.again.appendleft(job.slice)
        if batch.has_slices and not was_queued:
            self._queues[batch.traffic].appendleft(batch)
        self._complete_if_done(batch, now)

    def of(self, op: int, number: int) -> Batch:
        """Return the batch of reads or writes to which a peer's reply belongs.

        A batch is sent in slices, and the reply names the batch's ID, ``op``, and the slice's ``number``. Raises MalformedError
        if that slice is not in flight.
        """
        if (op, number) not in self._in_flight:
            raise MalformedError(f"received a reply for slice {number} of batch {op}, which is not in flight")
        return self._by_op[op]

    def answer(self, op: int, number: int, status: Status, now: float) -> Batch:
        """Record the peer's reply to part ``number`` of the batched read or write ``op``, and return that batch.

        Raises MalformedError if that part is not in flight.
        """
        batch = self.of(op, number)
        self._clear_in_flight(Job(batch, number))
        batch.answered += 1
        if batch.failed is Status.OK:
            batch.failed = status
        self._complete_if_done(batch, now)
        return batch

    def give_up(self, number: int, status: Status, now: float) -> Batch | None:
        """Abort a batch, completing it with ``status`` immediately. Return it, or None if it is not pending."""
        batch = self._by_number.get(number)
        if batch is not None:
            self._complete(batch, status, now)
            self._release_op(batch)
        return batch

    def expired(self, now: float) -> list[int]:
        return [number for number, batch in self._by_number.items() if batch.deadline <= now]

    def lose(self, status: Status, now: float) -> None:
        """Complete every pending batch with ``status``, because no more replies can arrive."""
        for batch in list(self._by_number.values()):
            self._complete(batch, status, now)
        self._by_op.clear()
        self._in_flight.clear()
        self._slots.clear()

    def _assign_op(self, batch: Batch) -> bool:
        """Give a batch its ID on the wire. Return False if OP_SLOTS batches are already in flight.

        Over shared memory, the sender cancels a batch by writing its ID into entry ``ID % OP_SLOTS`` of a table that the receiver
        checks. IDs whose entry belongs to a batch in flight are skipped, so that one cancellation cannot overwrite another.
        """
        if len(self._slots) == OP_SLOTS:
            return False
        while self._next_op % OP_SLOTS in self._slots:
            self._next_op += 1
        batch.op = self._next_op
        self._next_op += 1
        self._slots.add(batch.op % OP_SLOTS)
        self._by_op[batch.op] = batch
        return True

    def _clear_in_flight(self, job: Job) -> None:
        job.batch.on_way -= 1
        self._in_flight.discard((job.batch.op, job.slice))

    def _complete_if_done(self, batch: Batch, now: float) -> None:
        if not batch.complete:
            if batch.failed is not Status.OK:
                if not batch.on_way:
                    self._complete(batch, batch.failed, now)
            elif batch.answered == batch.slices:
                self._complete(batch, Status.OK, now)
        self._release_op(batch)

    def _release_op(self, batch: Batch) -> None:
        """Free the ID that identifies ``batch`` to the peer, if the batch is complete and no reply to it is outstanding."""
        if batch.complete and not batch.on_way and self._by_op.pop(batch.op, None) is not None:
            self._slots.discard(batch.op % OP_SLOTS)

    def _complete(self, batch: Batch, status: Status, now: float) -> None:
        batch.complete = True
        batch.local.users -= 1
        del self._by_number[batch.number]
        self._num_extents -= batch.count
        moved = batch.nbytes if status is Status.OK else 0
        self._completions.append((batch.number, status, moved, max(0.0, now - batch.begun)))
        self._on_complete(batch)


def _split_extents(local: Words, remote: Words, lengths: Words) -> tuple[Words, Words, Words]:
    """Split the byte ranges that exceed the maximum size of a slice, the unit in which a link schedules and sends data."""
    if not len(lengths) or int(lengths.max()) <= SLICE_BYTES:
        return local, remote, lengths
    piece = np.uint64(SLICE_BYTES)
    pieces = ((lengths + piece - np.uint64(1)) // piece).astype(np.int64)
    first = np.cumsum(pieces) - pieces
    skipped = (np.arange(pieces.sum()) - np.repeat(first, pieces)).astype(np.uint64) * piece
    return (
        np.repeat(local, pieces) + skipped,
        np.repeat(remote, pieces) + skipped,
        np.minimum(np.repeat(lengths, pieces) - skipped, piece),
    )


def _bounds(lengths: Words) -> list[int]:
    """Group a batch's byte ranges into parts of bounded size (slices), and return the boundaries as indices into ``lengths``.

    Slice i consists of the ranges from ``result[i]`` up to, but not including, ``result[i + 1]``.
    """
    ends = np.cumsum(lengths.astype(np.int64))
    bounds = [0]
    while bounds[-1] < len(lengths):
        at = bounds[-1]
        done = int(ends[at - 1]) if at else 0
        fit = int(np.searchsorted(ends, done + SLICE_BYTES, side="right"))
        bounds.append(min(fit, at + SLICE_EXTENTS))
    return bounds
