"""Copies between a device and unpinned host memory through two pinned *bounce buffers*.

The CPU fills or drains one buffer, without the GIL, while DMA uses the other. The driver would instead copy pageable memory
synchronously, on one core and through small buffers of its own.

The staging pool of hand-offs cannot serve for this. A hand-off may hold its slots until a slow peer asks for them, they fit only
the hand-off's blocks, and the pool is itself unpinned after each attach. A client that only uses the store has no such pool.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate, cycle, pairwise
from typing import NamedTuple

import numpy as np

from kvferry.workers.device.base import Device, DeviceEvent, HostDevice
from kvferry.workers.device.pages import Bytes, DevicePages, Indices, PageCopy, view_host_memory

log = logging.getLogger(__name__)

# A buffer takes under a millisecond to fill, which is long enough to outweigh the Python code that starts a DMA.
BUFFER_BYTES = 16 << 20
_MAX_THREADS = 4


class Piece(NamedTuple):
    """The two halves of a copy that fits one bounce buffer. Each function is passed that buffer.

    Attributes:
        start_dma: Queues the copy between the buffer and the device, and returns the event of its end.
        copy_host: Copies between the buffer and the unpinned memory.
    """

    start_dma: Callable[[Bytes], DeviceEvent]
    copy_host: Callable[[Bytes], None]


def copy_pieces(pieces: Iterable[Piece], buffers: Sequence[Bytes], *, to_host: bool) -> None:
    """Copy ``pieces`` through alternating ``buffers``, so that the DMA of each overlaps the host copy of its neighbor.

    One piece needs one buffer, and more need two. No DMA is running when this returns or raises.
    """
    running: DeviceEvent | None = None
    drain: Callable[[], None] | None = None
    try:
        for piece, buffer in zip(pieces, cycle(buffers)):
            if not to_host:
                piece.copy_host(buffer)
            if running is not None:
                running.synchronize()
            running = piece.start_dma(buffer)
            if drain is not None:
                drain()
            drain = partial(piece.copy_host, buffer) if to_host else None
    finally:
        if running is not None:
            running.synchronize()
    if drain is not None:
        drain()


def allocate_buffers(device: Device, nbytes: int, count: int) -> list[Bytes]:
    """Return ``count`` pinned buffers, or none if the device cannot provide them."""
    try:
        buffers = [device.allocate_pinned(nbytes) for _ in range(count)]
    except RuntimeError as error:
        _warn_once(str(error))
        return []
    return [buffer for buffer in buffers if buffer is not None]


@lru_cache(1)
def _warn_once(error: str) -> None:
    log.warning("device copies use pageable memory, because no bounce buffer can be allocated: %s", error)


class PageBouncer:
    """Copies KV pages in one direction between a device and unpinned host memory. One thread at a time may use it.

    It allocates its buffers for the first such copy, and keeps them.
    """

    def __init__(self, device: Device, *, to_host: bool) -> None:
        self._device = device
        self._to_host = to_host
        self._buffers: list[Bytes] = []
        self._host = HostDevice()
        self._host.max_upload_threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)))
        # The views are reused, because a copy's geometry and gather plan are cached by the identity of its arrays.
        self._view_buffer = lru_cache(256)(_view_buffer)

    def copy(self, copy: PageCopy) -> None:
        """Perform a validated copy and wait for its end. If the device has no pinned buffers, it copies directly."""
        if not self._buffers:
            self._buffers = allocate_buffers(self._device, BUFFER_BYTES, 2)
        if self._buffers:
            copy_pieces(self._list_pieces(copy), self._buffers, to_host=self._to_host)
        else:
            self._device.start_copy(copy, to_host=self._to_host).synchronize()

    def _list_pieces(self, copy: PageCopy) -> Iterator[Piece]:
        blocks = np.asarray(copy.blocks, np.int64)
        slots = np.asarray(copy.slots, np.int64)
        for device, host in _split_block(copy):
            widths = tuple(pages.shape[1] for pages in host)
            max_blocks = BUFFER_BYTES // sum(widths)
            for first in range(0, len(blocks), max_blocks):
                chosen = slice(first, first + max_blocks)
                start_dma = partial(self._start_dma, device, blocks[chosen], widths)
                copy_host = partial(self._copy_host, host, slots[chosen], widths)
                yield Piece(start_dma, copy_host)

    def _start_dma(self, pages: Sequence[DevicePages], blocks: Indices, widths: tuple[int, ...], buffer: Bytes) -> DeviceEvent:
        views = self._view_buffer(buffer.ctypes.data, widths)
        return self._device.start_copy(PageCopy(pages, blocks, views, np.arange(len(blocks))), to_host=self._to_host)

    def _copy_host(self, pages: Sequence[Bytes], slots: Indices, widths: tuple[int, ...], buffer: Bytes) -> None:
        unpinned = pages, slots
        pinned = self._view_buffer(buffer.ctypes.data, widths), np.arange(len(slots))
        target, source = (unpinned, pinned) if self._to_host else (pinned, unpinned)
        # Pass the target as the device's side, because HostDevice uses several threads only for uploads.
        self._host.start_copy(PageCopy(*target, *source), to_host=False)


def _view_buffer(address: int, widths: tuple[int, ...]) -> list[Bytes]:
    """View a bounce buffer as contiguous blocks, and return an array ``[blocks, width]`` for each of a block's pages."""
    block_bytes = sum(widths)
    blocks = view_host_memory(address, (BUFFER_BYTES // block_bytes, block_bytes))
    return [blocks[:, start:end] for start, end in pairwise(accumulate(widths, initial=0))]


def _split_block(copy: PageCopy) -> Iterator[tuple[list[DevicePages], list[Bytes]]]:
    """Yield a copy's device and host arrays in groups whose share of one block fits a bounce buffer. Usually there is one."""
    device: list[DevicePages] = []
    host: list[Bytes] = []
    nbytes = 0
    for device_pages, host_pages in _cut_wide_pages(copy):
        if nbytes + host_pages.shape[1] > BUFFER_BYTES:
            yield device, host
            device = []
            host = []
            nbytes = 0
        device.append(device_pages)
        host.append(host_pages)
        nbytes += host_pages.shape[1]
    if nbytes:
        yield device, host


def _cut_wide_pages(copy: PageCopy) -> Iterator[tuple[DevicePages, Bytes]]:
    for device, host in zip(copy.device, copy.host, strict=True):
        if host.shape[1] <= BUFFER_BYTES:
            yield device, host
            continue
        for start in range(0, host.shape[1], BUFFER_BYTES):
            columns = slice(start, start + BUFFER_BYTES)
            yield device[:, columns], host[:, columns]
