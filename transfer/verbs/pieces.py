"""Decides in which pieces host memory is registered with the RDMA devices. Pure (no I/O).

A memory window binds to one registration (MR), so a grant that is scattered over a pool needs a window for each piece. The pieces
are therefore as long as a window can be, and memory that adjoins a shorter piece replaces it with a longer one. A pool that has
grown in steps ends with the same pieces as one that was registered at once.
"""

from __future__ import annotations

from collections.abc import Iterable

Range = tuple[int, int]
"""Bytes of a region, as (offset, size)."""

MAX_PIECE_BYTES = 1 << 31
"""The longest memory window that mlx5 binds, ``kMaxKeyBytes`` in the native core."""

OVERLAP_BYTES = 16 << 20
"""How far neighbouring pieces overlap, ``kMaxSliceBytes`` in the native core.

A work request has one rkey and no release splits an extent between two, so the longest extent must fit in one piece.
"""


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """Return the bytes of ``ranges`` as ascending ranges that neither overlap nor adjoin."""
    merged: list[Range] = []
    for offset, nbytes in sorted(ranges):
        if merged and offset <= sum(merged[-1]):
            start, length = merged[-1]
            merged[-1] = start, max(length, offset + nbytes - start)
        elif nbytes:
            merged.append((offset, nbytes))
    return merged


def plan_pieces(ranges: Iterable[Range]) -> list[Range]:
    """Return ascending pieces that cover exactly ``ranges``.

    The cuts are at fixed offsets of the region, so adding a range changes only the pieces next to it.
    """
    stride = MAX_PIECE_BYTES - OVERLAP_BYTES
    pieces = []
    for offset, nbytes in merge_ranges(ranges):
        end = offset + nbytes
        for cut in range(offset - offset % stride, end, stride):
            start = max(offset, cut)
            stop = min(end, cut + MAX_PIECE_BYTES)
            pieces.append((start, stop - start))
            if stop == end:
                break
    return pieces
