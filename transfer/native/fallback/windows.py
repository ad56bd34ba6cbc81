"""Tracks write windows, the byte ranges that peers are allowed to write. The endpoint's lock guards them and the writes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from kvferry.native.status import Status
from kvferry.transfer.native.fallback.copying import Words, hold
from kvferry.transfer.native.fallback.memory import Region

__all__ = ["ByteSet", "Window", "Windows"]


class ByteSet:
    """An immutable set of byte ranges. The extents may be unordered or overlapping, but must not overflow 64 bits."""

    def __init__(self, offsets: Words, lengths: Words) -> None:
        nonempty = lengths > 0
        starts = offsets[nonempty]
        order = np.argsort(starts, kind="stable")
        starts = starts[order]
        reach = np.maximum.accumulate((offsets + lengths)[nonempty][order]) if len(starts) else starts
        # Merge overlapping and adjacent ranges. In sorted order, a new merged range starts only where a range begins past the end
        # of all earlier ones.
        first = np.ones(len(starts), dtype=bool)
        first[1:] = starts[1:] > reach[:-1]
        last = np.ones(len(starts), dtype=bool)
        last[:-1] = first[1:]
        self._starts = starts[first]
        self._ends = reach[last]

    def holds(self, offsets: Words, lengths: Words) -> bool:
        """Return whether the set contains every byte of the extents, which must not overflow 64 bits."""
        nonempty = lengths > 0
        if not nonempty.any():
            return True
        starts = offsets[nonempty]
        ends = (offsets + lengths)[nonempty]
        runs = np.searchsorted(self._starts, starts, side="right")
        return bool(runs.all() and (ends <= self._ends[runs - 1]).all())


@dataclass(frozen=True, slots=True, eq=False)
class Window:
    epoch: int
    region: Region
    bytes: ByteSet


class Windows:
    """The byte ranges that peers may currently write (windows), by ID.

    Writes happen under the endpoint's lock, so none can be in progress when a window closes, and it is removed at once.
    """

    def __init__(self) -> None:
        self._open: dict[int, Window] = {}

    def open(self, window: int, epoch: int, region: Region, offsets: Words, lengths: Words) -> None:
        """Allow peers to write a set of byte ranges (a window).

        Raises ValueError if the window is already open or extends beyond its memory region.
        """
        if window in self._open:
            raise ValueError(f"window {window} is already open")
        if len(offsets) != len(lengths) or not hold(region.size, offsets, lengths):
            raise ValueError("the window extends beyond its region")
        self._open[window] = Window(epoch, region, ByteSet(offsets, lengths))

    def close(self, window: int) -> None:
        """Revoke peers' write access to a set of byte ranges (a window). Raises KeyError if it is not open."""
        del self._open[window]

    def epoch(self, window: int) -> int | None:
        """Return the generation number that a peer's writes to a window must carry, or None if the window is closed.

        A window is a set of byte ranges that peers may write, and ``window`` is its ID.
        """
        found = self._open.get(window)
        return None if found is None else found.epoch

    def find(self, window: int, epoch: int, region: int) -> Window | Status:
        """Look up the write window, the memory that a peer is allowed to write, that an incoming write names.

        Return an error status instead if that window is stale, or its memory region is deregistered or is not ``region``.
        """
        found = self._open.get(window)
        if found is None or found.epoch != epoch:
            return Status.STALE_WINDOW
        if found.region.closed:
            return Status.NOT_REGISTERED
        return found if found.region.number == region else Status.OUTSIDE_WINDOW

    def is_open(self, window: int, entry: Window) -> bool:
        """Return whether peers may still write to the byte ranges ``entry``, which :meth:`find` returned for ``window``."""
        return self._open.get(window) is entry and not entry.region.closed
