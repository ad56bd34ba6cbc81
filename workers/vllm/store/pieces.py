"""Splits a read from the store into copies, and decides when its request can start to compute. Pure (no I/O)."""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from kvferry.layout import Layout

# A hand-off's upload waits for the queued pieces, which take a few milliseconds.
_MAX_PIECE_BYTES = 128 << 20
# Queueing a smaller piece would take longer than the previous one runs.
_MIN_PIECE_BYTES = 64 << 20
# Each block of a piece is a DMA descriptor, and smaller ones do not fill the link.
_MIN_DESCRIPTOR_BYTES = 128 << 10


class Piece(NamedTuple):
    """Some layers of some of a read's blocks. After it, the first ``num_complete`` layers of all blocks have arrived."""

    layers: range
    blocks: slice
    num_complete: int


def split_read(layout: Layout, num_blocks: int, *, is_layerwise: bool) -> list[Piece]:
    """Return pieces of about equal size, in the order in which to copy them. With ``is_layerwise``, low layers come first."""
    nbytes = num_blocks * layout.block_bytes
    max_bands = min(layout.layers, nbytes // _MIN_PIECE_BYTES, layout.block_bytes // _MIN_DESCRIPTOR_BYTES)
    pieces = []
    for first, end in _divide(layout.layers, max_bands if is_layerwise else 1):
        band_bytes = nbytes * (end - first) // layout.layers
        for low, high in _divide(num_blocks, -(-band_bytes // _MAX_PIECE_BYTES)):
            pieces.append(Piece(range(first, end), slice(low, high), end if high == num_blocks else first))
    return pieces


def fits_in_step(pieces: list[Piece], num_done: int, elapsed_seconds: float, step_seconds: float) -> bool:
    """Return whether a step that starts now would find each layer in time, if the read keeps its pace.

    The first layers must be there, and the last ones must arrive while the step computes those before them.
    """
    last = pieces[-1].layers
    remaining_seconds = elapsed_seconds * (len(pieces) - num_done) / num_done
    return pieces[num_done - 1].num_complete > 0 and remaining_seconds <= step_seconds * last.start / last.stop


def _divide(count: int, num_parts: int) -> list[tuple[int, int]]:
    num_parts = max(1, min(count, num_parts))
    return list(pairwise(count * part // num_parts for part in range(num_parts + 1)))
