"""Plan the copies that move a span of KV between pools with different layouts. Pure (no I/O).

A *span* is a range of layers and tokens. Its layer indices are model-wide, so it means the same on every rank. A plan covers only
the layers and heads that both ranks hold and, for a sliding-window layer, only the tokens in the window.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

import numpy as np

from kvferry.common.protocol.formats import DRAFTER_HINT, find_handoff_differences, suggest_fix
from kvferry.errors import FingerprintMismatchError, LayoutMismatchError, ProtocolError, Stage, Where
from kvferry.handoff import PagesReady
from kvferry.keys import Fingerprint
from kvferry.layout import Axis, Layout, Shard, differences, render_differences
from kvferry.transfer.runs import Blocks, Offsets, Part, Planes, Pools, Walk, joined_runs
from kvferry.types import BlockId

__all__ = [
    "Blocks",
    "Extents",
    "Offsets",
    "Overlap",
    "Plan",
    "Plans",
    "cut_blocks",
    "extents",
    "find_block_geometry",
    "find_overlap",
    "find_planes",
    "plan",
    "require_compatible",
    "require_same_fingerprint",
    "require_span",
    "shorten_prefix",
    "span_bytes",
    "split",
]

# How many copy plans a hand-off caches, each for one token range and layer count. A few suffice, because a layer-wise hand-off
# reuses one plan throughout a prefill chunk, and sends the chunks in order.
_SHAPE_CACHE_SIZE = 8
# Copy geometry is cached for this many pairs of source and destination layouts. A pool needs one for each kind of peer.
_LAYOUT_CACHE_SIZE = 64


@dataclass(frozen=True, slots=True)
class Extents:
    """Coalesced byte ranges of one pool, as int64 arrays of equal length."""

    offsets: Offsets
    lengths: Offsets

    @property
    def bytes(self) -> int:
        return int(self.lengths.sum())


@dataclass(frozen=True, slots=True)
class Plan:
    """A list of copies between two pools: ``lengths[i]`` bytes from ``src_offsets[i]`` to ``dst_offsets[i]``.

    The arrays are int64 and of equal length. Consecutive copies that are contiguous in both pools are merged.
    """

    src_offsets: Offsets
    dst_offsets: Offsets
    lengths: Offsets

    @property
    def bytes(self) -> int:
        return int(self.lengths.sum())


class Overlap(NamedTuple):
    """The layers and KV heads that two ranks both hold.

    Attributes:
        cell_bytes: Bytes of one token in one layer, or in the largest layer if they differ.
        is_block_major: Whether a large transfer is split by blocks instead of by layers, which is chosen if it takes fewer
            copies. It is False with sliding-window layers, because each token range would then send its own window, although only
            the prompt's last window is needed.
    """

    shard: Shard
    cell_bytes: int
    is_block_major: bool


@lru_cache(_LAYOUT_CACHE_SIZE)
def find_overlap(*layouts: Layout) -> Overlap:
    """Return the layers and KV heads that two KV layouts have in common, or all those of a single layout.

    This does not check that the layouts are compatible.
    """
    ours = layouts[0]
    theirs = layouts[-1]
    shard = ours.shard & theirs.shard
    is_block_major = ours.order[0] is theirs.order[0] is Axis.BLOCK and not any(ours.windows)
    return Overlap(shard, ours.tensors * len(shard.heads) * ours.row_bytes, is_block_major)


def find_block_geometry(src: Layout, dst: Layout) -> Pools | None:
    """Return the geometry for copying whole blocks between two pools, or None if the byte ranges differ from block to block.

    Raises LayoutMismatchError if the layouts are incompatible.
    """
    shard = _common_to(src, dst)
    return shard.pools if shard.block_tokens else None


def shorten_prefix(blocks: Sequence[BlockId], num_cached: int) -> Sequence[BlockId]:
    """Return the IDs of a block table's first ``num_cached`` blocks for validation, collapsed to one if they are all equal.

    When a long prompt is received in several transfers, the blocks that have already arrived are all listed under one placeholder
    ID. Collapsing them saves validating that ID thousands of times.
    """
    if 1 < num_cached <= len(blocks) and (placeholder := blocks[0]) == blocks[num_cached - 1]:
        is_repeated = blocks.count(placeholder) - blocks[num_cached:].count(placeholder) == num_cached
        return blocks[: 1 if is_repeated else num_cached]
    return blocks[:num_cached]


def plan(
    src: Layout,
    src_blocks: Blocks,
    dst: Layout,
    dst_blocks: Blocks,
    span: PagesReady | None = None,
    tokens: int | None = None,
) -> Plan:
    """Return the copies that transfer ``span``, limited to the layers and heads that both ranks hold.

    Args:
        src: Layout of the source pool.
        src_blocks: Source block table. Entry i holds tokens [i * block_tokens, (i + 1) * block_tokens) of the sequence. An array
            is faster than a tuple.
        dst: Layout of the destination pool.
        dst_blocks: Destination block table.
        span: Layers and tokens to copy. Defaults to everything that both block tables cover.
        tokens: Sequence length, which positions sliding windows. Defaults to the end of the span, so a prefill chunk may transfer
            more than necessary but never less.

    Raises:
        ProtocolError: The span or one of its blocks is out of range.
        LayoutMismatchError: The layouts are incompatible.
    """
    mapper = _SpanMapper(_common_to(src, dst), (src_blocks, dst_blocks), tokens)
    runs = mapper.of(span or mapper.whole).one_by_one()
    src_offsets, dst_offsets = runs.offsets
    return Plan(src_offsets, dst_offsets, runs.lengths)


def extents(layout: Layout, blocks: Blocks, span: PagesReady, tokens: int | None = None) -> Extents:
    """Return the byte ranges that hold this rank's part of ``span``, in memory order but with blocks in table order.

    See :func:`plan` for the arguments. Raises ProtocolError if the span or one of its blocks is out of range.
    """
    runs = find_planes(layout, blocks, span, tokens).one_by_one()
    return Extents(runs.offsets[0], runs.lengths)


def find_planes(layout: Layout, blocks: Blocks, span: PagesReady, tokens: int | None = None) -> Planes:
    """Return the byte ranges of the pool that hold the layers and tokens in ``span``. The arrays must not be modified.

    The result is compact: one list of ranges, and the base offsets (such as one per layer) at which that list repeats.
    """
    return _SpanMapper(_common_to(layout), (blocks,), tokens).of(span)


def span_bytes(layout: Layout, span: PagesReady, other: Layout | None = None, tokens: int | None = None) -> int:
    """Return how many bytes of KV a rank with ``layout`` holds for ``span``, a range of layers and tokens.

    If a second layout ``other`` is given, count only the layers and heads that both have. ``tokens`` is the sequence length,
    which determines where sliding windows start.
    """
    shard = _common_to(layout, other or layout)
    parts = shard.parts(span, tokens)
    head_bytes = sum(layout.sum_row_bytes(part.layers) * (part.end_token - part.first_token) for part in parts)
    return head_bytes * len(shard.heads) * layout.tensors


def require_span(span: PagesReady, layers: int, first_token: int, tokens: int) -> None:
    """Raise ProtocolError unless ``span`` is non-empty and within layers [0, layers) and tokens [first_token, tokens)."""
    if span.layers < 1 or span.first_layer < 0 or span.first_layer + span.layers > layers:
        raise ProtocolError(
            f"invalid range of layers {_format_range(span.first_layer, span.layers)}", why=f"the model has {layers} layers"
        )
    if span.tokens < 1 or span.first_token < first_token or span.first_token + span.tokens > tokens:
        raise ProtocolError(
            f"invalid range of tokens {_format_range(span.first_token, span.tokens)}",
            why=f"expected a non-empty range within [{first_token}, {tokens})",
        )


def split(layout: Layout, span: PagesReady, most_bytes: int) -> Iterator[PagesReady]:
    """Split ``span`` into parts of at most ``most_bytes``, ordered by layer and then by token.

    Whole layers stay together if they fit. Otherwise a layer is split, at block boundaries if a block fits. A part always has at
    least one token of one layer, even if that exceeds the limit.
    """
    layer_bytes = layout.tensors * span.tokens * layout.token_bytes
    if layer_bytes <= most_bytes:
        step = most_bytes // layer_bytes
        for layer in range(0, span.layers, step):
            yield PagesReady(span.first_layer + layer, min(step, span.layers - layer), span.first_token, span.tokens)
        return
    step = max(1, most_bytes // (layout.tensors * layout.token_bytes))
    if step >= layout.block_tokens:
        step -= step % layout.block_tokens
    end = span.first_token + span.tokens
    for layer in range(span.first_layer, span.first_layer + span.layers):
        start = span.first_token
        while start < end:
            edge = min(end, start - start % step + step)
            yield PagesReady(layer, 1, start, edge - start)
            start = edge


def cut_blocks(layout: Layout, span: PagesReady, cell_bytes: int, max_bytes: int) -> PagesReady:
    """Return the leading part of the layers and tokens in ``span`` that fits in ``max_bytes``, ending at a block boundary.

    If not even one block fits, return some layers or tokens of the first block. ``cell_bytes`` is the size of one token in one
    layer.
    """
    size = layout.block_tokens
    first = span.first_token
    end = (first + max_bytes // (span.layers * cell_bytes)) // size * size
    if end > first:
        return PagesReady(span.first_layer, span.layers, first, min(span.tokens, end - first))
    return next(split(layout, replace(span, tokens=min(span.tokens, size - first % size)), max_bytes))


def require_compatible(ours: Layout, theirs: Layout, peer: str) -> None:
    """Raise LayoutMismatchError, listing the conflicting fields, if pages cannot be copied between the two layouts."""
    mismatches = differences(ours, theirs)
    if mismatches:
        also = "" if ours.tp_size == theirs.tp_size else " Some KV formats also need the same --tensor-parallel-size."
        if ours.total_layers != theirs.total_layers:
            also += f" {DRAFTER_HINT}"
        raise LayoutMismatchError(
            "KV layouts do not match",
            where=Where(stage=Stage.CONNECT, peer=peer),
            why=render_differences(mismatches),
            hint=f"Serve the same model with the same KV dtype on both sides.{also}",
        )


def require_same_fingerprint(ours: Fingerprint, theirs: Fingerprint, peer: str, stage: Stage = Stage.CONNECT) -> None:
    """Raise FingerprintMismatchError, listing the conflicting fields, unless KV can move between the two ranks."""
    mismatches = find_handoff_differences(ours, theirs)
    if mismatches:
        raise FingerprintMismatchError(
            "model fingerprints do not match",
            where=Where(stage=stage, peer=peer),
            why=render_differences(mismatches),
            hint=suggest_fix(mismatches, "Serve the same model, revision and dtype on both sides."),
        )


def _format_range(first: int, count: int) -> str:
    return f"[{first}, {first + count})"


@dataclass(frozen=True, slots=True)
class _CommonShard:
    """The layers and KV heads that both the source and the destination of a copy hold, as model-wide indices.

    ``layout`` supplies each layer's sliding-window size. ``block_tokens`` is the block size if every block can be copied with the
    same pattern of byte ranges, which is faster to plan. Otherwise it is 0.
    """

    layers: range
    heads: range
    layout: Layout
    pools: Pools
    block_tokens: int

    def parts(self, span: PagesReady, tokens: int | None) -> list[Part]:
        """Return the parts of ``span``, a range of layers and tokens, to copy from the sending to the receiving rank.

        Only layers that both ranks hold are copied. A sliding-window layer skips the tokens before its window, which ends at the
        sequence length ``tokens``.
        """
        first_token = span.first_token
        end_token = span.first_token + span.tokens
        start = max(self.layers.start, span.first_layer)
        stop = min(self.layers.stop, span.first_layer + span.layers)
        if start >= stop or not self.heads:
            return []
        layers = range(start, stop)
        if not self.layout.windows:
            return [Part(layers, first_token, end_token)]
        end = end_token if tokens is None else tokens
        parts = []
        for window, group in groupby(layers, key=self.layout.window):
            group_layers = list(group)
            first = max(first_token, end - window) if window else first_token
            if first < end_token:
                parts.append(Part(range(group_layers[0], group_layers[-1] + 1), first, end_token))
        return parts


@lru_cache(_LAYOUT_CACHE_SIZE)
def _common_to(*layouts: Layout) -> _CommonShard:
    """Return the layers and KV heads that a transfer's source (first layout) and destination (last layout) both have.

    Raises LayoutMismatchError if the two layouts are incompatible.
    """
    require_compatible(layouts[-1], layouts[0], "the source of a plan")
    layers, heads = layouts[0].shard & layouts[-1].shard
    pools = Pools(layouts, heads)
    is_regular = layers and heads and not (layouts[-1].windows or layouts[-1].layer_dims)
    return _CommonShard(layers, heads, layouts[-1], pools, pools.block_tokens if is_regular else 0)


@lru_cache(_LAYOUT_CACHE_SIZE)
def _separate_layers(*layouts: Layout) -> dict[int, tuple[Pools, tuple[int, ...]]]:
    """Split KV layouts into single layers, so that a copy can be planned layer by layer when the layers differ in size.

    For each layer that the layouts have in common, return the layouts reduced to that layer, and the layer's byte offset in each
    original layout.
    """
    layers, heads = layouts[0].shard & layouts[-1].shard
    singles = [replace(each, layers=1, first_layer=0, windows=(), layer_dims=(), layer_order=()) for each in layouts]
    pools = {dim: Pools(tuple(replace(each, head_dim=dim) for each in singles), heads) for dim in set(layouts[0].layer_dims)}
    sides = [dict(zip(each.held_layers, each.locate_pages(), strict=True)) for each in layouts]
    return {layer: (pools[layouts[0].get_head_dim(layer)], tuple(pages[layer][0] for pages in sides)) for layer in layers}


class _MixedWalk:
    """Computes a sequence's byte ranges in pools whose layers differ in size. Layers of equal size share the computation."""

    def __init__(self, pools: Pools, tables: Sequence[Blocks], max_shapes: int, in_pools: bool) -> None:
        self._layers = _separate_layers(*pools.layouts)
        distinct = {single for single, _ in self._layers.values()}
        self._walks = {single: Walk(single, tables, max_shapes, in_pools) for single in distinct}

    def planes(self, part: Part) -> Planes:
        layers = []
        for layer in part.layers:
            pools, offsets = self._layers[layer]
            runs, steps = self._walks[pools].planes(part._replace(layers=range(1)))
            layers.append(Planes(runs, tuple(step + offset for step, offset in zip(steps, offsets, strict=True))))
        return _join(layers, len(layers[0].steps))


class _SpanMapper:
    """Maps ranges of layers and tokens to byte ranges in one or two pools, given one block table per pool.

    Raises ProtocolError if a range or one of its blocks is out of bounds.
    """

    def __init__(
        self, shard: _CommonShard, tables: Sequence[Blocks], tokens: int | None, max_shapes: int = 1, in_pools: bool = False
    ) -> None:
        # There is one KV layout per block table: either a single pool's, or the source's and then the destination's.
        layouts = shard.pools.layouts
        capacity = min(len(tables[0]) * layouts[0].block_tokens, len(tables[-1]) * layouts[-1].block_tokens)
        self._max_tokens = capacity if tokens is None else min(capacity, tokens)
        self._tokens = tokens
        self._shard = shard
        self._tables = tables
        self._max_shapes = max_shapes
        self._in_pools = in_pools
        # The planner for arbitrary token ranges is created on first use, because transfers of whole blocks do not need it.
        self._walk: Walk | _MixedWalk | None = None

    @property
    def whole(self) -> PagesReady:
        return PagesReady(0, self._shard.layout.total_layers, 0, self._max_tokens)

    @property
    def run_bytes(self) -> int:
        """The size of each contiguous piece in which a full KV block is copied, or 0 if the pieces differ in size."""
        shard = self._shard
        return shard.pools.find_block_pattern(shard.layers).length if shard.block_tokens else 0

    def of(self, span: PagesReady) -> Planes:
        """Return the byte ranges that hold the layers and tokens in ``span``. Adjacent ranges are not necessarily merged.

        The arrays are cached and must not be modified.
        """
        shard = self._shard
        first = span.first_token
        end = span.first_token + span.tokens
        size = self._in_pools and shard.block_tokens
        layers = range(span.first_layer, span.first_layer + span.layers)
        if size and layers == shard.layers and 0 <= first < end <= self._max_tokens and not (first % size or end % size):
            return shard.pools.place_blocks(shard.layers, self._tables, first // size, end // size)
        require_span(span, self._shard.layout.total_layers, 0, self._max_tokens)
        if self._walk is None:
            walk = _MixedWalk if shard.layout.layer_dims else Walk
            self._walk = walk(shard.pools, self._tables, self._max_shapes, self._in_pools)
        parts = self._shard.parts(span, self._tokens)
        if len(parts) == 1:
            return self._walk.planes(parts[0])
        return _join([self._walk.planes(part) for part in parts], len(self._shard.pools.layouts))


class Plans(_SpanMapper):
    """Computes the byte ranges that a hand-off must copy, for one range of layers and tokens at a time. Not thread-safe.

    Each result has the source's ranges at index 0 and the destination's at index 1. Set ``in_pools`` to skip the bounds checks if
    all block IDs are known to be valid. See :func:`plan` for the other arguments and the errors.
    """

    def __init__(
        self,
        src: Layout,
        src_blocks: Blocks,
        dst: Layout,
        dst_blocks: Blocks,
        tokens: int | None = None,
        *,
        in_pools: bool = False,
    ) -> None:
        super().__init__(_common_to(src, dst), (src_blocks, dst_blocks), tokens, _SHAPE_CACHE_SIZE, in_pools)


def _join(parts: Sequence[Planes], num_sides: int) -> Planes:
    if len(parts) == 1:
        return parts[0]
    return Planes(joined_runs([part.one_by_one() for part in parts], num_sides), (np.zeros(1, np.int64),) * num_sides)
