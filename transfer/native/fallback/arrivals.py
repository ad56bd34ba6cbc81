"""Tracks which parts (slices) of a peer's batched writes have arrived. Performs no I/O.

After one TCP connection of a link fails, the sender may retransmit slices that have already arrived. The receiver recognizes them
by batch ID (``op``) and slice index. It remembers only the most recent batches. That suffices because the sender retransmits only
unacknowledged batches, and limits their number to a small fraction of that history.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.native.status import Status
from kvferry.transfer.native.fallback.frames import Command, MalformedError
from kvferry.transfer.native.fallback.ring import OP_SLOTS

__all__ = ["Arrivals"]

_HISTORY_SIZE = 16 * OP_SLOTS

_MAX_BITMAP_BYTES = 64 << 20


@dataclass(slots=True)
class _BatchProgress:
    """Tracks which parts (slices) of one incoming batched write have arrived.

    The bitmap ``seen`` has one bit per slice, and is freed when the write completes or fails.
    """

    op: int
    identity: tuple[int, int, int, bytes]
    num_missing: int
    seen: bytearray
    nbytes: int = 0
    failed: Status = Status.OK


def _identity(command: Command) -> tuple[int, int, int, bytes]:
    return command.slices, command.window, command.epoch, command.tag


class Arrivals:
    """Tracks which parts (slices) of one peer's batched writes have arrived, to detect completion and duplicates.

    Call :meth:`begin` for every WRITE command, and :meth:`landed` once its payload is stored.
    """

    def __init__(self) -> None:
        # The progress of recent incoming writes. The key is the sender's batch ID modulo _HISTORY_SIZE, so new entries replace
        # old ones.
        self._batches: dict[int, _BatchProgress] = {}
        self._bitmap_bytes = 0

    def begin(self, command: Command) -> Status | None:
        """Check one incoming part (slice) of a batched write, and return None if its payload should be stored.

        Otherwise return the status to reply with: OK for a duplicate, or the error with which the batch has already failed.

        Raises:
            MalformedError: The slices of a batch disagree, or too many slices are in flight.
        """
        identity = _identity(command)
        slot = command.op % _HISTORY_SIZE
        progress = self._batches.get(slot)
        if progress is not None and progress.op > command.op:
            # This is a late retransmission of part of a write that was acknowledged long ago. Acknowledge it again without
            # storing it.
            return Status.OK
        if progress is None or progress.op != command.op:
            if progress is not None:
                self._free_bitmap(progress)
            progress = _BatchProgress(command.op, identity, command.slices, bytearray(-(-command.slices // 8)))
            self._bitmap_bytes += len(progress.seen)
            if self._bitmap_bytes > _MAX_BITMAP_BYTES:
                raise MalformedError("the initiator has too many slices in flight")
            self._batches[slot] = progress
        elif progress.identity != identity:
            raise MalformedError(f"slices of batch {command.op} disagree on window, epoch, tag or slice count")
        if progress.failed is not Status.OK:
            return progress.failed
        if not progress.num_missing or progress.seen[command.slice // 8] >> command.slice % 8 & 1:
            return Status.OK
        return None

    def landed(self, command: Command) -> int | None:
        """Record that one part of a batched write is stored. Return the batch's bytes if it is now complete, else None."""
        progress = self._find(command)
        if progress is None or not progress.num_missing or progress.failed is not Status.OK:
            return None
        byte, bit = divmod(command.slice, 8)
        # A retransmission on another TCP connection can deliver the same part of a write twice. Count it only once.
        if progress.seen[byte] >> bit & 1:
            return None
        progress.seen[byte] |= 1 << bit
        progress.num_missing -= 1
        progress.nbytes += command.nbytes
        if progress.num_missing:
            return None
        self._free_bitmap(progress)
        return progress.nbytes

    def refused(self, command: Command, status: Status) -> None:
        """Record that one part of a batched write was rejected, so that its other parts are rejected with the same ``status``."""
        progress = self._find(command)
        if progress is not None and progress.num_missing:
            progress.failed = status
            self._free_bitmap(progress)

    def _find(self, command: Command) -> _BatchProgress | None:
        """Return the progress of the incoming batched write that ``command`` is part of, or None if it is unknown.

        Only the most recent writes are remembered.
        """
        progress = self._batches.get(command.op % _HISTORY_SIZE)
        return progress if progress is not None and (progress.op, progress.identity) == (command.op, _identity(command)) else None

    def _free_bitmap(self, progress: _BatchProgress) -> None:
        self._bitmap_bytes -= len(progress.seen)
        progress.seen = bytearray()
