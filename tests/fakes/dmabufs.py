"""A device whose allocations are memfds, which stand in for dma-bufs."""

import mmap
import os
import sys

import numpy as np

from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.pages import locate_array, view_pages
from tests.support import linux

OFFSET = 1 << 36
"""Every allocation is at this offset in its file, so only their keys tell them apart. It is a free address in a sidecar."""


class MemfdDevice(HostDevice):
    """Counts its copies and flushes."""

    def __init__(self):
        self.num_copies = self.num_flushes = 0
        self._files = []

    def allocate(self, like, nbytes):
        fd = linux.memfd_create("device-kv")
        os.ftruncate(fd, OFFSET + nbytes)
        memory = np.frombuffer(mmap.mmap(fd, nbytes, offset=OFFSET), np.uint8)
        self._files.append((fd, memory))
        return memory if like is None or isinstance(like, np.ndarray) else sys.modules["torch"].from_numpy(memory)

    def allocate_pages(self, layout, num_allocations):
        """Return the page arrays of a cache: one per layer and tensor, or views of one allocation."""
        if num_allocations == 1:
            return view_pages(self.allocate(None, layout.pool_bytes), layout)
        return [
            self.allocate(None, layout.pool_bytes // num_allocations).reshape(layout.blocks, -1) for _ in range(num_allocations)
        ]

    def export_dma_buf(self, memory):
        for fd, allocation in self._files:
            if 0 <= (start := locate_array(memory)[0] - allocation.ctypes.data) < allocation.nbytes:
                return os.dup(fd), OFFSET + start
        raise RuntimeError("the memory is not this device's")

    def start_copy(self, copy, *, to_host):
        self.num_copies += 1
        return super().start_copy(copy, to_host=to_host)

    def flush_remote_writes(self):
        self.num_flushes += 1

    def close(self):
        while self._files:
            os.close(self._files.pop()[0])
