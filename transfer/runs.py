"""Map a range of a sequence's KV to contiguous byte runs in pools with different layouts. Pure (no I/O).

An offset in a pool is linear in layer, tensor, head and the token's position within its block. Only the block itself needs a
table lookup. The computation exploits this at two levels:

- A *piece* is the tokens between consecutive block boundaries of any pool. Pieces of equal length have the same run pattern.
- A *plane* is all pieces, placed at their blocks, for one index of the axes outside the block axis. Planes differ by a shift.

Patterns and shifts do not depend on block tables, so they are cached per pair of layouts. A *side* is the index of a pool.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from kvferry.errors import ProtocolError
from kvferry.layout import Axis, Layout
from kvferry.types import BlockId

__all__ = ["Blocks", "Offsets", "Part", "Planes", "Pools", "Runs", "Walk", "joined_runs"]

Offsets = npt.NDArray[np.int64]
Blocks = Sequence[BlockId] | npt.NDArray[np.integer]

# The number of cached copy patterns, one for each length of a partial block. A very fragmented one can take 300 KB.
_PATTERN_CACHE_SIZE = 64
# The number of token ranges whose split at block boundaries is cached. Each prefill chunk needs one, at 24 bytes per block.
_PIECE_CACHE_SIZE = 64
# The number of layer ranges whose byte offsets in a pool are cached. It exceeds a model's layer count, because a layer-wise
# transfer needs one entry for each layer.
_STEP_CACHE_SIZE = 256


class Runs(NamedTuple):
    """Corresponding byte ranges in several pools: run i has ``lengths[i]`` bytes at ``offsets[side][i]``. All are int64."""

    offsets: tuple[Offsets, ...]
    lengths: Offsets


class Planes(NamedTuple):
    """A compact list of byte ranges in several pools. In pool i, ``runs`` is repeated at each base offset in ``steps[i]``."""

    runs: Runs
    steps: tuple[Offsets, ...]

    def one_by_one(self) -> Runs:
        """List every repetition of the byte ranges explicitly, and merge consecutive ranges that are adjacent in every pool."""
        return _coalesce(_repeat(self.runs, self.steps))


class Part(NamedTuple):
    """A range of a sequence's KV: model-wide ``layers`` and tokens [first_token, end_token)."""

    layers: range
    first_token: int
    end_token: int


class Pools:
    """Cached geometry of the KV ``heads`` common to several pool layouts, independent of any block table.

    Results follow the memory order of the last layout. The arrays are cached and must not be modified.
    """

    def __init__(self, layouts: tuple[Layout, ...], heads: range) -> None:
        self.layouts = layouts
        self.strides = [layout.strides for layout in layouts]
        self.sides = [
            _Side(layout.blocks, layout.block_tokens, strides[Axis.BLOCK], strides[Axis.TOKEN])
            for layout, strides in zip(layouts, self.strides, strict=True)
        ]
        sizes = {layout.block_tokens for layout in layouts}
        self._block_sizes = [size for size in sizes if not any(size % other == 0 for other in sizes if other < size)]
        self.block_tokens = layouts[0].block_tokens if len(sizes) == 1 else 0
        """The block size of all pools, or 0 if they differ."""
        self._heads = heads
        order = layouts[-1].order
        self._outer = [axis for axis in order[: order.index(Axis.BLOCK)] if axis is not Axis.TOKEN]
        self._inner = [axis for axis in reversed(order) if axis not in self._outer and axis is not Axis.BLOCK]
        self.are_layers_apart = Axis.LAYER in self._outer
        """Whether the memory order is layer-major, so that each layer has the same byte ranges, shifted by the layer's offset."""
        self.patterns = lru_cache(_PATTERN_CACHE_SIZE)(self._compute_pattern)
        """Return the contiguous byte ranges of the given numbers of layers and tokens within one block. Results are cached."""
        self.pieces = lru_cache(_PIECE_CACHE_SIZE)(self._compute_pieces)
        """A cached function of (layer count, first token, end token) that splits the tokens at every pool's block boundaries."""
        self.steps = lru_cache(_STEP_CACHE_SIZE)(self._compute_plane_offsets)
        """A cached function that maps a range of layers to base byte offsets in each pool.

        A block's byte ranges repeat at each of those offsets, for example once per layer in a layer-major pool.
        """

    def find_block_pattern(self, layers: range) -> _Pattern:
        return self.patterns(1 if self.are_layers_apart else len(layers), self.block_tokens)

    def place_blocks(self, layers: range, tables: Sequence[Blocks], first: int, end: int) -> Planes:
        """Return the byte ranges of the whole blocks at indices [first, end) of each pool's block table.

        The block IDs must already be validated, and all pools must have the same block size.
        """
        pattern = self.find_block_pattern(layers)
        offsets = []
        for side, table, relative in zip(self.sides, tables, pattern.offsets, strict=True):
            origins = np.multiply(table[first:end], side.block_step, dtype=np.int64)
            offsets.append(origins if len(relative) == 1 else np.add.outer(origins, relative).ravel())
        lengths = np.empty(len(offsets[0]), np.int64)
        lengths.fill(pattern.length)
        return Planes(Runs(tuple(offsets), lengths), self.steps(layers))

    def _compute_pieces(self, layers: int, first: int, end: int) -> _Pieces:
        starts, tokens, token_counts = _split_at_blocks(first, end, self._block_sizes)
        boxes = {count: self.patterns(layers, count) for count in token_counts}
        contiguous = all(len(pattern.offsets[0]) == 1 for pattern in boxes.values())
        # If the tokens within each block form one contiguous byte range, precompute the lengths as token count times bytes per
        # token.
        return _Pieces(starts, tokens, boxes, tokens * (boxes[token_counts[0]].length // token_counts[0]) if contiguous else None)

    def _compute_pattern(self, layers: int, tokens: int) -> _Pattern:
        """Compute the contiguous byte ranges of ``layers`` layers and ``tokens`` tokens within one block.

        The aim is few, long ranges. A range starts as one head's values for one token, and the axes are visited from the
        innermost outwards, in the last pool's order. If an axis's stride equals the range's length in every pool, its elements
        are adjacent and merge into one longer range. Otherwise each index of that axis, and of all axes outside it, needs a
        separate range.
        """
        counts = self._counts(layers) | {Axis.TOKEN: tokens}
        length = self.layouts[-1].row_bytes
        strided_axes: list[Axis] = []
        for axis in self._inner:
            if counts[axis] == 1:
                continue
            if all(strides[axis] == length for strides in self.strides):
                length *= counts[axis]
            else:
                strided_axes.insert(0, axis)
        return _Pattern(tuple(_enumerate_offsets(strides, strided_axes, counts) for strides in self.strides), length)

    def _compute_plane_offsets(self, layers: range) -> tuple[Offsets, ...]:
        counts = self._counts(len(layers))
        return tuple(
            _enumerate_offsets(strides, self._outer, counts)
            + (layers.start - layout.first_layer) * strides[Axis.LAYER]
            + (self._heads.start - layout.held_heads.start) * strides[Axis.HEAD]
            for layout, strides in zip(self.layouts, self.strides, strict=True)
        )

    def _counts(self, layers: int) -> dict[Axis, int]:
        return {Axis.LAYER: layers, Axis.TENSOR: self.layouts[-1].tensors, Axis.HEAD: len(self._heads)}


class Walk:
    """Computes the byte runs of one sequence from its block tables.

    Args:
        pools: Geometry of the pools.
        tables: ``tables[side][i]`` is the block that holds tokens [i * block_tokens, (i + 1) * block_tokens).
        most: Capacity of the LRU cache of runs, which is keyed by layer count and token range.
        in_pools: Skip bounds checks because the caller has validated all block IDs.
    """

    def __init__(self, pools: Pools, tables: Sequence[Blocks], most: int, in_pools: bool) -> None:
        self._pools = pools
        self._tables = [np.asarray(table, np.int64) for table in tables]
        self._in_pools = in_pools
        self._max_cached = most
        # The cached byte ranges, ordered from the least to the most recently used.
        self._cache: dict[tuple[int, int, int], Runs] = {}

    def planes(self, part: Part) -> Planes:
        """Return each pool's byte ranges for the layers and tokens in ``part``. The arrays are cached and must not be modified.

        Raises:
            ProtocolError: A required block ID is outside its pool.
        """
        layers, first_token, end_token = part
        shape = (1 if self._pools.are_layers_apart else len(layers), first_token, end_token)
        cached = self._cache.pop(shape, None)
        if cached is None:
            cached = self._compute_plane(*shape)
            if len(self._cache) == self._max_cached:
                del self._cache[next(iter(self._cache))]
        self._cache[shape] = cached
        return Planes(cached, self._pools.steps(layers))

    def _compute_plane(self, layers: int, first: int, end: int) -> Runs:
        sides = self._pools.sides
        if not self._in_pools:
            for side, table in zip(sides, self._tables, strict=True):
                side.require(table, first, end)
        if size := self._pools.block_tokens:
            # Fast path for equal block sizes: split the tokens into a partial first block, whole blocks and a partial last block.
            # The general code below relies on a cache keyed by token range, which rarely hits because prompt lengths vary.
            whole_first = min(end, -(-first // size) * size)
            whole_end = max(first, end // size * size)
            if (whole_first, whole_end) == (first, end) or whole_first > whole_end:
                return self._place_pattern(layers, first, end)
            bounds = pairwise((first, whole_first, whole_end, end))
            parts = [self._place_pattern(layers, start, stop) for start, stop in bounds if start < stop]
            return parts[0] if len(parts) == 1 else joined_runs(parts, len(sides))
        pieces = self._pools.pieces(layers, first, end)
        origins = tuple([side.origins(table, pieces.starts) for side, table in zip(sides, self._tables, strict=True)])
        return Runs(origins, pieces.lengths) if pieces.lengths is not None else _expand_pieces(origins, pieces)

    def _place_pattern(self, layers: int, first: int, end: int) -> Runs:
        """Return each pool's byte ranges for the tokens [first, end).

        All pools must have the same block size, and the tokens must either fill whole blocks or lie within one block.
        """
        size = self._pools.block_tokens
        pattern = self._pools.patterns(layers, min(size, end - first))
        first_block, within = divmod(first, size)
        end_block = -(-end // size)
        offsets = []
        for side, table, relative in zip(self._pools.sides, self._tables, pattern.offsets, strict=True):
            origins = table[first_block:end_block] * side.block_step
            if within:
                origins += within * side.token_step
            offsets.append(origins if len(relative) == 1 else np.add.outer(origins, relative).ravel())
        lengths = np.empty(len(offsets[0]), np.int64)
        lengths.fill(pattern.length)
        return Runs(tuple(offsets), lengths)


def joined_runs(parts: Sequence[Runs], sides: int) -> Runs:
    """Concatenate lists of byte ranges without merging adjacent ones. ``sides`` is the number of pools that each list covers."""
    if not parts:
        return Runs((np.empty(0, np.int64),) * sides, np.empty(0, np.int64))
    offsets = tuple(map(np.concatenate, zip(*[part.offsets for part in parts], strict=True)))
    return Runs(offsets, np.concatenate([part.lengths for part in parts]))


@dataclass(frozen=True, slots=True)
class _Pattern:
    """The byte ranges that hold the KV of consecutive tokens within a block. They apply to any block after a shift.

    Every range has ``length`` bytes. ``offsets[i]`` has the ranges' offsets in pool i, relative to the first range.
    """

    offsets: tuple[Offsets, ...]
    length: int


class _Pieces(NamedTuple):
    """A token range split into pieces at block boundaries.

    Attributes:
        starts: First token of each piece.
        tokens: Token count of each piece.
        boxes: Maps each distinct token count, in ascending order, to the relative byte ranges of such a piece.
        lengths: Byte length of each piece if every piece is one contiguous byte range, otherwise None.
    """

    starts: Offsets
    tokens: Offsets
    boxes: dict[int, _Pattern]
    lengths: Offsets | None


class _Side(NamedTuple):
    """Block count, block size and byte strides of one pool."""

    blocks: int
    block_tokens: int
    block_step: int
    token_step: int

    def origins(self, table: Offsets, starts: Offsets) -> Offsets:
        """Return the byte offset in this pool of each token in ``starts``, without the offset of its layer."""
        index = starts // self.block_tokens
        return table[index] * self.block_step + (starts - index * self.block_tokens) * self.token_step

    def require(self, table: Offsets, first_token: int, end_token: int) -> None:
        """Raise ProtocolError if a block that holds tokens [first_token, end_token) is outside the pool."""
        blocks = table[first_token // self.block_tokens : (end_token - 1) // self.block_tokens + 1]
        # As unsigned values, negative block IDs become huge, so one upper bound rejects them too.
        if np.maximum.reduce(blocks.view(np.uint64)) >= self.blocks:
            invalid = blocks[(blocks < 0) | (blocks >= self.blocks)]
            raise ProtocolError(f"block {invalid[0]} is outside the pool of {self.blocks} blocks")


def _split_at_blocks(first: int, end: int, block_sizes: Sequence[int]) -> tuple[Offsets, Offsets, list[int]]:
    """Split tokens [first, end) at every multiple of each block size.

    Returns:
        The first token of each piece, the token count of each piece, and the sorted distinct counts.
    """
    cuts = [np.arange(first // size * size, end + size, size, dtype=np.int64) for size in block_sizes]
    for bounds in cuts:
        bounds[0] = first
        bounds[-1] = end
    # Avoid np.unique, whose first call would delay a hand-off by importing numpy.ma.
    bounds = cuts[0]
    if len(cuts) > 1:
        merged = np.sort(np.concatenate(cuts))
        bounds = merged[np.diff(merged, prepend=-1) > 0]
    tokens = bounds[1:] - bounds[:-1]
    return bounds[:-1], tokens, sorted(set(tokens.tolist()))


def _enumerate_offsets(strides: dict[Axis, int], axes: Sequence[Axis], counts: dict[Axis, int]) -> Offsets:
    """Return the relative byte offset of every index combination of ``axes``, which are listed outermost first."""
    steps = [np.arange(counts[axis], dtype=np.int64) * strides[axis] for axis in axes if counts[axis] > 1]
    return reduce(lambda outer, inner: np.add.outer(outer, inner).ravel(), steps) if steps else np.zeros(1, np.int64)


def _expand_pieces(origins: tuple[Offsets, ...], pieces: _Pieces) -> Runs:
    """Return each pool's byte ranges for a token range that has been split into ``pieces`` at block boundaries.

    ``origins[i]`` has the byte offset at which each piece starts in pool i. It is added to the piece's relative byte ranges.
    """
    _, tokens, boxes, _ = pieces
    sizes = [len(pattern.offsets[0]) for pattern in boxes.values()]
    if len(boxes) == 1:
        [pattern] = boxes.values()
        shifted = (np.add.outer(origin, offsets).ravel() for origin, offsets in zip(origins, pattern.offsets, strict=True))
        return Runs(tuple(shifted), np.full(len(tokens) * sizes[0], pattern.length))
    pattern_ids = np.searchsorted(list(boxes), tokens)
    repeats = np.array(sizes)[pattern_ids]
    ends = np.cumsum(repeats)
    # Each piece (a token range within one block) takes its byte offsets from the table for its token count. To avoid a Python
    # loop over the pieces, concatenate all tables and gather from them once with `index`.
    index = np.arange(ends[-1]) + np.repeat((np.cumsum(sizes) - sizes)[pattern_ids] - ends + repeats, repeats)
    placed = []
    for side, origin in enumerate(origins):
        placed.append(np.repeat(origin, repeats) + np.concatenate([pattern.offsets[side] for pattern in boxes.values()])[index])
    return Runs(tuple(placed), np.repeat(np.array([pattern.length for pattern in boxes.values()])[pattern_ids], repeats))


def _repeat(runs: Runs, steps: tuple[Offsets, ...]) -> Runs:
    """Repeat the byte ranges ``runs`` at each of the given base offsets."""
    offsets = tuple([np.add.outer(step, side_offsets).ravel() for step, side_offsets in zip(steps, runs.offsets, strict=True)])
    lengths = np.empty((len(steps[0]), len(runs.lengths)), np.int64)
    lengths[:] = runs.lengths
    return Runs(offsets, lengths.ravel())


def _coalesce(runs: Runs) -> Runs:
    """Merge consecutive byte ranges that are adjacent in every pool, so that fewer copies are needed."""
    follows: npt.NDArray[np.bool_] = runs.offsets[0][:-1] + runs.lengths[:-1] == runs.offsets[0][1:]
    for side_offsets in runs.offsets[1:]:
        if not np.count_nonzero(follows):
            return runs
        follows &= side_offsets[:-1] + runs.lengths[:-1] == side_offsets[1:]
    if not np.count_nonzero(follows):
        return runs
    first = np.flatnonzero(~np.append(False, follows))
    return Runs(tuple(side_offsets[first] for side_offsets in runs.offsets), np.add.reduceat(runs.lengths, first))
