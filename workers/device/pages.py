"""Describes KV pages as rows of opaque bytes, copies between them, and their layout in a staging pool. Pure (no I/O)."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from kvferry.layout import Axis, Layout
from kvferry.types import BlockId

# The min number of evenly spaced ranges that get a cuMemcpy2D call of their own. Fewer are cheaper as part of a batched copy.
_MIN_ROWS = 8

Bytes = npt.NDArray[np.uint8]
Indices = npt.NDArray[np.int64]
DevicePages: TypeAlias = Any
"""A uint8 torch tensor ``[blocks, page_bytes]`` with contiguous rows. In host memory it may also be a numpy array."""


@dataclass(frozen=True, slots=True)
class PageArray:
    """One layer's pages in an allocation. The page of block ``b`` starts ``offset + b * block_stride`` bytes into it."""

    offset: int
    block_stride: int
    page_bytes: int

    def view(self, memory: Any, num_blocks: int) -> Any:
        """Return the ``[num_blocks, page_bytes]`` view of ``memory``, a flat uint8 array or tensor."""
        shape = (num_blocks, self.page_bytes)
        strides = (self.block_stride, 1)
        if isinstance(memory, np.ndarray):
            return np.ndarray(shape, np.uint8, memory, self.offset, strides)
        return memory[self.offset :].as_strided(shape, strides)


def view_pages(memory: Any, layout: Layout) -> list[Any]:
    """Return one array view per layer of the KV pool that begins at the first byte of ``memory``.

    The two outermost axes of ``layout`` must be layer and block.
    """
    return [PageArray(*location).view(memory, layout.blocks) for location in layout.locate_pages()]


def view_host_memory(address: int, shape: tuple[int, ...], strides: tuple[int, ...] | None = None) -> Bytes:
    """Return an array over memory that the caller keeps alive."""
    interface = {"version": 3, "typestr": "|u1", "data": (address, False), "shape": shape, "strides": strides}
    return np.asarray(SimpleNamespace(__array_interface__=interface))


class Spans(NamedTuple):
    """The byte ranges of a KV block that are contiguous on both the device and the host, with one array element per range.

    ``device`` and ``host`` are the addresses in device block 0 and host slot 0. The strides are the bytes from one block or slot
    to the next.
    """

    device: Indices
    device_strides: Indices
    host: Indices
    host_strides: Indices
    sizes: Indices

    def build_extents(self, blocks: Sequence[int] | Indices, slots: Sequence[int] | Indices) -> tuple[Indices, Indices, Indices]:
        """Return the device addresses, host addresses and byte counts of some blocks, with adjacent extents merged."""
        device = (self.device[:, None] + self.device_strides[:, None] * np.asarray(blocks, np.int64)).ravel()
        host = (self.host[:, None] + self.host_strides[:, None] * np.asarray(slots, np.int64)).ravel()
        sizes = self.sizes.repeat(len(blocks))
        # For a short copy, numpy's helpers in Python, such as diff(), would cost more than the arithmetic.
        is_first = np.empty(len(host), bool)
        is_first[:1] = True
        is_first[1:] = ((device + sizes)[:-1] != device[1:]) | ((host + sizes)[:-1] != host[1:])
        [firsts] = is_first.nonzero()
        return device[firsts], host[firsts], np.add.reduceat(sizes, firsts)


class Rows(NamedTuple):
    """A two-dimensional copy, whose rows are adjacent on the device and ``host_stride`` bytes apart on the host."""

    device: int
    host: int
    host_stride: int
    row_bytes: int
    num_rows: int


def find_rows(
    device: Indices, host: Indices, sizes: Indices, strides: Indices, chunk_bytes: int
) -> tuple[list[Rows], npt.NDArray[np.bool_]]:
    """Group the byte ranges of a host-GPU copy, so that one 2-D memcpy can move each group of evenly spaced ranges.

    Return the groups, and a mask of the ranges that are in no group.

    Args:
        strides: The allowed distances in bytes between a group's ranges in host memory.
        chunk_bytes: Host memory is pinned in separate chunks of this size. No group crosses a chunk boundary, and no input range
            may cross one.
    """
    steps = np.diff(host)
    continues = (np.diff(device) == sizes[:-1]) & (np.diff(sizes) == 0) & (np.diff(host // chunk_bytes) == 0)
    continues &= np.isin(steps, strides) & (steps >= sizes[:-1])
    continues[1:] &= ~continues[:-1] | (np.diff(steps) == 0)
    firsts = np.flatnonzero(np.append(True, ~continues))
    counts = np.diff(firsts, append=len(host))
    chosen = firsts[is_long := counts >= _MIN_ROWS]
    table = np.transpose([device[chosen], host[chosen], steps[chosen], sizes[chosen], counts[is_long]])
    return list(map(Rows._make, table.tolist())), np.repeat(~is_long, counts)


@dataclass(frozen=True, slots=True, eq=False)
class Geometry:
    """The addresses, strides and lengths of a copy's device and host arrays.

    Attributes:
        host_bounds: The lowest address of all host slots, and the address after their highest.
        block_bytes: The size of one block's pages in all arrays.
    """

    spans: Spans
    num_blocks: int
    num_slots: int
    host_bounds: tuple[int, int] = (0, 0)
    block_bytes: int = 0


@dataclass(frozen=True, slots=True)
class PageCopy:
    """Pairs the page ``device[i][blocks[j]]`` with ``host[i][slots[j]]``, for every ``i`` and ``j``.

    The arrays of one side need not share an allocation, a page size or a number of rows. Pass the same array objects to every
    copy, because their addresses and strides are cached by object identity. A caller that has kept their ``geometry`` may pass it
    to skip that lookup.
    """

    device: Sequence[DevicePages]
    blocks: Sequence[int] | Indices
    host: Sequence[Bytes]
    slots: Sequence[int] | Indices
    geometry: Geometry | None = None

    def validate(self) -> None:
        """Raise ValueError unless every page exists on both sides with the same size. Devices copy by raw address."""
        if len(self.blocks) != len(self.slots) or len(self.device) != len(self.host):
            raise ValueError("a copy needs one slot per block and one host array per device array")
        if len(self.device):
            geometry = self.measure()
            for name, rows, count in (("block", self.blocks, geometry.num_blocks), ("slot", self.slots, geometry.num_slots)):
                indices = rows.tolist() if isinstance(rows, np.ndarray) else rows
                if len(indices) and not 0 <= min(indices) <= max(indices) < count:
                    raise ValueError(f"a {name} is out of range")

    def measure(self) -> Geometry:
        """Return the addresses, strides and lengths of the device and host arrays between which pages are copied.

        The result is cached until one of the arrays is freed. Raises ValueError if a device array and its host array differ in
        page size.
        """
        if self.geometry is not None:
            return self.geometry
        arrays = (*self.device, *self.host)
        key = tuple(map(id, arrays))
        if (entry := _geometries.get(key)) is None:
            forget = partial(_geometries.pop, key)
            entry = _geometries[key] = _measure(self.device, self.host), [weakref.ref(each, forget) for each in arrays]
        return entry[0]

    def select(self, is_chosen: npt.NDArray[np.bool_]) -> PageCopy:
        """Return the copy of those blocks for which ``is_chosen`` is true."""
        blocks = np.asarray(self.blocks, np.int64)[is_chosen]
        slots = np.asarray(self.slots, np.int64)[is_chosen]
        return PageCopy(self.device, blocks, self.host, slots, self.geometry)

    def find_runs(self) -> tuple[Indices, Indices, Indices]:
        """Return the first block, first slot and length of each run in which both blocks and slots are consecutive."""
        blocks = np.asarray(self.blocks, np.int64)
        slots = np.asarray(self.slots, np.int64)
        starts = np.flatnonzero((np.diff(blocks, prepend=-2) != 1) | (np.diff(slots, prepend=-2) != 1))
        return blocks[starts], slots[starts], np.diff(starts, append=len(blocks))

    def build_extents(self) -> tuple[Indices, Indices, Indices]:
        """Return the device addresses, host addresses and byte counts of the copy, with adjacent pages merged."""
        return self.measure().spans.build_extents(self.blocks, self.slots)


# Geometries are cached by the IDs of their arrays. Each entry's weak references evict it when an array is freed.
_geometries: dict[tuple[int, ...], tuple[Geometry, object]] = {}


def _measure(device: Sequence[DevicePages], host: Sequence[Bytes]) -> Geometry:
    described = []
    for pair in zip(device, host, strict=True):
        if any(pages.ndim != 2 or pages.itemsize != 1 or locate_array(pages)[2] != 1 for pages in pair):
            raise ValueError("pages must be uint8 arrays of the shape [blocks, page_bytes] with contiguous rows")
        if pair[0].shape[1] != pair[1].shape[1]:
            raise ValueError(f"a page has {pair[0].shape[1]} bytes on the device and {pair[1].shape[1]} on the host")
        described.append((*locate_array(pair[0])[:2], *locate_array(pair[1])[:2], pair[1].shape[1]))
    # Intel XPU addresses exceed the range of int64, so they are wrapped around.
    table = (np.array(described, object) % (1 << 64)).astype(np.uint64).view(np.int64)
    # To need fewer copies, merge consecutive KV arrays whose pages lie back to back with the same stride, both on the device and
    # on the host.
    firsts = np.flatnonzero(np.append(True, (np.diff(table[:, :4], axis=0) != table[:-1, 4:] * (1, 0, 1, 0)).any(axis=1)))
    spans = Spans._make([*table[firsts, :4].T, np.add.reduceat(table[:, 4], firsts)])
    num_slots = min(map(len, host))
    host_bounds = find_bounds(spans.host, spans.host_strides, spans.sizes, num_slots)
    return Geometry(spans, min(map(len, device)), num_slots, host_bounds, int(spans.sizes.sum()))


def find_bounds(addresses: Indices, strides: Indices, sizes: Indices, num_rows: int) -> tuple[int, int]:
    """Return the lowest address of some arrays that have ``num_rows`` rows each, and the address after their highest."""
    last_rows = addresses + (num_rows - 1) * strides
    start = np.minimum(addresses, last_rows).min()
    end = (np.maximum(addresses, last_rows) + sizes).max()
    return int(start), int(end)


def locate_array(pages: DevicePages) -> tuple[int, ...]:
    """Return the address and the strides of an array or tensor."""
    return (pages.ctypes.data, *pages.strides) if isinstance(pages, np.ndarray) else (pages.data_ptr(), *pages.stride())


def choose_pool_layout(layout: Layout, num_slots: int, *, is_exported: bool = False) -> Layout:
    """Return the layout that a rank announces for its staging pool. It is block-major unless its layers differ in size.

    In block-major order, consecutive slots form one contiguous byte range, both for the device copy and for the network. Peers
    need not agree on the order, because the sidecars plan each transfer from both layouts.

    Args:
        layout: The layout of the KV cache.
        is_exported: Must be set with GPUDirect. The sidecar reads an exported cache in the pool's order, so the pool keeps the
            order of the cache.
    """
    if layout.layer_dims or is_exported:
        return replace(layout, blocks=num_slots)
    return replace(layout, blocks=num_slots, order=(Axis.BLOCK, *(axis for axis in layout.order if axis is not Axis.BLOCK)))


def view_slots(memory: Bytes, pool_layout: Layout, *, split_tensors: bool) -> list[Bytes]:
    """View a host pool's ``memory`` as one byte array per layer, with one row for each block (slot) of the pool.

    With ``split_tensors``, each layer's K and V get separate arrays.
    """
    if not split_tensors:
        return view_pages(memory, pool_layout)
    layers = range(pool_layout.layers)
    tensors = range(pool_layout.tensors)
    stride = pool_layout.strides[Axis.BLOCK]
    offsets = [pool_layout.page_offset(layer, tensor, BlockId(0)) for layer in layers for tensor in tensors]
    return [PageArray(offset, stride, pool_layout.page_bytes).view(memory, pool_layout.blocks) for offset in offsets]
