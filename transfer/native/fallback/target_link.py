"""Transport-independent state of an inbound link: admits writes, tracks their arrival and reports disconnection."""

from __future__ import annotations

import numpy as np

from kvferry.native.status import EventKind, Status
from kvferry.transfer.native.fallback.arrivals import Arrivals
from kvferry.transfer.native.fallback.copying import Words, hold
from kvferry.transfer.native.fallback.frames import Command, MalformedError
from kvferry.transfer.native.fallback.hub import Hub, event
from kvferry.transfer.native.fallback.windows import Window

__all__ = ["ServedLink", "columns"]

_PRUNE_AT = 256


def columns(body: bytes | bytearray, command: Command, width: int) -> list[Words]:
    """Parse the table of byte ranges in a peer's command, and return one array per column.

    ``body`` has one row of ``width`` uint64 values for each range. The last column is the range's length.

    Raises:
        MalformedError: ``body`` is too short, or the lengths do not add up to ``command.nbytes``.
    """
    if len(body) < 8 * width * command.count:
        raise MalformedError(f"a command body of {len(body)} bytes is too short for {command.count} extents")
    table = np.frombuffer(body, dtype=np.uint64, count=width * command.count).reshape(-1, width)
    lengths = table[:, -1]
    # The lengths come from the peer. Check the largest one first, so that their 64-bit sum cannot overflow.
    if (len(lengths) and int(lengths.max()) > command.nbytes) or int(lengths.sum()) != command.nbytes:
        raise MalformedError(f"extent lengths do not add up to the declared {command.nbytes} bytes")
    return [np.ascontiguousarray(table[:, field]) for field in range(width)]


class ServedLink:
    """Base class for the target side of shared-memory and TCP links. All methods require the hub's lock."""

    def __init__(self, hub: Hub, number: int) -> None:
        self.hub = hub
        self.number = number
        self.ended = False
        self._arrivals = Arrivals()
        self._written_windows: dict[int, int] = {}
        self._prune_at = _PRUNE_AT

    def admit(self, command: Command, to: Words, lengths: Words) -> Window | Status:
        """Check that a peer may write to the offsets ``to``, before one part of its batched write is stored.

        Returns:
            The memory window that is open to the peer, if the data should be stored. Call :meth:`finish` after storing it.
                Otherwise the status to reply with: an error, or OK if this part has already arrived.

        Raises:
            MalformedError: The part is inconsistent with the rest of its batch.
        """
        known = self.known(command)
        if known is not None:
            return known
        window = self._find(command, to, lengths)
        if isinstance(window, Status):
            self.hub.refused[window] += 1
            self._arrivals.refused(command, window)
            return window
        self._track_window(command.window, command.epoch)
        return window

    def known(self, command: Command) -> Status | None:
        """Check whether to skip one chunk of a peer's write, because it is a duplicate or the write has already failed.

        Return the status to reply with if so, or None if the chunk must be stored. Raises MalformedError if the chunk is
        inconsistent with the rest of the write.
        """
        return self._arrivals.begin(command)

    def finish(self, command: Command, status: Status) -> None:
        """Record whether one part (slice) of a peer's write was stored, and emit an ARRIVED event if the write is complete."""
        if status is not Status.OK:
            self._arrivals.refused(command, status)
            return
        nbytes = self._arrivals.landed(command)
        if nbytes is not None:
            self.hub.tell(event(EventKind.ARRIVED, self.number, command.window, command.epoch, command.tag, nbytes))

    def note(self, data: bytes) -> None:
        self.hub.tell(event(EventKind.NOTE, self.number, data=data))

    def tell_end(self, status: Status, why: str) -> None:
        """Report that this inbound link has ended. Call this only once.

        It emits a PEER_LOST event for each destination (write window) that the peer has written to and that is still open,
        because its data may be incomplete. A LINK_ENDED event follows.
        """
        self.ended = True
        for window, epoch in self._written_windows.items():
            if self.hub.windows.epoch(window) == epoch:
                self.hub.tell(event(EventKind.PEER_LOST, self.number, window, epoch, status=status))
        self._written_windows.clear()
        self.hub.tell(event(EventKind.LINK_ENDED, self.number, status=status, data=why.encode()))

    def _find(self, command: Command, to: Words, lengths: Words) -> Window | Status:
        region = self.hub.regions.get(command.region)
        if region is None or region.closed:
            return Status.NOT_REGISTERED
        if not hold(region.size, to, lengths):
            return Status.OUT_OF_RANGE
        window = self.hub.windows.find(command.window, command.epoch, command.region)
        if isinstance(window, Status) or window.bytes.holds(to, lengths):
            return window
        return Status.OUTSIDE_WINDOW

    def _track_window(self, window: int, epoch: int) -> None:
        self._written_windows[window] = epoch
        if len(self._written_windows) >= self._prune_at:
            live = self.hub.windows
            self._written_windows = {
                number: epoch for number, epoch in self._written_windows.items() if live.epoch(number) == epoch
            }
            self._prune_at = 2 * len(self._written_windows) + _PRUNE_AT
