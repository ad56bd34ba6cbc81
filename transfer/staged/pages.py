"""Entry point for staged transfers in one direction through one ring.

A gather copies each part from the device into a slot and then submits the slot to the transport. A scatter first has the
transport fill the slot, by a local READ or a remote WRITE, and then copies it to the device. Each direction needs its own ring:
with a shared one, two nodes sending to each other could deadlock on slots.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from kvferry.transfer.native.status import Status
from kvferry.transfer.staged.device import CopyQueue, DeviceCopier, Mark
from kvferry.transfer.staged.parts import Part, cut, inside, overlap
from kvferry.transfer.staged.slots import Command, Copy, Direction, Ended, Recall, Slots

if TYPE_CHECKING:
    import torch

__all__ = ["SLOT_BYTES", "StagedPages"]

SLOT_BYTES = 4 << 20
"""Suggested slot size. Copying it takes an estimated 0.2 ms at 25 GB/s, far longer than launching the three operations."""

Integers = npt.NDArray[np.int64] | npt.NDArray[np.uint64]


class StagedPages:
    """Runs transfer jobs between device memory and a transport through a staging ring.

    Not thread-safe. Methods block only in :meth:`close` and after a device failure. The caller must keep the regions, the ring
    and its registration alive until :meth:`close` returns.

    Args:
        direction: Whether to send (gather) or receive (scatter).
        memory: Device regions, indexed from 0.
        ring: Pinned uint8 buffer that the caller has registered with the transport.
        slots: Number of slots in the ring. At least 2, so that a device copy can overlap a transfer.
        queue: Runs the device copies.
        submit: Passes a part to the transport; its ``local_offsets`` refer to the ring. After OK, the caller must call
            :meth:`carried` exactly once, and never from within ``submit``. After BUSY, a later :meth:`poll` retries the part. Any
            other status fails the job.
        recall: Cancels a submitted part. The caller must still call :meth:`carried` once the transport releases the slot.

    Raises:
        ValueError: The ring cannot be divided into ``slots`` slots, or the regions are invalid.
    """

    def __init__(
        self,
        direction: Direction,
        memory: Sequence[torch.Tensor],
        ring: npt.NDArray[np.uint8],
        slots: int,
        queue: CopyQueue,
        submit: Callable[[Part], Status],
        recall: Callable[[Part], None],
    ) -> None:
        if slots < 2 or ring.ndim != 1 or len(ring) % (slots * 8) or not len(ring):
            raise ValueError(
                f"cannot split a ring of {len(ring)} bytes into {slots} slots: need 2 or more, each a multiple of 8 bytes"
            )
        self._slot_bytes = len(ring) // slots
        self._copier = DeviceCopier(memory, ring, self._slot_bytes)
        self._copy = self._copier.gather if direction is Direction.GATHER else self._copier.scatter
        self._direction = direction
        self._slots = Slots(direction, slots, self._slot_bytes)
        self._queue = queue
        self._submit = submit
        self._cancel_part = recall
        self._copying: deque[tuple[Part, Mark]] = deque()
        self._start_events: dict[int, Mark] = {}
        self._ended: list[Ended] = []

    @property
    def jobs(self) -> int:
        """The number of started jobs whose completion :meth:`poll` has not returned yet."""
        return self._slots.jobs + len(self._ended)

    def start(
        self,
        job: int,
        region: int,
        device_offsets: Integers,
        remote_offsets: Integers,
        lengths: Integers,
        deadline: float = float("inf"),
        after: Mark | None = None,
    ) -> Status:
        """Start a transfer job. If it is accepted, :meth:`poll` reports its completion exactly once.

        Args:
            job: An unused job ID chosen by the caller.
            region: Index of the device region.
            device_offsets: Byte offset of each extent in the device region.
            remote_offsets: Byte offset of each extent in the peer's memory.
            lengths: Byte length of each extent.
            deadline: Time after which no new work starts. Completion still waits for running device copies and for the transport,
                which receives the deadline with each part.
            after: Event that the device copies wait for. The engine records it after writing the pages (gather) or after last
                reading them (scatter).

        Returns:
            OK if accepted. Otherwise NOT_REGISTERED (unknown region), OUT_OF_RANGE, OVERLAP (of destination extents) or BUSY
            (queue full).
        """
        size = self._copier.region_bytes(region)
        if size is None:
            return Status.NOT_REGISTERED
        device, remote, sizes = (np.asarray(each).astype(np.int64) for each in (device_offsets, remote_offsets, lengths))
        if not len(device) == len(remote) == len(sizes) or not inside(device, sizes, size):
            return Status.OUT_OF_RANGE
        if overlap(device if self._direction is Direction.SCATTER else remote, sizes):
            return Status.OVERLAP
        pieces = cut(device, remote, sizes, self._slot_bytes)
        if not self._slots.has_room(len(pieces)):
            return Status.BUSY
        commands = self._slots.begin(job, region, pieces, deadline)
        if after is not None and pieces:
            self._start_events[job] = after
        self._execute(commands)
        return Status.OK

    def carried(self, number: int, status: Status) -> None:
        """Report that the transport has finished part ``number`` and released its slot. OK means that all bytes arrived."""
        self._execute(self._slots.carried(number, status))

    def cancel(self, job: int) -> None:
        """Cancel a job. :meth:`poll` reports its completion once the device and the transport have released its slots."""
        self._execute(self._slots.cancel(job))

    def poll(self, now: float) -> list[Ended]:
        """Advance all jobs and return those that have ended. ``now`` is in seconds, on the same clock as the deadlines."""
        self._poll_copies()
        self._execute(self._slots.advance(now))
        while (part := self._slots.next_ready()) is not None:
            status = self._submit(part)
            if status == Status.BUSY:
                break
            accepted = status == Status.OK
            self._execute(self._slots.submitted(part.number) if accepted else self._slots.refused(part.number, status))
        ended, self._ended = self._ended, []
        return ended

    def close(self) -> None:
        """Wait until the device stops accessing the ring and regions. The caller must end any parts still in the transport."""
        self._queue.drain()

    def _poll_copies(self) -> None:
        while self._copying:
            part, event = self._copying[0]
            try:
                finished = event.query()
            except RuntimeError as error:
                self._copying.popleft()
                self._fail_copy(part, error)
                continue
            if not finished:
                return
            self._copying.popleft()
            self._execute(self._slots.copied(part.number))

    def _execute(self, commands: list[Command]) -> None:
        for command in commands:
            match command:
                case Copy(part):
                    self._start_copy(part)
                case Recall(part):
                    self._cancel_part(part)
                case Ended():
                    self._start_events.pop(command.job, None)
                    self._ended.append(command)

    def _start_copy(self, part: Part) -> None:
        try:
            event = self._queue.run(lambda: self._copy(part), self._start_events.get(part.job))
        except RuntimeError as error:
            self._fail_copy(part, error)
            return
        self._copying.append((part, event))

    def _fail_copy(self, part: Part, error: RuntimeError) -> None:
        """Drain the device queue and then fail the part's copy. If the device is lost, fail all pending copies."""
        failed = [part]
        try:
            self._queue.drain()
        except RuntimeError:  # The device is lost, so none of its work is still running.
            failed += [other for other, _ in self._copying]
            self._copying.clear()
        for failed_part in failed:
            self._execute(self._slots.copy_failed(failed_part.number, str(error)))
