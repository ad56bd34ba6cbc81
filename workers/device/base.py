"""The interface to the device that holds a KV cache, and its implementation for host memory."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

import numpy as np

from kvferry.transfer import native
from kvferry.workers.device.page_tables import PageTableBudget
from kvferry.workers.device.pages import Bytes, DevicePages, Indices, PageCopy, view_host_memory

__all__ = ["Device", "DeviceEvent", "HostDevice"]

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

        One thread makes all device-to-host calls, and one makes all host-to-device calls. If this raises, no part of the copy may
        still be running.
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


def _view_extents(addresses: Indices, sizes: Indices) -> tuple[Bytes, Indices]:
    """Return the host memory that spans some extents, and their offsets in it."""
    start = int(addresses.min())
    offsets = addresses - start
    return view_host_memory(start, (int((offsets + sizes).max()),)), offsets


class HostDevice(Device):
    """CPU tensors and numpy arrays, on which all work is synchronous.

    Attributes:
        max_upload_threads: How many threads may share a large copy into the KV cache.
    """

    max_upload_threads = 1

    def record_event(self) -> DeviceEvent:
        return _FinishedEvent()

    def start_copy(self, copy: PageCopy, *, to_host: bool) -> DeviceEvent:
        device, host, sizes = copy.build_extents()
        if len(sizes):
            target, source = (host, device) if to_host else (device, host)
            dst, dst_offsets = _view_extents(target, sizes)
            src, src_offsets = _view_extents(source, sizes)
            num_threads = 1 if to_host else int(sizes.sum()) // _MIN_THREAD_BYTES
            num_threads = min(num_threads, self.max_upload_threads) if num_threads > 1 else 1
            native.copy(dst, src, dst_offsets, src_offsets, sizes, num_threads)
        return _FinishedEvent()

    def pin(self, memory: Bytes) -> None:
        pass

    def unpin(self, memory: Bytes) -> None:
        pass

    def export_dma_buf(self, memory: DevicePages) -> tuple[int, int]:
        raise RuntimeError("the KV cache is in host memory, which cannot export a dma-buf")
