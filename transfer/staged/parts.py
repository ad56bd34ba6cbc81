"""Split a staged job into slot-sized parts and compute the row indices for gathering them. Pure module.

A part's pages are packed into its slot in job order. The part therefore needs one contiguous copy over the bus, and pages that
are adjacent on the peer merge into one transport extent.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

__all__ = ["Offsets", "Part", "Piece", "carried_extents", "cut", "inside", "overlap", "rows"]

Offsets = npt.NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    """The device extents that fit in one slot, with their offsets on the peer. All arrays have the same length."""

    device_offsets: Offsets
    remote_offsets: Offsets
    lengths: Offsets
    nbytes: int


@dataclass(frozen=True, slots=True, eq=False)
class Part:
    """A :class:`Piece` that has been assigned to a ring slot.

    Attributes:
        number: Positive part ID, never reused.
        job: The caller's job ID.
        index: Position among the job's ``count`` parts.
        region: Index of the device region.
        local_offsets: Ring offsets of the coalesced extents to transfer, parallel to ``remote_offsets`` and ``lengths``.
        deadline: Seconds on the caller's monotonic clock.
    """

    number: int
    job: int
    index: int
    count: int
    region: int
    slot: int
    piece: Piece
    local_offsets: Offsets
    remote_offsets: Offsets
    lengths: Offsets
    deadline: float


def cut(device_offsets: Offsets, remote_offsets: Offsets, lengths: Offsets, slot_bytes: int) -> list[Piece]:
    """Group extents, in order, into pieces of at most ``slot_bytes``. The arrays must be int64 and of equal length.

    Extents stay whole if they all have the same size and fit in a slot. Otherwise they are split at slot boundaries. Empty
    extents are dropped.
    """
    non_empty = lengths > 0
    device_offsets, remote_offsets, lengths = device_offsets[non_empty], remote_offsets[non_empty], lengths[non_empty]
    if not len(lengths):
        return []
    page_bytes = int(lengths[0])
    if page_bytes <= slot_bytes and (lengths == page_bytes).all():
        step = slot_bytes // page_bytes
        boundaries = [*range(0, len(lengths), step), len(lengths)]
    else:
        device_offsets, remote_offsets, lengths, boundaries = _split_at_slots(device_offsets, remote_offsets, lengths, slot_bytes)
    return [
        Piece(device_offsets[a:b], remote_offsets[a:b], lengths[a:b], int(lengths[a:b].sum()))
        for a, b in itertools.pairwise(boundaries)
    ]


def carried_extents(piece: Piece, slot_start: int) -> tuple[Offsets, Offsets, Offsets]:
    """Return the coalesced (ring offsets, remote offsets, lengths) of ``piece`` in the slot at byte ``slot_start``."""
    ends = np.cumsum(piece.lengths)
    local = slot_start + ends - piece.lengths
    starts_run = np.ones(len(local), dtype=np.bool_)
    starts_run[1:] = piece.remote_offsets[:-1] + piece.lengths[:-1] != piece.remote_offsets[1:]
    first = np.flatnonzero(starts_run)
    return local[first], piece.remote_offsets[first], np.add.reduceat(piece.lengths, first)


def rows(piece: Piece) -> tuple[int, Offsets]:
    """Return the largest row size in bytes that tiles every extent, and the region's row indices in slot order."""
    row_bytes = int(np.gcd.reduce(np.concatenate([piece.device_offsets, piece.lengths])))
    counts = piece.lengths // row_bytes
    first = piece.device_offsets // row_bytes
    if len(counts) == int(counts.sum()):
        return row_bytes, first
    ends = np.cumsum(counts)
    return row_bytes, np.repeat(first - (ends - counts), counts) + np.arange(int(ends[-1]))


def inside(offsets: Offsets, lengths: Offsets, size: int) -> bool:
    """Return whether every extent lies within [0, size)."""
    return bool(((offsets >= 0) & (lengths >= 0) & (lengths <= size) & (offsets <= size - lengths)).all())


def overlap(offsets: Offsets, lengths: Offsets) -> bool:
    """Return whether any two extents overlap."""
    non_empty = lengths > 0
    starts, sizes = offsets[non_empty], lengths[non_empty]
    if len(sizes) and (sizes == sizes[0]).all():
        starts = np.sort(starts)  # Several times faster than argsort.
    else:
        order = np.argsort(starts, kind="stable")
        starts, sizes = starts[order], sizes[order]
    return bool((starts[:-1] + sizes[:-1] > starts[1:]).any())


def _split_at_slots(
    device_offsets: Offsets, remote_offsets: Offsets, lengths: Offsets, slot_bytes: int
) -> tuple[Offsets, Offsets, Offsets, list[int]]:
    """Split extents at slot boundaries. Return the three new arrays and each slot's start index, followed by the end index."""
    ends = np.cumsum(lengths)
    slots = np.arange(0, int(ends[-1]), slot_bytes, dtype=np.int64)
    # All positions in the job's packed bytes at which an extent or a slot starts.
    starts = np.union1d(ends - lengths, slots)
    extent_index = np.searchsorted(ends, starts, side="right")
    within = starts - (ends - lengths)[extent_index]
    sizes = np.diff(starts, append=ends[-1])
    boundaries = [*np.searchsorted(starts, slots).tolist(), len(starts)]
    return device_offsets[extent_index] + within, remote_offsets[extent_index] + within, sizes, boundaries
