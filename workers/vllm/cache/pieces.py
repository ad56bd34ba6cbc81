"""Decides which prefill ranks send which slices of KV (*pieces*) to a decode rank, and locates them in a cache. No I/O.

Tensor parallelism divides KV within a page. A page consists of byte ranges called *parts*. Each part is split into equal shards,
such as KV heads, which go to the ranks in order.

Decode context parallelism divides KV by tokens, and assigns whole blocks to its ranks round-robin. Positions are given in
*units*: one layer's blocks, at the attention kernel's block size, numbered from the prompt's start across all ranks. A layer that
keeps a circular buffer or a recurrent state has only unit 0. Where kernel blocks may differ between the engines, a unit is
instead a fixed number of tokens of one head.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import gcd, prod
from typing import NamedTuple

import numpy as np

from kvferry.control import Piece
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.packing import Part, find_held_shards
from kvferry.workers.vllm.topology import Sharding

_CACHE_SIZE = 64


def split_state(
    shapes: Sequence[Sequence[int]],
    itemsizes: Sequence[int],
    tp_size: int,
    *,
    values_first: bool,
    has_one_group: bool = False,
    alignment: int = 1,
) -> tuple[Part, ...]:
    """Return the byte ranges of a Mamba-2 or gated delta net page that tensor parallelism shards separately.

    The result is empty unless the page consists of a convolution state and a recurrent state.

    The convolution's channels are three projections, each sharded on its own: x, B and C in Mamba-2 (``values_first``), and Q, K
    and V in a gated delta net. Its rows, one for each earlier token, are either the outer or the inner axis.

    Args:
        shapes: The shapes of this rank's convolution state and recurrent state.
        has_one_group: Whether all ranks hold the same B and C.
        alignment: The alignment of each state within the page, in bytes.
    """
    if [len(shape) for shape in shapes] != [2, 3]:
        return ()
    conv, (num_heads, head_size, state_size) = shapes
    num_channels = max(conv)
    num_rows = min(conv)
    num_keys, remainder = divmod(num_channels - num_heads * head_size, 2 * state_size)
    if remainder or num_keys < 1:
        return ()
    values = num_heads, num_heads * tp_size, head_size
    keys = num_keys, 1 if has_one_group else num_keys * tp_size, state_size
    num_outer, num_inner = (num_rows, 1) if conv[0] == num_rows else (1, num_rows)
    parts = []
    offset = 0
    for num_held, num_shards, width in ([values, keys, keys] if values_first else [keys, keys, values]) * num_outer:
        parts.append(Part(offset, num_shards, width * num_inner * itemsizes[0]))
        offset += num_held * parts[-1].shard_bytes
    return (*parts, Part(offset + -offset % alignment, num_heads * tp_size, prod(shapes[1][1:]) * itemsizes[1]))


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer's cache on a rank.

    Attributes:
        offset: The byte offset of the layer's first attention-kernel block in the rank's KV cache.
        stride: Bytes between kernel blocks.
        units_per_block: Units per scheduler block.
        is_single_block: Whether a request hands off only one block, as with a circular buffer or a recurrent state.
        units_per_head: The units into which each head of a kernel block is cut, or 0 if a unit is a whole kernel block.
    """

    group: int
    parts: tuple[Part, ...]
    offset: int
    stride: int
    num_rows: int
    units_per_block: int = 1
    is_dcp_sharded: bool = False
    is_single_block: bool = False
    units_per_head: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """The layers of all pipeline stages, sorted by name, and how this engine shards them.

    Attributes:
        wire_heads: The number of KV heads in the layout that the engine reports to its sidecar. If it is above 1, the sidecars
            reshard KV by head during a transfer. A decode rank then need not select heads itself, and requests whole pages from
            each prefill rank that has some of its heads.
    """

    layers: tuple[Layer, ...]
    sharding: Sharding
    wire_heads: int = 1

    def find_held_shards(self, part: Part, rank: int) -> range:
        return find_held_shards(part.num_shards, self.sharding.locate(rank).tp_rank, self.sharding.tp_size)


class BlockTable(NamedTuple):
    """A slice of a request's block table in one KV cache group: the IDs ``blocks``, which end just before index ``end``."""

    blocks: Sequence[int]
    end: int


class _Route(NamedTuple):
    """Says which prefill ranks (``sources``) send a decode rank a range of tensor-parallel ``shards`` of one layer's KV.

    If the prefill engine uses vLLM's decode context parallelism (DCP), its blocks are spread over DCP ranks, and ``dcp_rank``
    selects the blocks of one of them. None selects all blocks.
    """

    layer: int
    part: int
    shards: range
    dcp_rank: int | None
    sources: tuple[int, ...]


def plan_pieces(model: Model, rank: int, source: Sharding, tables: Sequence[BlockTable]) -> dict[tuple[int, ...], list[Piece]]:
    """Return the slices of KV that a decode rank must fetch, grouped by the prefill ranks that can send them.

    ``tables`` has the decode rank's destination blocks for each KV cache group.

    Raises:
        ValueError: The two engines have different layers, or no prefill rank has one of the slices.
    """
    place = model.sharding.locate(rank)
    pieces = dict[tuple[int, ...], list[Piece]]()
    for route in _list_routes(model, rank, source):
        layer = model.layers[route.layer]
        for units in _list_units(layer, tables[layer.group], place.dcp_rank, model.sharding.dcp_size, route, source.dcp_size):
            if not route.sources:
                raise ValueError("no prefill rank has these tokens of this rank's heads")
            piece = Piece(route.layer, route.part, route.shards.start, len(route.shards), units.start, units.step, len(units))
            pieces.setdefault(route.sources, []).append(piece)
    return pieces


@lru_cache(_CACHE_SIZE)
def list_readers(model: Model, source: Sharding) -> tuple[tuple[int, ...], ...]:
    """Return, for each prefill rank, the decode ranks that send it requests.

    A prefill rank whose KV no decode rank needs is still assigned one, which tells it to free that KV.
    """
    readers: list[list[int]] = [[] for _ in range(source.num_ranks)]
    for rank in range(model.sharding.num_ranks):
        for each in {each for route in _list_routes(model, rank, source) for each in route.sources}:
            readers[each].append(rank)
    return tuple(tuple(ranks or [each % model.sharding.num_ranks]) for each, ranks in enumerate(readers))


def find_rows(model: Model, rank: int, piece: Piece, tables: Sequence[BlockTable]) -> Indices:
    """Return the indices of the units in this rank's cache that hold the slice of KV ``piece``.

    If the peer has a larger block size, the slice can extend beyond the prompt or its sliding window. Those positions map to the
    nearest block that exists. That is harmless, because attention masks them, so any finite values will do.

    Raises ValueError if the rank does not have the slice.
    """
    sharding = model.sharding
    place = model.sharding.locate(rank)
    if not (0 <= piece.layer < len(model.layers) and sharding.stages[piece.layer] == place.stage):
        raise ValueError(f"layer {piece.layer} is not on this rank")
    layer = model.layers[piece.layer]
    blocks, end = tables[layer.group]
    positions, within = np.divmod(piece.first_unit + piece.unit_step * np.arange(piece.num_units), layer.units_per_block)
    if layer.is_dcp_sharded:
        positions, owners = np.divmod(positions, sharding.dcp_size)
        if (owners != place.dcp_rank).any():
            raise ValueError("the tokens are on another rank, probably because the block sizes differ")
    # A layer with local attention has no blocks to hand off if its window starts after the last transferred token. A request for
    # its KV is then invalid.
    if not blocks:
        raise ValueError(f"layer {piece.layer} has no blocks for this prompt")
    indices = np.clip(positions - (end - len(blocks)), 0, len(blocks) - 1)
    rows: Indices = np.asarray(blocks, np.int64)[indices] * layer.units_per_block + within
    return rows


@lru_cache(_CACHE_SIZE)
def _list_routes(model: Model, rank: int, source: Sharding) -> tuple[_Route, ...]:
    if len(source.stages) != len(model.layers):
        raise ValueError(f"the prefill engine has {len(source.stages)} cached layers, and this one has {len(model.layers)}")
    place = model.sharding.locate(rank)
    routes = []
    nearest = place.tp_rank * source.tp_size // model.sharding.tp_size
    for number, layer in enumerate(model.layers):
        if model.sharding.stages[number] != place.stage:
            continue
        for index, part in enumerate(layer.parts):
            held = model.find_held_shards(part, rank)
            for dcp_rank in range(source.dcp_size) if layer.is_dcp_sharded else (None,):
                holders = _choose_holders(source, source.stages[number], dcp_rank, part.num_shards, held, nearest)
                if model.wire_heads > 1 or not holders:
                    routes.append(_Route(number, index, range(0), dcp_rank, tuple(each for _, each in holders)))
                elif layer.units_per_head:
                    for shards, each in holders:
                        routes += [_Route(number, index, range(head, head + 1), dcp_rank, (each,)) for head in shards]
                else:
                    routes += [_Route(number, index, shards, dcp_rank, (each,)) for shards, each in holders]
    return tuple(routes)


@lru_cache(16 * _CACHE_SIZE)
def _choose_holders(
    source: Sharding, stage: int, dcp_rank: int | None, num_shards: int, wanted: range, nearest: int
) -> tuple[tuple[range, int], ...]:
    """Choose the prefill ranks from which to read the ``wanted`` tensor-parallel shards of a layer's KV.

    Returns (range of shards, prefill rank) pairs, or nothing if no rank has one of the shards. If several ranks have copies of a
    shard, the one whose TP rank is closest to ``nearest`` is chosen.
    """
    places = {rank: source.locate(rank) for rank in range(source.num_ranks)}
    holders: dict[range, int] = {}
    for rank in sorted(places, key=lambda rank: abs(places[rank].tp_rank - nearest)):
        held = find_held_shards(num_shards, places[rank].tp_rank, source.tp_size)
        shards = range(max(held.start, wanted.start), min(held.stop, wanted.stop))
        if shards and places[rank].stage == stage and dcp_rank in (None, places[rank].dcp_rank):
            holders.setdefault(shards, rank)
    return tuple(sorted(holders.items(), key=lambda item: item[0].start)) if sum(map(len, holders)) == len(wanted) else ()


def _list_units(layer: Layer, table: BlockTable, dcp_rank: int, dcp_size: int, route: _Route, theirs: int) -> Iterator[range]:
    """Yield the ranges of a layer's blocks that this decode rank receives from one group of prefill ranks (``route``).

    The ranges count units, which may be smaller than the scheduler's blocks. ``dcp_size`` is the decode
    context parallel (DCP) size of this engine, and ``theirs`` is that of the prefill engine.
    """
    first = table.end - len(table.blocks)
    size = layer.units_per_block
    if not table.blocks:
        return
    if layer.is_single_block:
        yield range(1)
    elif not layer.is_dcp_sharded or dcp_size == theirs == 1:
        yield range(first * size, table.end * size)
    else:
        period = theirs // gcd(dcp_size, theirs)
        for index in range(first, min(table.end, first + period)):
            if (position := index * dcp_size + dcp_rank) % theirs == route.dcp_rank:
                for within in range(size):
                    yield range(position * size + within, table.end * dcp_size * size, period * dcp_size * size)
