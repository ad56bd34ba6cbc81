"""Describes a KV cache whose arrays differ in shape or block table, and packs it into staging buffers for hand-offs.

Arrays that share a block table form a *cache group*. A receiver requests a slice of one array with a ``Piece`` message, whose
``layer`` field is the array's index across all groups. If the message's ``num_shards`` is 0, the slice is measured in blocks.
Otherwise it is measured in rows, which result from flattening all axes before the one that tensor parallelism splits.

With a sliding window, the receiver's block table may cover only the end of the sender's. To line the two up, both sides number
their blocks so that the table ends at the same fixed position, ``MAX_BLOCKS``.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from kvferry.control import Piece
from kvferry.errors import ConfigError, InvalidRequestError, LayoutMismatchError
from kvferry.layout import Axis, DType, Kind, Layout
from kvferry.transfer.exchange.messages import MAX_BLOCKS
from kvferry.transfer.exchange.reading import WHERE, make_length_error
from kvferry.workers.client.memory.arrays import Array, as_array, as_integers, is_array, require_writable
from kvferry.workers.client.memory.tensors import Integers, check_blocks
from kvferry.workers.client.spec import KVSpec, get_dtype_name
from kvferry.workers.device.pages import DevicePages, Indices, choose_pool_layout
from kvferry.workers.handoff.direct.paths import View
from kvferry.workers.handoff.packing import Cells, Move, Packed, Part, SizedPiece, find_held_shards

# The target size of a staging slot. Hand-offs move whole slots, so larger ones would waste more of the last slot, and smaller
# ones would lengthen a long prompt's block table.
_SLOT_BYTES = 1 << 20
_MAX_CACHED_VIEWS = 4096
_MAX_CACHED_SOURCES = 64


@dataclass(frozen=True, eq=False)
class CacheArray:
    """A contiguous array ``[blocks, ...]``, and how tensor parallelism divides it.

    Peers must have the same tensor-parallel size unless every array is replicated or has a ``tp_axis``. With pipeline
    parallelism, every rank lists the arrays of the whole model, and those of other stages with 0 blocks.

    Attributes:
        tp_axis: The axis that is split across the ranks in rank order, such as the axis of the KV heads.
        tp_sizes: The unsharded size of ``tp_axis``. If the axis concatenates sections that are split separately, give one size
            per section. If a section has fewer elements than there are ranks, consecutive ranks hold the same element.
        is_replicated: Whether all ranks hold the same values.
    """

    array: Array
    _: KW_ONLY
    tp_axis: int | None = None
    tp_sizes: Sequence[int] = ()
    is_replicated: bool = False


@dataclass(frozen=True, eq=False)
class CacheGroup:
    """Cache arrays that share a block table.

    ``is_window`` marks a sliding-window group, whose receiver may list fewer blocks than the sender and gets the trailing ones.
    """

    arrays: Sequence[CacheArray]
    _: KW_ONLY
    is_window: bool = False


class GroupRank(NamedTuple):
    """The tensor-parallel position of a rank, and which of the model's KV cache tensors it lacks.

    The tensors are numbered across all cache groups. Bit ``i`` of ``missing`` is set if tensor ``i`` belongs to another pipeline
    stage.
    """

    tp_rank: int
    tp_size: int
    missing: int = 0

    def holds(self, array: int) -> bool:
        return not self.missing >> array & 1

    def find_shards(self, num_shards: int) -> range:
        return find_held_shards(num_shards, self.tp_rank, self.tp_size)


class Share(NamedTuple):
    """The portion of one KV cache array that this rank receives from one sending rank.

    ``shards`` selects the KV heads, or other units of tensor parallelism, to receive. An empty range means that the sender's
    pages are copied whole.
    """

    group: int
    array: int
    source: int
    part: int
    shards: range


class _Array(NamedTuple):
    """One tensor of a KV cache group, viewed as bytes with the shape ``[blocks, page_bytes]``.

    Each page is divided into ``num_rows`` equal rows. ``parts`` lists the sections of a row, each of which is sharded separately
    across the tensor-parallel ranks.
    """

    group: int
    pages: DevicePages
    dtype: str
    num_rows: int
    parts: tuple[Part, ...]

    @property
    def whole_bytes(self) -> int:
        """The size of a page without tensor parallelism."""
        return self.num_rows * sum(part.num_shards * part.shard_bytes for part in self.parts)


class GroupedCache:
    """One rank's KV cache, made up of cache groups. A cache group is a set of arrays that share a block table.

    The constructor raises InvalidRequestError if ``groups`` are invalid.

    Attributes:
        layout: The layout of the host buffers (slots) in which KV is staged for transfer, with the block count left at 0. A slot
            holds plain bytes, and has the same size at every tensor-parallel size.
        fingerprint: The model identity that peers compare before they exchange KV. It includes a digest of the arrays' unsharded
            shapes.
        num_blocks: The number of staging slots that the whole cache would fill.
        views: For each array, the ID of its *view*, a set of arrays that RDMA or NIXL transfers together. A view's arrays are in
            the same group, and are paged and sharded alike.
    """

    def __init__(self, spec: KVSpec, groups: Sequence[CacheGroup]) -> None:
        self._are_windows = [bool(group.is_window) for group in groups]
        self._arrays = [
            _describe(each, number, f"cache[{number}].arrays[{index}]", GroupRank(spec.tp_rank, spec.tp_size))
            for number, group in enumerate(groups)
            for index, each in enumerate(group.arrays)
        ]
        missing = sum(1 << index for index, each in enumerate(self._arrays) if not len(each.pages))
        self.rank = GroupRank(spec.tp_rank, spec.tp_size, missing)
        self.pages = [each.pages for each in self._arrays if len(each.pages)]
        if len({str(getattr(each, "device", "cpu")) for each in self.pages}) != 1:
            raise InvalidRequestError("the cache must have at least one block and be on one device", field="cache")
        self._limits = [
            min((len(each.pages) for each in self._arrays if each.group == group and len(each.pages)), default=1 << 62)
            for group in range(len(groups))
        ]
        self.layout = _choose_layout(self._arrays, spec)
        self.num_blocks = 1 + sum(each.nbytes for each in self.pages) // self.layout.block_bytes
        shapes = [
            (each.group, each.dtype, each.num_rows, [(part.num_shards, part.shard_bytes) for part in each.parts])
            for each in self._arrays
        ]
        digest = hashlib.sha256(json.dumps([self._are_windows, shapes]).encode()).hexdigest()[:12]
        is_portable = all(each.is_replicated or each.tp_axis is not None for group in groups for each in group.arrays)
        name = f"cache groups {digest}" + ("" if is_portable else f" for TP size {spec.tp_size}")
        self.fingerprint = replace(spec.fingerprint, dtype=f"{spec.fingerprint.dtype}, {name}")
        forms = [(each.group, each.num_rows, *(part.num_shards for part in each.parts)) for each in self._arrays]
        numbers = {form: number for number, form in enumerate(dict.fromkeys(forms), 1)}
        self.views = [numbers[form] for form in forms]
        self._cells = Cells(replace(self.layout, blocks=1))
        # Cache the array views that hand-offs copy. The GPU copier remembers addresses and strides per array object, and would
        # have to compute them again for each new view.
        self._view = lru_cache(_MAX_CACHED_VIEWS)(self._view_units)
        self._assign = lru_cache(_MAX_CACHED_SOURCES)(self._list_shares)

    def check_blocks(self, blocks: Integers, *, distinct: bool = False) -> Indices:
        """Return a copy of ``blocks``. Raises InvalidRequestError unless all are valid block IDs of the first cache group."""
        return check_blocks(blocks, self._limits[0], distinct=distinct)

    def check_others(self, others: Sequence[Integers]) -> list[Indices]:
        """Validate and copy a hand-off's ``other_blocks``, which has the block IDs of each KV cache group but the first.

        Raises InvalidRequestError if they are invalid.
        """
        if not isinstance(others, list | tuple) or len(others) != len(self._limits) - 1:
            what = f"other_blocks must be a list with the blocks of each of the {len(self._limits) - 1} further groups"
            raise InvalidRequestError(what, field="other_blocks")
        tables = list(map(check_blocks, others, self._limits[1:]))
        if any(len(table) > MAX_BLOCKS for table in tables):
            raise InvalidRequestError(f"a group can have at most {MAX_BLOCKS} blocks", field="other_blocks")
        return tables

    def require_equal_lengths(self, tables: Sequence[Indices], sent: Sequence[int], source: GroupRank) -> None:
        """Check that the sender's block count in each cache group (``sent``) equals the length of the receiver's block table.

        Raises LayoutMismatchError otherwise. In a sliding-window group, the sender may have more blocks.
        """
        for group in {each.group for index, each in enumerate(self._arrays) if source.holds(index) and len(each.pages)}:
            if sent[group] < len(tables[group]) or (sent[group] > len(tables[group]) and not self._are_windows[group]):
                raise make_length_error(group, sent[group], len(tables[group]))

    def assign(self, sources: Sequence[GroupRank]) -> list[Share]:
        """Return which shards of which arrays this rank receives from each sender.

        Raises LayoutMismatchError if no sender holds a shard that this rank needs.
        """
        return self._assign(tuple(sources))

    def plan(
        self, shares: Sequence[Share], tables: Sequence[Indices], span: range, max_slots: int, *, has_others: bool
    ) -> dict[int, list[tuple[Piece, ...]]]:
        """Return the slices of KV to request from each sender, in batches that fit in ``max_slots`` staging buffer slots.

        Each KV cache group has a block table in ``tables``. For the first group, only the blocks at the indices ``span`` are
        requested. The other groups are requested in full if ``has_others`` is true, and otherwise not at all.
        """
        pieces: dict[int, list[SizedPiece]] = {}
        for _, index, source, part, shards in shares:
            array = self._arrays[index]
            num_blocks = len(tables[array.group])
            size = array.num_rows if shards else 1
            if blocks := range(num_blocks * has_others) if array.group else span:
                first_unit = (MAX_BLOCKS - num_blocks + blocks.start) * size
                piece = Piece(index, part, shards.start, len(shards), first_unit, 1, len(blocks) * size)
                pieces.setdefault(source, []).append(self._measure(piece))
        return {
            source: [tuple(each.piece for each in batch) for batch in self._cells.split(listed, max_slots)]
            for source, listed in pieces.items()
        }

    def describe_views(self) -> dict[int, View]:
        """Describe this cache as several ordinary KV caches (views) that RDMA or NIXL can transfer, keyed by view ID.

        A view's layers are arrays that share a block table and are sharded alike. Raises ConfigError if the layers that this rank
        holds of a view are not consecutive.
        """
        arrays: dict[int, list[_Array]] = {}
        for number, array in zip(self.views, self._arrays, strict=True):
            arrays.setdefault(number, []).append(array)
        return {number: _describe_view(own, self.rank) for number, own in arrays.items() if any(len(each.pages) for each in own)}

    def is_direct(self, share: Share) -> bool:
        """Return whether ``share``, a slice of a cache array, can be sent from GPU to GPU without staging in host memory.

        Only one case needs staging: the slice has just some of a page's tensor-parallel shards, and the page concatenates several
        tensors that are sharded separately.
        """
        return not share.shards or len(self._arrays[share.array].parts) == 1

    def pack(self, pieces: Sequence[Piece], tables: Sequence[Indices], num_written: int = MAX_BLOCKS) -> Packed:
        """Plan where each requested slice of KV (``pieces``) is in this rank's cache, and where it goes in the staging buffer.

        ``tables`` has the block table of each KV cache group. In the first table, only the first ``num_written`` blocks contain
        KV so far and may be requested.

        Raises LayoutMismatchError unless this rank has all the slices.
        """
        sized = list(map(self._measure, pieces))
        rows = [self._find_rows(piece, tables, num_written) for piece in pieces]
        views = [self._view(piece.layer, piece.part, piece.first_shard, piece.num_shards) for piece in pieces]
        return Packed([*map(Move, views, rows, self._cells.place(sized))])

    def _list_shares(self, sources: tuple[GroupRank, ...]) -> list[Share]:
        return [
            Share(array.group, index, *share)
            for index, array in enumerate(self._arrays)
            if len(array.pages)
            for share in _assign_shards(array.parts, self.rank, [each if each.holds(index) else None for each in sources])
        ]

    def _measure(self, piece: Piece) -> SizedPiece:
        return SizedPiece(piece, self._view(piece.layer, piece.part, piece.first_shard, piece.num_shards).shape[1])

    def _view_units(self, index: int, part_index: int, first_shard: int, num_shards: int) -> DevicePages:
        if not (0 <= index < len(self._arrays) and self.rank.holds(index) and 0 <= part_index < len(self._arrays[index].parts)):
            raise _make_mismatch(f"the sender has no part {part_index} of array {index}")
        array = self._arrays[index]
        if not num_shards:
            return array.pages
        part = array.parts[part_index]
        held = self.rank.find_shards(part.num_shards)
        if not held.start <= first_shard < first_shard + num_shards <= held.stop:
            raise _make_mismatch(f"the sender lacks shard {first_shard} of array {index}")
        start = part.offset + (first_shard - held.start) * part.shard_bytes
        return array.pages.reshape(len(array.pages) * array.num_rows, -1)[:, start : start + num_shards * part.shard_bytes]

    def _find_rows(self, piece: Piece, tables: Sequence[Indices], num_written: int) -> Indices:
        array = self._arrays[piece.layer]
        if array.group >= len(tables):
            raise _make_mismatch(f"the sender has not written group {array.group}")
        table = tables[array.group]
        size = array.num_rows if piece.num_shards else 1
        first = piece.first_unit - (MAX_BLOCKS - len(table)) * size
        count = len(table) if array.group else min(len(table), num_written)
        if piece.unit_step != 1 or not 0 <= first < first + piece.num_units <= count * size:
            raise _make_mismatch(f"group {array.group} has only {count} blocks on the sender")
        if size == 1:
            return table[first : first + piece.num_units]
        positions, within = np.divmod(np.arange(first, first + piece.num_units), size)
        return table[positions] * size + within


def _describe(described: CacheArray, group: int, name: str, rank: GroupRank) -> _Array:
    array = as_array(described.array, name, allows_gpu=False) if isinstance(described, CacheArray) else None
    if array is None or not is_array(array):
        raise InvalidRequestError(f"{name} must be a CacheArray of a numpy array, or of a torch or DLPack tensor", field="cache")
    is_contiguous = array.flags.c_contiguous if isinstance(array, np.ndarray) else array.is_contiguous()
    if not (array.ndim and math.prod(array.shape[1:]) and is_contiguous):
        raise InvalidRequestError(f"{name} must be contiguous, with blocks that are not empty", field="cache")
    require_writable(array, name)
    pages = _view_bytes(as_integers(array).reshape(len(array), math.prod(array.shape[1:])))
    axis = described.tp_axis
    dtype = get_dtype_name(array.dtype)
    if axis is None and not described.tp_sizes:
        return _Array(group, pages, dtype, 1, (Part(0, 1 if described.is_replicated else rank.tp_size, pages.shape[1]),))
    sizes = described.tp_sizes if isinstance(described.tp_sizes, list | tuple) else (described.tp_sizes,)
    is_valid = isinstance(axis, int) and 0 < abs(axis) < array.ndim and not described.is_replicated
    if axis is None or not is_valid or not all(_is_divisible(size, rank.tp_size) for size in sizes):
        why = (
            f"tp_axis must be one of its later axes, and {rank.tp_size} ranks must divide each of tp_sizes or be a multiple of it"
        )
        raise InvalidRequestError(f"{name} has an invalid sharding", why=why, field="cache")
    counts = [len(rank.find_shards(size)) for size in sizes]
    if sum(counts) != array.shape[axis]:
        why = f"axis {axis} has the size {array.shape[axis]}, and this rank's share of tp_sizes is {sum(counts)}"
        raise InvalidRequestError(f"{name} has an invalid sharding", why=why, field="cache")
    num_rows = math.prod(array.shape[1:axis])
    shard_bytes = pages.shape[1] // num_rows // sum(counts)
    parts = [Part(sum(counts[:index]) * shard_bytes, int(size), shard_bytes) for index, size in enumerate(sizes)]
    return _Array(group, pages, dtype, num_rows, tuple(parts))


def _describe_view(arrays: Sequence[_Array], rank: GroupRank) -> View:
    """Describe arbitrary cache arrays as an ordinary KV cache, so that the RDMA and NIXL paths can transfer them.

    Each array is presented as a layer, each row of a page as a token, and each tensor-parallel shard as a head. If a page has
    several sections that are sharded separately, each rank's whole page is presented as one head instead.
    """
    held = [index for index, each in enumerate(arrays) if len(each.pages)]
    first = arrays[0]
    if held[-1] - held[0] >= len(held):
        raise ConfigError(f"this rank's arrays of one shape in cache group {first.group} are not consecutive")
    if len(first.parts) == 1:
        num_rows = first.num_rows
        num_heads = first.parts[0].num_shards
        dims = [each.parts[0].shard_bytes for each in arrays]
    else:
        num_heads = math.gcd(rank.tp_size, math.lcm(*(part.num_shards for part in first.parts)))
        num_rows = 1
        dims = [each.pages.shape[1] for each in arrays]
    ours = tuple(dims[index] for index in held)
    layout = Layout(
        *(len(held), 1, len(rank.find_shards(num_heads)), max(ours), DType.UINT8, num_rows),
        order=(Axis.LAYER, Axis.BLOCK, Axis.TENSOR, Axis.TOKEN, Axis.HEAD),
        tp_rank=rank.tp_rank,
        tp_size=rank.tp_size,
        head_copies=max(1, rank.tp_size // num_heads),
        first_layer=held[0],
        layers_after=len(arrays) - 1 - held[-1],
    )
    if len(set(dims)) > 1:
        layout = replace(layout, layer_dims=ours, layer_order=tuple(range(len(ours))))
    return View(first.group, [arrays[index].pages for index in held], layout)


def _is_divisible(size: object, num_ranks: int) -> bool:
    return isinstance(size, int | np.integer) and bool(size > 0) and not (size % num_ranks and num_ranks % size)


def _view_bytes(rows: Array) -> DevicePages:
    if isinstance(rows, np.ndarray):
        return rows.view(np.uint8)
    import torch

    return rows.view(torch.uint8)


def _choose_layout(arrays: Sequence[_Array], spec: KVSpec) -> Layout:
    """Choose the layout of the host staging pool through which a KV cache with several cache groups is handed off.

    Any tensor's page must fit into a staging slot, so the slot size is a multiple of the largest unsharded page. If possible, a
    slot is no larger than _SLOT_BYTES, and no larger than one block of the first cache group.
    """
    largest = max(each.whole_bytes for each in arrays)
    wanted = min(_SLOT_BYTES, sum(each.whole_bytes for each in arrays if not each.group))
    token_bytes = -(-largest * max(1, wanted // largest) // spec.block_tokens)
    layout = Layout(1, 1, 1, token_bytes, DType.UINT8, spec.block_tokens, kind=Kind.LATENT)
    return choose_pool_layout(replace(layout, tp_rank=spec.tp_rank, tp_size=spec.tp_size, head_copies=spec.tp_size), 0)


def _assign_shards(parts: Sequence[Part], reader: GroupRank, sources: Sequence[GroupRank | None]) -> list[tuple[int, int, range]]:
    """Choose the sending ranks from which the rank ``reader`` gets its tensor-parallel shards of one cache array.

    ``parts`` are the separately sharded sections of a page. ``sources`` are the sending ranks, with None for one that lacks the
    array. Returns (index in ``sources``, index in ``parts``, range of shards) for each read.
    """
    wanted = [reader.find_shards(part.num_shards) for part in parts]
    held = [[source.find_shards(part.num_shards) if source else range(0) for part in parts] for source in sources]
    if wanted in held:
        return [(held.index(wanted), 0, range(0))]
    return [
        (index, number, shards)
        for number in range(len(parts))
        for index, shards in _cover(wanted[number], [each[number] for each in held])
    ]


def _cover(wanted: range, held: Sequence[range]) -> Iterator[tuple[int, range]]:
    while wanted:
        index = next((index for index, each in enumerate(held) if wanted.start in each), None)
        if index is None:
            hint = "List source ranks that together hold all of this rank's shards."
            raise _make_mismatch(f"no source holds shard {wanted.start} of an array", hint)
        end = min(wanted.stop, held[index].stop)
        yield index, range(wanted.start, end)
        wanted = range(end, wanted.stop)


def _make_mismatch(why: str, hint: str = "") -> LayoutMismatchError:
    return LayoutMismatchError("the cache groups do not match", where=WHERE, why=why, hint=hint)
