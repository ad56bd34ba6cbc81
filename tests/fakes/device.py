"""An asynchronous device emulated on host memory, on which a missing event wait corrupts data.

The engine computes directly on its CPU tensors, but copies see its writes only once an event recorded after them has completed.
Until then they read poison or older data, and an upload to the same bytes is overwritten. A copy poisons its destination at
once and reads its source after a delay.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np

from kvferry.workers.device.base import Device, HostDevice
from kvferry.workers.device.pages import PageCopy

POISON = 0x7B  # a huge finite number in every float type; NaN would leak through the masked part of a reused block


def swap_blocks_batch(sources, targets, sizes):
    """vLLM's operator, on host memory."""
    assert all(str(each.dtype) == "torch.int64" and each.is_contiguous() for each in (sources, targets, sizes))
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


class EmulatedEvent:
    def __init__(self, future):
        self.query = future.done
        self.synchronize = future.result


class EmulatedStream:
    """Runs work in order, each item no sooner than ``delay`` seconds after it was queued."""

    def __init__(self, delay):
        self.delay = delay
        self.num_queued = 0
        self._thread = ThreadPoolExecutor(1, "emulated-stream")
        self._running = threading.Event()
        self._running.set()

    def enqueue(self, work):
        due = time.monotonic() + self.delay

        def run():
            time.sleep(max(0, due - time.monotonic()))
            self._running.wait()
            work()

        self.num_queued += 1
        return EmulatedEvent(self._thread.submit(run))

    @contextmanager
    def paused(self):
        self._running.clear()
        try:
            yield
        finally:
            self._running.set()


class EmulatedDevice(Device):
    """``memory`` lists the device's allocations as numpy arrays or CPU tensors. Writes to other memory are visible at once.

    Set ``failure`` to a message to make copies fail. ``num_bytes`` counts the copied bytes by the kind of their host memory:
    "pinned", "bounced" or "pageable".
    """

    def __init__(self, memory=(), compute_delay=0.01, copy_delay=0.003):
        self.compute = EmulatedStream(compute_delay)
        self.downloads = EmulatedStream(copy_delay)
        self.uploads = EmulatedStream(copy_delay)
        self.pinned = {}
        self.num_bytes = Counter()
        self._buffers = []
        self.failure = None
        self._allocations = [_Allocation(_as_bytes(each)) for each in memory]
        self._lock = threading.Lock()

    def record_event(self):
        with self._lock:
            writes = [(allocation, *allocation.take_writes()) for allocation in self._allocations]

        def complete():
            with self._lock:
                for allocation, *written in writes:
                    allocation.publish(*written)

        return self.compute.enqueue(complete)

    def start_copy(self, copy, *, to_host):
        if self.failure:
            raise RuntimeError(self.failure)
        self._count_bytes(copy)
        blocks = list(copy.blocks)

        def transfer(*names):
            for name in names:
                pages = [self._view(each, name) for each in copy.device]
                HostDevice().start_copy(PageCopy(pages, blocks, copy.host, copy.slots), to_host=to_host)

        def fill(name, value):
            for pages in copy.device:
                self._view(pages, name)[blocks] = value

        def upload():
            with self._lock:
                fill("is_uploaded", 1)
                transfer("engine", "recorded", "visible")

        if not self._allocations:
            return (self.downloads if to_host else self.uploads).enqueue(lambda: transfer("engine"))
        if to_host:
            for host in copy.host:
                host[list(copy.slots)] = POISON
            return self.downloads.enqueue(lambda: transfer("visible"))
        with self._lock:
            for name in ("engine", "recorded", "visible"):
                fill(name, POISON)
        return self.uploads.enqueue(upload)

    def pin(self, memory):
        assert memory.ctypes.data not in self.pinned
        self.pinned[memory.ctypes.data] = memory

    def unpin(self, memory):
        del self.pinned[memory.ctypes.data]

    def allocate_pinned(self, nbytes):
        self._buffers.append(np.empty(nbytes, np.uint8))
        return self._buffers[-1]

    def has_pinned_its_pools(self):
        """Return whether a pool is pinned, which happens in the background, and no copy has used pageable memory."""
        return bool(self.pinned) and not self.num_bytes["pageable"]

    def _count_bytes(self, copy):
        _, starts, sizes = copy.build_extents()
        counts = {"pageable": int(sizes.sum())}
        for kind, arrays in (("pinned", list(self.pinned.values())), ("bounced", self._buffers)):
            lows = np.array([each.ctypes.data for each in arrays], np.int64)[:, None]
            highs = lows + np.array([each.nbytes for each in arrays], np.int64)[:, None]
            overlaps = np.minimum(highs, starts + sizes) - np.maximum(lows, starts)
            counts[kind] = int(np.maximum(overlaps, 0).sum())
            counts["pageable"] -= counts[kind]
        with self._lock:
            self.num_bytes.update(counts)

    def _view(self, pages, name):
        pages = np.asarray(pages)
        for allocation in self._allocations:
            if 0 <= (offset := pages.ctypes.data - allocation.engine.ctypes.data) < allocation.engine.nbytes:
                return np.ndarray(pages.shape, np.uint8, getattr(allocation, name), offset, pages.strides)
        return pages


class _Allocation:
    """The bytes as the engine sees them, as they were at the last event, and as copies see them."""

    def __init__(self, memory):
        self.engine = memory
        self.recorded = np.full_like(memory, POISON)
        self.visible = self.recorded.copy()
        self.is_uploaded = np.zeros_like(memory)

    def take_writes(self):
        where = np.flatnonzero(self.engine != self.recorded)
        values = self.recorded[where] = self.engine[where]
        self.is_uploaded[where] = 0
        return where, values

    def publish(self, where, values):
        self.visible[where] = values
        overtaken = where[self.is_uploaded[where] != 0]
        self.engine[overtaken] = self.recorded[overtaken] = self.visible[overtaken] = POISON


def _as_bytes(memory):
    if isinstance(memory, np.ndarray):
        return memory.reshape(-1).view(np.uint8)
    import torch

    return torch.empty(0, dtype=torch.uint8).set_(memory.untyped_storage()).numpy()
