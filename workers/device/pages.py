"""Describes KV pages as rows of opaque bytes, and copies between them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from kvferry.layout import Layout

__all__ = ["Bytes", "DevicePages", "Indices", "PageArray", "PageCopy", "view_pages"]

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
        shape, strides = (num_blocks, self.page_bytes), (self.block_stride, 1)
        if isinstance(memory, np.ndarray):
            return np.ndarray(shape, np.uint8, memory, self.offset, strides)
        return memory[self.offset :].as_strided(shape, strides)


def view_pages(memory: Any, layout: Layout) -> list[Any]:
    """Return each layer's pages in the pool at the start of ``memory``. Layer and block must be its outermost axes."""
    return [PageArray(*location).view(memory, layout.blocks) for location in layout.locate_pages()]


@dataclass(frozen=True, slots=True)
class PageCopy:
    """Pairs the page ``device[i][blocks[j]]`` with ``host[i][slots[j]]``, for every ``i`` and ``j``.

    The arrays of one side need not share an allocation, a page size or a number of rows.
    """

    device: Sequence[DevicePages]
    blocks: Sequence[int] | Indices
    host: Sequence[Bytes]
    slots: Sequence[int] | Indices

    def validate(self) -> None:
        """Raise ValueError unless every page exists on both sides with the same size. Devices copy by raw address."""
        if len(self.blocks) != len(self.slots) or len(self.device) != len(self.host):
            raise ValueError("a copy needs one slot per block and one host array per device array")
        for device, host in zip(self.device, self.host, strict=True):
            if any(pages.ndim != 2 or pages.itemsize != 1 or _get_strides(pages)[1] != 1 for pages in (device, host)):
                raise ValueError("pages must be uint8 arrays of the shape [blocks, page_bytes] with contiguous rows")
            if device.shape[1] != host.shape[1]:
                raise ValueError(f"a page has {device.shape[1]} bytes on the device and {host.shape[1]} on the host")
        for name, rows, arrays in (("block", self.blocks, self.device), ("slot", self.slots, self.host)):
            if len(rows) and arrays and not 0 <= np.min(rows) <= np.max(rows) < min(pages.shape[0] for pages in arrays):
                raise ValueError(f"a {name} is out of range")

    def find_runs(self) -> tuple[Indices, Indices, Indices]:
        """Return the first block, first slot and length of each run in which both blocks and slots are consecutive."""
        blocks, slots = np.asarray(self.blocks, np.int64), np.asarray(self.slots, np.int64)
        starts = np.flatnonzero((np.diff(blocks, prepend=-2) != 1) | (np.diff(slots, prepend=-2) != 1))
        return blocks[starts], slots[starts], np.diff(starts, append=len(blocks))

    def build_extents(self) -> tuple[Indices, Indices, Indices]:
        """Return the device addresses, host addresses and byte counts of the copy, with adjacent pages merged."""
        runs = self.find_runs()
        singles = np.asarray(self.blocks, np.int64), np.asarray(self.slots, np.int64), np.ones(len(self.blocks), np.int64)
        extents = []
        for device, host in zip(self.device, self.host, strict=True):
            size, stride, host_stride = host.shape[1], _get_strides(device)[0], host.strides[0]
            blocks, slots, counts = runs if stride == host_stride == size else singles
            extents.append((_get_address(device) + blocks * stride, _get_address(host) + slots * host_stride, counts * size))
        on_device, on_host, sizes = (np.concatenate(column) for column in zip(*extents, strict=True))
        return on_device, on_host, sizes


def _get_strides(pages: DevicePages) -> tuple[int, ...]:
    return tuple(pages.strides if isinstance(pages, np.ndarray) else pages.stride())


def _get_address(pages: DevicePages) -> int:
    return int(pages.ctypes.data if isinstance(pages, np.ndarray) else pages.data_ptr())
