"""Computes where slices of KV arrays are packed into staging slots, so that sender and receiver agree. Pure (no I/O).

Packing is used when the two ranks' caches do not line up block by block. The receiver requests a list of *pieces*. A piece
selects rows of one cache array, and a range of tensor-parallel shards within each row. The data selected from one row is a
*unit*. The sidecars know nothing of this, and transfer the slots as ordinary blocks.

A *cell* is one layer's page of one staging slot, and layers may differ in page size. Both ranks put each unit into a cell of the
smallest size that fits it, directly after the previous unit if there is room. If the sidecars reshard KV heads in transit, each
unit fills exactly one cell, so that the heads lie at the offsets that the sidecars expect.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest
from typing import NamedTuple

import numpy as np

from kvferry.control import Piece
from kvferry.layout import Layout
from kvferry.workers.device.pages import Bytes, DevicePages, Indices, PageCopy


@dataclass(frozen=True, slots=True)
class Part:
    """A section of a KV page that is split across the tensor-parallel ranks into equal shards, such as KV heads.

    ``num_shards`` counts the shards of all ranks together. This rank's shards start at byte ``offset`` of its page.
    """

    offset: int
    num_shards: int
    shard_bytes: int


def find_held_shards(num_shards: int, tp_rank: int, tp_size: int) -> range:
    """Return which of ``num_shards`` tensor-parallel shards, such as KV heads, the rank ``tp_rank`` holds.

    With fewer shards than ranks, consecutive ranks hold the same shard.
    """
    first = tp_rank * num_shards // tp_size
    return range(first, max(first + 1, (tp_rank + 1) * num_shards // tp_size))


class SizedPiece(NamedTuple):
    piece: Piece
    unit_bytes: int


class Placement(NamedTuple):
    """Where each row selected from a KV cache array is placed in the staging buffer for a transfer.

    The buffer is divided into slots. If ``leased`` lists the slots that the transfer uses, row ``i`` starts at byte ``offsets[i]
    + strides[i] * leased[slots[i]]``.
    """

    slots: Indices
    offsets: Indices
    strides: Indices


class _Cursor:
    """A bump allocator that packs rows of KV data into consecutive staging pages of ``cell_bytes`` bytes each."""

    def __init__(self, cell_bytes: int) -> None:
        self._cell_bytes = cell_bytes
        self._cell = 0
        self._used = 0

    def count_fitting(self, unit_bytes: int, num_cells: int) -> int:
        return (self._cell_bytes - self._used) // unit_bytes + (num_cells - self._cell - 1) * (self._cell_bytes // unit_bytes)

    def advance(self, unit_bytes: int, num_units: int) -> tuple[Indices, Indices]:
        """Reserve space in the staging pool for ``num_units`` rows of KV data, each of ``unit_bytes`` bytes.

        Returns each row's staging page and its byte offset in that page. No row crosses a page boundary.
        """
        numbers = np.arange(num_units)
        overflow = numbers - (self._cell_bytes - self._used) // unit_bytes
        later, within = np.divmod(overflow, self._cell_bytes // unit_bytes)
        cells = np.where(overflow < 0, self._cell, self._cell + 1 + later)
        offsets = np.where(overflow < 0, self._used + numbers * unit_bytes, within * unit_bytes)
        self._cell = int(cells[-1])
        self._used = int(offsets[-1]) + unit_bytes
        return cells, offsets


class Cells:
    """Computes where slices of KV blocks are packed in the host-memory staging pool that ``layout`` describes.

    Each block of that pool has one page per layer, called a *cell*. A slice must fit into one cell, so the methods raise
    ValueError for a slice that is larger than every cell.
    """

    def __init__(self, layout: Layout) -> None:
        pages = np.array(layout.locate_pages(), np.int64)
        self._kinds: dict[int, Indices] = {size: pages[pages[:, 2] == size] for size in sorted(set(pages[:, 2].tolist()))}

    def split(self, pieces: Iterable[SizedPiece], max_slots: int) -> list[list[SizedPiece]]:
        """Divide slices of KV into batches that each fit into ``max_slots`` blocks of the host staging pool.

        Such a block has one page per layer, and layers may differ in page size. Each slice uses the smallest page size that fits
        its rows. One batch can fill the pages of all sizes.
        """
        by_kind: dict[int, list[SizedPiece]] = {}
        for each in pieces:
            by_kind.setdefault(self._choose_kind(each.unit_bytes), []).append(each)
        batches = [_split(size, alike, max_slots * len(self._kinds[size])) for size, alike in by_kind.items()]
        return [list(chain.from_iterable(filter(None, row))) for row in zip_longest(*batches)]

    def place(self, pieces: Sequence[SizedPiece]) -> list[Placement]:
        cursors = {size: _Cursor(size) for size in self._kinds}
        placements = []
        for piece, unit_bytes in pieces:
            size = self._choose_kind(unit_bytes)
            cells, offsets = cursors[size].advance(unit_bytes, piece.num_units)
            slots, layers = np.divmod(cells, len(self._kinds[size]))
            placements.append(Placement(slots, self._kinds[size][layers, 0] + offsets, self._kinds[size][layers, 1]))
        return placements

    def _choose_kind(self, unit_bytes: int) -> int:
        for size in self._kinds:
            if unit_bytes <= size:
                return size
        raise ValueError(f"a page of {unit_bytes} bytes does not fit a staging slot")


def _split(cell_bytes: int, pieces: Iterable[SizedPiece], num_cells: int) -> list[list[SizedPiece]]:
    batches: list[list[SizedPiece]] = [[]]
    cursor = _Cursor(cell_bytes)
    for piece, unit_bytes in pieces:
        rest = piece
        while rest.num_units:
            count = min(rest.num_units, cursor.count_fitting(unit_bytes, num_cells))
            if not count:
                batches.append([])
                cursor = _Cursor(cell_bytes)
                continue
            cursor.advance(unit_bytes, count)
            batches[-1].append(SizedPiece(replace(rest, num_units=count), unit_bytes))
            rest = replace(rest, first_unit=rest.first_unit + count * rest.unit_step, num_units=rest.num_units - count)
    return batches


class Move(NamedTuple):
    """One copy between a KV cache array and the staging buffers into which KV is packed for transfer.

    ``pages`` is the array, ``rows`` are the indices to copy, and ``placement`` is their position in the buffers.
    """

    pages: DevicePages
    rows: Indices
    placement: Placement


class Packed:
    """Maps the KV slices of one transfer between the cache and the ``num_slots`` host staging blocks that carry them.

    KV is packed in slices when the sender's and the receiver's caches do not line up block by block.
    """

    def __init__(self, moves: Sequence[Move]) -> None:
        self._moves = moves
        self.num_slots = 1 + max(int(move.placement.slots[-1]) for move in moves)

    def build_copies(self, pool: Bytes, slots: Sequence[int], first: int = 0) -> list[PageCopy]:
        """Return the copies between the cache and the staging ``slots`` of ``pool``.

        ``slots`` may cover only part of the transfer. ``first`` is the position of ``slots[0]`` among all the transfer's slots.
        """
        copies = []
        leased = np.asarray(slots, np.int64)
        for pages, rows, (numbers, offsets, strides) in self._moves:
            chosen = slice(*np.searchsorted(numbers, (first, first + len(slots))))
            if len(rows[chosen]):
                # PageCopy addresses host memory by row index in a 2-D array, but packed data can start at any byte of the pool.
                # So view the pool as overlapping rows with a stride of one byte, which makes a byte offset usable as a row index.
                host: Bytes = np.ndarray((len(pool) - pages.shape[1] + 1, pages.shape[1]), np.uint8, pool, 0, (1, 1))
                starts = offsets[chosen] + strides[chosen] * leased[numbers[chosen] - first]
                copies.append(PageCopy([pages], rows[chosen], [host], starts))
        return copies
