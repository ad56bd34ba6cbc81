"""State machine that assigns staging slots to parts and completes jobs. Pure module: ``now`` is an argument.

A slot is reused only after both the device and the transport have finished with it. Gather and scatter pass through the same
states in a different order (see :data:`TRANSITIONS`). Jobs get slots round-robin, one part at a time. Each job ends exactly once,
after its last slot is released.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from kvferry.errors import InternalError
from kvferry.transfer.invariants import hold_true
from kvferry.transfer.native.status import Status
from kvferry.transfer.staged.parts import Part, Piece, carried_extents

__all__ = [
    "MAX_JOBS",
    "MAX_PIECES",
    "TRANSITIONS",
    "Command",
    "Copy",
    "DeviceFailure",
    "Direction",
    "Ended",
    "Recall",
    "SlotEvent",
    "SlotState",
    "Slots",
]

MAX_JOBS = 1024
"""Maximum number of active jobs."""
MAX_PIECES = 1 << 16
"""Maximum number of pieces waiting for a slot. A job that would exceed it is rejected, unless it is the only job."""


class Direction(Enum):
    """Direction of a staged transfer: GATHER is from the device to the peer, and SCATTER is from the peer to the device."""

    GATHER = "gather"
    SCATTER = "scatter"


class SlotState(Enum):
    FREE = auto()
    COPYING = auto()
    """The device is reading or writing the slot."""
    READY = auto()
    """The slot is waiting to be submitted to the transport."""
    CARRYING = auto()
    """The transport is sending from the slot or receiving into it."""
    LAST_COPY = auto()
    """The job was aborted during a device copy. The slot is freed when the copy finishes."""
    LAST_CARRY = auto()
    """The job was aborted during a transfer. The slot is freed when the transport releases it."""


class SlotEvent(Enum):
    TAKEN = auto()
    COPIED = auto()
    SUBMITTED = auto()
    CARRIED = auto()
    COPY_FAILED = auto()
    REFUSED = auto()
    LOST = auto()
    """The transfer failed, and the transport has released the slot."""
    ABANDONED = auto()


_D, _S, _E = Direction, SlotState, SlotEvent
TRANSITIONS: dict[tuple[Direction, SlotState, SlotEvent], SlotState] = {
    (_D.GATHER, _S.FREE, _E.TAKEN): _S.COPYING,
    (_D.GATHER, _S.COPYING, _E.COPIED): _S.READY,
    (_D.GATHER, _S.CARRYING, _E.CARRIED): _S.FREE,
    (_D.SCATTER, _S.FREE, _E.TAKEN): _S.READY,
    (_D.SCATTER, _S.CARRYING, _E.CARRIED): _S.COPYING,
    (_D.SCATTER, _S.COPYING, _E.COPIED): _S.FREE,
    **{
        (direction, state, event): after
        for direction in Direction
        for state, event, after in (
            (_S.READY, _E.SUBMITTED, _S.CARRYING),
            (_S.READY, _E.REFUSED, _S.FREE),
            (_S.READY, _E.ABANDONED, _S.FREE),
            (_S.COPYING, _E.COPY_FAILED, _S.FREE),
            (_S.COPYING, _E.ABANDONED, _S.LAST_COPY),
            (_S.CARRYING, _E.LOST, _S.FREE),
            (_S.CARRYING, _E.ABANDONED, _S.LAST_CARRY),
            (_S.LAST_COPY, _E.COPIED, _S.FREE),
            (_S.LAST_COPY, _E.COPY_FAILED, _S.FREE),
            (_S.LAST_CARRY, _E.CARRIED, _S.FREE),
            (_S.LAST_CARRY, _E.LOST, _S.FREE),
        )
    },
}


@dataclass(frozen=True, slots=True)
class DeviceFailure:
    """The result of a job whose device copy failed. ``why`` is the device's error message."""

    why: str


@dataclass(frozen=True, slots=True)
class Ended:
    """Notification that a job has ended and its memory is no longer accessed. ``nbytes`` counts its completed parts' bytes."""

    job: int
    end: Status | DeviceFailure
    nbytes: int


@dataclass(frozen=True, slots=True)
class Copy:
    """Command to start the device copy of a part."""

    part: Part


@dataclass(frozen=True, slots=True)
class Recall:
    """Command to cancel a part that has been submitted to the transport."""

    part: Part


Command = Copy | Recall | Ended


@dataclass(slots=True)
class _Job:
    number: int
    region: int
    pieces: Sequence[Piece]
    deadline: float
    num_assigned: int = 0
    live: set[int] = field(default_factory=set)
    done_bytes: int = 0
    end: Status | DeviceFailure | None = None
    """The reason why the job was aborted, or None."""

    @property
    def waiting(self) -> int:
        return 0 if self.end is not None else len(self.pieces) - self.num_assigned


class Slots:
    """Allocates ``slots`` staging slots of ``slot_bytes`` each to the jobs of one direction.

    Event methods return the commands to execute. An invalid event raises InternalError and changes nothing.
    """

    def __init__(self, direction: Direction, slots: int, slot_bytes: int) -> None:
        self._direction = direction
        self._slot_bytes = slot_bytes
        self._states = [SlotState.FREE] * slots
        self._free = deque(range(slots))
        self._parts: dict[int, Part] = {}
        self._jobs: dict[int, _Job] = {}
        self._job_queue: deque[int] = deque()
        self._num_waiting_pieces = 0
        self._last_number = 0

    @property
    def jobs(self) -> int:
        """The number of active jobs."""
        return len(self._jobs)

    def has_room(self, pieces: int) -> bool:
        """Return whether a job with the given number of pieces would be accepted now."""
        return not self._jobs or (len(self._jobs) < MAX_JOBS and self._num_waiting_pieces + pieces <= MAX_PIECES)

    def begin(self, job: int, region: int, pieces: Sequence[Piece], deadline: float) -> list[Command]:
        """Add a job. The caller must check :meth:`has_room` first."""
        if job in self._jobs or not self.has_room(len(pieces)):
            raise InternalError(f"staged job {job} cannot begin", why="its ID is in use or the queue is full")
        new_job = self._jobs[job] = _Job(job, region, pieces, deadline)
        if not pieces:
            return self._finish_if_done(new_job)
        self._job_queue.append(job)
        self._num_waiting_pieces += len(pieces)
        return []

    def advance(self, now: float) -> list[Command]:
        """Abort expired jobs and assign free slots to waiting jobs."""
        commands: list[Command] = []
        for job in [job for job in self._jobs.values() if job.deadline <= now and job.end is None]:
            commands += self._abort(job, Status.DEADLINE)
        while self._free and self._job_queue:
            part = self._assign_slot(self._jobs[self._job_queue.popleft()])
            if self._direction is Direction.GATHER:
                commands.append(Copy(part))
        return commands

    def next_ready(self) -> Part | None:
        """Return the oldest part that is ready for the transport, or None."""
        return next((part for part in self._parts.values() if self._states[part.slot] is SlotState.READY), None)

    def copied(self, number: int) -> list[Command]:
        """Record that a part's device copy has finished."""
        return self._step(number, SlotEvent.COPIED)

    def copy_failed(self, number: int, why: str) -> list[Command]:
        """Record that a part's device copy failed and that the device no longer accesses its slot."""
        return self._fail(number, SlotEvent.COPY_FAILED, DeviceFailure(why))

    def submitted(self, number: int) -> list[Command]:
        """Record that the transport accepted a part."""
        return self._step(number, SlotEvent.SUBMITTED)

    def refused(self, number: int, status: Status) -> list[Command]:
        """Record that the transport permanently rejected a part, which fails its job."""
        return self._fail(number, SlotEvent.REFUSED, status)

    def carried(self, number: int, status: Status) -> list[Command]:
        """Record that the transport has finished a part with ``status`` and released its slot."""
        if status != Status.OK:
            return self._fail(number, SlotEvent.LOST, status)
        commands = self._step(number, SlotEvent.CARRIED)
        part = self._parts.get(number)
        if part is not None:  # A scatter still has to copy the slot to the device.
            commands.append(Copy(part))
        return commands

    def cancel(self, job: int) -> list[Command]:
        """Cancel a job, unless it has already ended or been aborted."""
        found = self._jobs.get(job)
        return [] if found is None or found.end is not None else self._abort(found, Status.CANCELLED)

    def check_invariants(self) -> None:
        """Raise AssertionError if the internal state is inconsistent."""
        held = [part.slot for part in self._parts.values()]
        free = [slot for slot, state in enumerate(self._states) if state is SlotState.FREE]
        hold_true(sorted(self._free) == free, "the free list matches the slot states")
        hold_true(sorted([*held, *free]) == list(range(len(self._states))), "each slot is free or holds one part")
        active_parts = [number for job in self._jobs.values() for number in job.live]
        hold_true(sorted(active_parts) == sorted(self._parts), "each part belongs to one job that has not ended")
        waiting = [job.number for job in self._jobs.values() if job.waiting]
        hold_true(sorted(self._job_queue) == sorted(waiting), "each job that waits for slots is queued once")
        hold_true(self._num_waiting_pieces == sum(job.waiting for job in self._jobs.values()), "waiting pieces are counted")
        hold_true(all(job.live or job.waiting for job in self._jobs.values()), "every active job has outstanding work")
        for part in self._parts.values():
            aborted = self._jobs[part.job].end is not None
            draining = self._states[part.slot] in (SlotState.LAST_COPY, SlotState.LAST_CARRY)
            hold_true(aborted == draining, "a slot is draining if and only if its job was aborted")

    def _assign_slot(self, job: _Job) -> Part:
        slot = self._free[0]
        self._transition(slot, SlotEvent.TAKEN)
        self._free.popleft()
        piece = job.pieces[job.num_assigned]
        self._last_number += 1
        local, remote, lengths = carried_extents(piece, slot * self._slot_bytes)
        part = Part(
            number=self._last_number,
            job=job.number,
            index=job.num_assigned,
            count=len(job.pieces),
            region=job.region,
            slot=slot,
            piece=piece,
            local_offsets=local,
            remote_offsets=remote,
            lengths=lengths,
            deadline=job.deadline,
        )
        job.num_assigned += 1
        self._num_waiting_pieces -= 1
        job.live.add(part.number)
        self._parts[part.number] = part
        if job.waiting:
            self._job_queue.append(job.number)
        return part

    def _step(self, number: int, event: SlotEvent) -> list[Command]:
        part = self._get_part(number)
        if self._transition(part.slot, event) is not SlotState.FREE:
            return []
        job = self._jobs[part.job]
        if job.end is None:
            job.done_bytes += part.piece.nbytes
        return self._release(part)

    def _fail(self, number: int, event: SlotEvent, why: Status | DeviceFailure) -> list[Command]:
        part = self._get_part(number)
        self._transition(part.slot, event)
        job = self._jobs[part.job]
        commands = self._release(part, keep_job=job.end is None)
        return commands if job.end is not None else self._abort(job, why)

    def _abort(self, job: _Job, why: Status | DeviceFailure) -> list[Command]:
        if job.waiting:
            self._job_queue.remove(job.number)
            self._num_waiting_pieces -= job.waiting
        job.end = why
        commands: list[Command] = []
        for part in [self._parts[number] for number in sorted(job.live)]:
            in_flight = self._states[part.slot] is SlotState.CARRYING
            if self._transition(part.slot, SlotEvent.ABANDONED) is SlotState.FREE:
                self._release(part, keep_job=True)
            elif in_flight:
                commands.append(Recall(part))
        return commands + self._finish_if_done(job)

    def _release(self, part: Part, keep_job: bool = False) -> list[Command]:
        """Free the slot of ``part``. Unless ``keep_job`` is set, end its job if no work remains."""
        del self._parts[part.number]
        self._free.append(part.slot)
        job = self._jobs[part.job]
        job.live.remove(part.number)
        return [] if keep_job else self._finish_if_done(job)

    def _finish_if_done(self, job: _Job) -> list[Command]:
        """Remove the job and return its :class:`Ended` command if it has no outstanding parts."""
        if job.live or job.waiting:
            return []
        del self._jobs[job.number]
        return [Ended(job.number, Status.OK if job.end is None else job.end, job.done_bytes)]

    def _get_part(self, number: int) -> Part:
        part = self._parts.get(number)
        if part is None:
            raise InternalError(f"no slot holds the staged part {number}")
        return part

    def _transition(self, slot: int, event: SlotEvent) -> SlotState:
        state = self._states[slot]
        after = TRANSITIONS.get((self._direction, state, event))
        if after is None:
            raise InternalError(
                f"slot {slot} of a {self._direction.value} ring is {state.name}",
                why=f"event {event.name} is invalid in this state",
            )
        self._states[slot] = after
        return after
