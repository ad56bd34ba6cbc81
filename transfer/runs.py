"""Computes the contiguous byte ranges (*runs*) that copy KV between pools with different layouts. Pure (no I/O).

Only a block's position needs a lookup in a block table. The rest of a byte offset is linear in layer, tensor, head and token, so
the byte ranges repeat in two ways:

- The tokens are cut into *pieces* at every pool's block boundaries. Equally long pieces have the same pattern of ranges.

- In a layer-major pool, each layer has the same ranges at another offset. Such a repetition is a *plane*.

Any other axis that precedes the block axis in memory forms planes too. Patterns and plane offsets do not depend on block tables,
so they are cached per pair of layouts. A ``side`` argument selects one of the pools by index.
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
    """Byte ranges that hold the same data in several KV pools, such as a transfer's source and destination.

    Range i is ``lengths[i]`` bytes long, and starts at ``offsets[p][i]`` in pool p. All arrays are int64.
    """

    offsets: tuple[Offsets, ...]
    lengths: Offsets


class Planes(NamedTuple):
    """The byte ranges of a copy between KV pools, stored compactly as a pattern that repeats, for example per layer.

    Attributes:
        runs: The byte ranges of one repetition.
        steps: For each pool, the base byte offset of every repetition.
    """

    runs: Runs
    steps: tuple[Offsets, ...]

    def one_by_one(self) -> Runs:
        """Expand this compact pattern into a plain list of byte ranges.

        Consecutive ranges are merged if they are adjacent in every pool involved, such as a copy's source and destination.
        """
        return _coalesce(_repeat(self.runs, self.steps))


class Part(NamedTuple):
    """A range of a sequence's KV: model-wide ``layers`` and tokens [first_token, end_token)."""

    layers: range
    first_token: int
    end_token: int


class Pools:
    """Computes the byte ranges that the KV ``heads`` occupy within a block in each of several pools, to plan copies.

    The ranges are sorted by the memory order of the last of ``layouts``. The returned arrays are cached and must not be modified.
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
        """Split a token range into pieces that cross no block boundary in any of the pools. Results are cached.

        The arguments are the number of layers, and the start and end of the token range.
        """
        self.steps = lru_cache(_STEP_CACHE_SIZE)(self._compute_plane_offsets)
        """A cached function that returns the base byte offsets of a range of layers, for each pool in a copy.

        A layer-major pool, for example, has an offset for each layer. Adding those to a block's byte ranges in one layer gives
        its ranges in all the layers.
        """

    def find_block_pattern(self, layers: range) -> _Pattern:
        return self.patterns(1 if self.are_layers_apart else len(layers), self.block_tokens)

    def place_blocks(self, layers: range, tables: Sequence[Blocks], first: int, end: int) -> Planes:
        """Return the byte ranges of whole blocks in each KV pool, such as a transfer's source and destination.

        ``tables`` has each pool's block table, of which the entries [first, end) are used. The block IDs must already be
        validated, and the pools must have the same block size.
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
        # Fast path: if the tokens to copy from each block are contiguous in memory, each block needs one byte range. Its length
        # is the token count times the bytes per token.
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
    """Computes the contiguous byte ranges that one sequence's KV occupies in each pool, such as a source and a destination.

    Args:
        pools: The memory layouts of the pools.
        tables: The sequence's block table in each pool.
        most: The maximum number of results to keep in an LRU cache.
        in_pools: Whether the caller has validated all block IDs, so that bounds checks can be skipped.
    """

    def __init__(self, pools: Pools, tables: Sequence[Blocks], most: int, in_pools: bool) -> None:
        self._pools = pools
        self._tables = [np.asarray(table, np.int64) for table in tables]
        self._in_pools = in_pools
        self._max_cached = most
        # An LRU cache of the byte ranges that hold the KV for each (layer count, first token, end token), oldest first.
        self._cache: dict[tuple[int, int, int], Runs] = {}

    def planes(self, part: Part) -> Planes:
        """Return the byte ranges that hold the KV of ``part``, a range of layers and tokens, in each memory pool of the transfer.

        The returned arrays are cached and must not be modified.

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
        """Return the byte ranges that hold the KV of the tokens [first, end) in each of a transfer's memory pools.

        This repeats the same ranges in every block. So all pools must have the same block size, and the tokens must either fill
        whole blocks or lie within one block.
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
    """Concatenate lists of byte ranges without merging adjacent ones.

    Each range has an offset in each of ``sides`` block pools. For a copy there are two: its source and its destination.
    """
    if not parts:
        return Runs((np.empty(0, np.int64),) * sides, np.empty(0, np.int64))
    offsets = tuple(map(np.concatenate, zip(*[part.offsets for part in parts], strict=True)))
    return Runs(offsets, np.concatenate([part.lengths for part in parts]))


@dataclass(frozen=True, slots=True)
class _Pattern:
    """The byte ranges that hold the KV of consecutive tokens in a block, as relative offsets that fit any block.

    ``offsets`` has one array for each pool involved, such as a copy's source and destination. Offsets count from the first range,
    and every range has ``length`` bytes.
    """

    offsets: tuple[Offsets, ...]
    length: int


class _Pieces(NamedTuple):
    """A token range split into pieces at block boundaries.

    Attributes:
        starts: First token of each piece.
        tokens: Token count of each piece.
        boxes: The byte ranges that hold a piece's KV, relative to its first byte. They depend only on the piece's token count,
            which is the key. The keys are in ascending order.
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
        """Convert the token positions ``starts`` to byte offsets in the KV pool, using the block table ``table``.

        The result is the same for all layers. The caller must add the offset at which a layer starts.
        """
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
    """Return the byte ranges that a range of tokens occupies in each KV pool.

    ``pieces`` splits the tokens at block boundaries, and gives byte ranges relative to the start of each piece. ``origins[i]``
    has the byte offset at which each piece starts in pool i.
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
    # Compute the byte offsets of all token ranges without a Python loop over them. Ranges of equal length share one array of
    # relative offsets. Those arrays are concatenated below, and `index` selects each range's entries from the result.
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
