"""Maps the scattered allocations of any engine's KV cache to one linear address space, the *virtual pool*.

RDMA and NIXL transfers of the cache can then be planned like those of a contiguous host pool. The virtual pool has one block more
than the cache. This *spare block* is allocated separately, and holds known bytes that peers read to test a transfer path.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, permutations
from operator import itemgetter
from typing import NamedTuple

import numpy as np

from kvferry.layout import Axis, Layout
from kvferry.types import BlockId
from kvferry.workers.device.base import Device
from kvferry.workers.device.pages import DevicePages, Indices, locate_array, view_host_memory


class Pieces(NamedTuple):
    """Maps a KV cache's separate memory allocations into one linear address space, so that transfers see one pool.

    Piece ``i`` has ``sizes[i]`` bytes. It lies at ``offsets[i]`` in the address space, and at ``starts[i]`` in allocation number
    ``allocations[i]``.

    Transfers merge adjacent KV into one copy, but such a copy never spans two pieces. That is because the pieces of KV are
    separated by parts of a spare block, which is used only to test transfers.
    """

    offsets: Indices
    sizes: Indices
    allocations: Indices
    starts: Indices


@dataclass(frozen=True, slots=True, eq=False)
class CacheMap:
    """Presents a KV cache's scattered device memory as one linear address space, for RDMA and NIXL transfers.

    Attributes:
        layout: The KV layout of that address space, with the axis order that the cache has in memory.
        allocations: A flat uint8 array for each device memory allocation. The last is an extra block with known bytes, which
            peers read to test a transfer path.
        pieces: The contiguous byte ranges that make up the address space.
        addresses: The memory address of each of those ranges.
        pages: The KV cache's arrays.
    """

    layout: Layout
    allocations: Sequence[DevicePages]
    pieces: Pieces
    addresses: Indices
    pages: Sequence[DevicePages]

    @property
    def spare(self) -> int:
        return self.layout.blocks - 1


class _Band(NamedTuple):
    """A contiguous memory range in which one or more KV arrays are interleaved block by block. ``pages`` is the first array."""

    offset: int
    address: int
    stride: int
    pages: DevicePages


def map_cache(device: Device, pages: Sequence[DevicePages], layout: Layout) -> CacheMap:
    """Map a KV cache's arrays to one linear address space, so that RDMA and NIXL transfers can address them by offset.

    ``pages`` has one array per layer, or separate K and V arrays. ``layout`` gives their shape and the axis order within a page.

    Raises:
        ValueError: The arrays overlap, or have gaps between their pages.
    """
    num_blocks = min(map(len, pages))
    is_split = len(pages) > layout.layers
    for order in _list_orders(layout, is_split):
        pool = replace(layout, blocks=num_blocks + 1, order=order)
        if bands := _find_bands(pages, pool, is_split):
            break
    else:
        raise ValueError("the cache has gaps between its pages")
    ranges = sorted((band.address, band.address + num_blocks * band.stride) for band in bands)
    if any(end > start for (_, end), (start, _) in pairwise(ranges)):
        raise ValueError("some layers of the cache share their memory")
    groups: dict[int, list[_Band]] = {}
    for band in bands:
        groups.setdefault(_identify_allocation(band.pages), []).append(band)
    allocations = [_view_allocation(group, num_blocks) for group in groups.values()]
    allocations.append(device.allocate(pages[0], pool.block_bytes))
    bases = [locate_array(each)[0] for each in allocations]
    numbers = {key: number for number, key in enumerate(groups)}
    rows = []
    spare_start = 0
    for band in bands:
        number = numbers[_identify_allocation(band.pages)]
        size = num_blocks * band.stride
        rows.append((band.offset, size, number, band.address - bases[number]))
        rows.append((band.offset + size, band.stride, len(groups), spare_start))
        spare_start += band.stride
    pieces = Pieces._make(np.array(rows, np.int64).T.copy())
    addresses = np.array(bases, np.uint64).view(np.int64)[pieces.allocations] + pieces.starts
    return CacheMap(pool, allocations, pieces, addresses, pages)


def find_addresses(piece_offsets: Indices, piece_addresses: Indices, offsets: Indices) -> Indices:
    """Convert offsets in the virtual pool, which joins a cache's scattered allocations, into memory addresses."""
    return offsets + (piece_addresses - piece_offsets)[np.searchsorted(piece_offsets, offsets, "right") - 1]


def join_allocations(caches: Iterable[CacheMap]) -> list[DevicePages]:
    """Return the memory ranges of all ``caches``, merging any that overlap because the caches' arrays are interleaved."""
    joined: list[DevicePages] = []
    start = 0
    end = 0
    located = [(locate_array(each)[0], each) for cache in caches for each in cache.allocations]
    for address, allocation in sorted(located, key=itemgetter(0)):
        if address < end:
            end = max(end, address + allocation.nbytes)
            joined[-1] = _view_bytes(joined[-1], start, end - start)
        else:
            start = address
            end = address + allocation.nbytes
            joined.append(allocation)
    return joined


def _list_orders(layout: Layout, is_split: bool) -> Iterator[tuple[Axis, ...]]:
    if layout.layer_dims:
        yield layout.order
        return
    outer = (Axis.LAYER, Axis.TENSOR, Axis.BLOCK) if is_split else (Axis.LAYER, Axis.BLOCK)
    for axes in permutations(outer):
        yield (*axes, *(axis for axis in layout.order if axis not in outer))


def _find_bands(pages: Sequence[DevicePages], pool: Layout, is_split: bool) -> list[_Band]:
    """Return the contiguous memory ranges (bands) that the KV cache's arrays, ``pages``, occupy.

    Arrays that are interleaved block by block share one range. The result is empty if the arrays' addresses and strides do not
    match the expected layout, ``pool``.
    """
    if is_split:
        stride = pool.strides[Axis.BLOCK]
        places = [(pool.page_offset(*divmod(index, pool.tensors), BlockId(0)), stride) for index in range(len(pages))]
    else:
        places = [(offset, stride) for offset, stride, _ in pool.locate_pages()]
    bands: list[_Band] = []
    for (offset, stride), array in sorted(zip(places, pages, strict=True), key=lambda pair: pair[0]):
        address, real_stride, _ = locate_array(array)
        if real_stride != stride and len(array) > 1:
            return []
        if not bands or offset >= bands[-1].offset + bands[-1].stride:
            bands.append(_Band(offset, address, stride, array))
        elif address - offset != bands[-1].address - bands[-1].offset:
            return []
    return bands


def _identify_allocation(pages: DevicePages) -> int:
    if not isinstance(pages, np.ndarray):
        return int(pages.untyped_storage().data_ptr())
    while isinstance(pages.base, np.ndarray):
        pages = pages.base
    return id(pages)


def _view_allocation(bands: Sequence[_Band], num_blocks: int) -> DevicePages:
    """Return a flat byte view of one memory allocation, from the first KV page in it to the end of the last."""
    first = min(bands, key=lambda band: band.address)
    nbytes = max(band.address + num_blocks * band.stride for band in bands) - first.address
    return _view_bytes(first.pages, first.address, nbytes)


def _view_bytes(array: DevicePages, address: int, nbytes: int) -> DevicePages:
    """Return a view of ``nbytes`` bytes at ``address``, within the memory allocation that ``array`` belongs to."""
    return view_host_memory(address, (nbytes,)) if isinstance(array, np.ndarray) else array.as_strided((nbytes,), (1,))
