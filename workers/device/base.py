"""The interface to the device that holds a KV cache, and its implementation for host memory."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import lru_cache
from typing import Protocol

import numpy as np

from kvferry.transfer import native
from kvferry.workers.device.page_tables import PageTableBudget
from kvferry.workers.device.pages import Bytes, DevicePages, Geometry, PageCopy, Spans, find_bounds, view_host_memory

_MIN_THREAD_BYTES = 2 << 20


class DeviceEvent(Protocol):
    """A point in a stream, such as a ``torch.Event``."""

    def query(self) -> bool:
        """Return whether the work before the event has finished."""

    def synchronize(self) -> None:
        """Block, without holding the GIL, until the work before the event has finished."""


class Device(ABC):
    """The interface for copying KV to and from one device, such as a GPU.

    Its methods and events raise RuntimeError on failure. None of them may synchronize the whole device.
    """

    pin_chunk_bytes = 0
    """If set, memory is pinned in aligned chunks of this size, and the device must split its copies at their boundaries."""

    page_tables = PageTableBudget()
    """The budget of device memory for page tables, which limits how much host memory can be pinned."""

    def bind_thread(self) -> None:  # noqa: B027 - only accelerators have a current device
        """Make this the calling thread's current device. Every thread must do so before it uses an event.

        A new thread is on GPU 0, where even querying another GPU's event opens a context of about 0.5 GiB.
        """

    @abstractmethod
    def record_event(self) -> DeviceEvent:
        """Record and return an event that completes after the work queued so far on the calling thread's current stream."""

    @abstractmethod
    def start_copy(self, copy: PageCopy, *, to_host: bool) -> DeviceEvent:
        """Queue a validated, non-empty copy on a side stream and return the event of its end.

        Any thread may call this, and keeps its current stream. Each direction has one copy at a time. If this raises, no part of
        the copy may still be running.
        """

    @abstractmethod
    def pin(self, memory: Bytes) -> None:
        """Register existing host memory for DMA. Copies must also work, if more slowly, without it.

        It is called on a background thread between two copies, possibly while the engine captures a graph.
        """

    @abstractmethod
    def unpin(self, memory: Bytes) -> None:
        """Unregister host memory that :meth:`pin` has registered for DMA."""

    def allocate_pinned(self, nbytes: int) -> Bytes | None:
        """Return new pinned host memory, which is freed with the array, or None if the device has no use for any."""
        return None

    def export_dma_buf(self, memory: DevicePages) -> tuple[int, int]:
        """Return a dma-buf descriptor, which the caller must close, and the offset of the flat tensor ``memory`` in it."""
        raise RuntimeError("this device cannot export a dma-buf")

    def flush_remote_writes(self) -> None:  # noqa: B027 - only some accelerators reorder them
        """Make completed RDMA writes to device memory visible to later kernels. Any thread may call this."""

    def allocate(self, like: DevicePages, nbytes: int) -> DevicePages:
        """Return a flat, uninitialized uint8 array in the same kind of memory as ``like``."""
        return np.empty(nbytes, np.uint8) if isinstance(like, np.ndarray) else like.new_empty(nbytes)


class _FinishedEvent:
    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass


@lru_cache(256)
def _view_sides(geometry: Geometry) -> tuple[Bytes, Bytes, Spans]:
    """Return the host memory that spans all blocks, that which spans all slots, and a block's ranges as offsets in those."""
    spans = geometry.spans
    device_start, device_end = find_bounds(spans.device, spans.device_strides, spans.sizes, geometry.num_blocks)
    host_start, host_end = geometry.host_bounds
    device = view_host_memory(device_start, (device_end - device_start,))
    host = view_host_memory(host_start, (host_end - host_start,))
    return device, host, spans._replace(device=spans.device - device_start, host=spans.host - host_start)


class HostDevice(Device):
    """CPU tensors and numpy arrays, on which all work is synchronous.

    Attributes:
        max_upload_threads: How many threads may share a large copy into the KV cache.
    """

    max_upload_threads = 1

    def record_event(self) -> DeviceEvent:
        return _FinishedEvent()

    def start_copy(self, copy: PageCopy, *, to_host: bool) -> DeviceEvent:
        if len(copy.blocks):
            geometry = copy.measure()
            device, host, spans = _view_sides(geometry)
            device_offsets, host_offsets, sizes = spans.build_extents(copy.blocks, copy.slots)
            if to_host:
                native.copy(host, device, host_offsets, device_offsets, sizes, 1)
            else:
                num_threads = len(copy.blocks) * geometry.block_bytes // _MIN_THREAD_BYTES
                num_threads = min(num_threads, self.max_upload_threads) if num_threads > 1 else 1
                native.copy(device, host, device_offsets, host_offsets, sizes, num_threads)
        return _FinishedEvent()

    def pin(self, memory: Bytes) -> None:
        pass

    def unpin(self, memory: Bytes) -> None:
        pass

    def export_dma_buf(self, memory: DevicePages) -> tuple[int, int]:
        raise RuntimeError("the KV cache is in host memory, which cannot export a dma-buf")
