"""Lends a rank's KV cache to its sidecar, whose NICs then read and write it directly."""

from __future__ import annotations

import os
import threading
from concurrent.futures import Future
from contextlib import ExitStack, closing
from pathlib import Path

from kvferry.kvstore.device_export import Description, Loan
from kvferry.workers.device.base import Device
from kvferry.workers.device.cache_map import CacheMap


class Export:
    """Exports KV cache memory to the sidecar as one dma-buf per allocation, so that the sidecar can register it for RDMA.

    ``attachment`` is the ID of the rank's session with the sidecar, and ``view`` is the ID of the exported set of cache arrays.
    The constructor blocks.

    Raises:
        RuntimeError: The device cannot export its memory, or flush writes to it.
        OSError: The sidecar cannot register it, does not respond, or is too old.
    """

    def __init__(self, device: Device, cache: CacheMap, pool_dir: Path, attachment: int, view: int = 0) -> None:
        # Try a flush now, so that a device that does not support it raises before anything is exported. Without flushes, kernels
        # might not see KV that arrives by RDMA.
        device.flush_remote_writes()
        with ExitStack() as exported:
            fds = []
            buffers = []
            for allocation in cache.allocations:
                fd, offset = device.export_dma_buf(allocation)
                exported.callback(os.close, fd)
                fds.append(fd)
                buffers.append((offset, allocation.nbytes))
            columns = cache.pieces.offsets, cache.pieces.sizes, cache.pieces.allocations, cache.pieces.starts
            pieces = list(zip(*(column.tolist() for column in columns), strict=True))
            self._loan = Loan(pool_dir, Description(attachment, cache.layout.to_json(), buffers, pieces, view), fds)
        # Keep a reference to the KV cache, so that its GPU memory is not freed and reused while a NIC can still write to it.
        self._cache: CacheMap | None = cache
        self._lock = threading.Lock()
        self._released: Future[None] = Future()
        self._released.set_running_or_notify_cancel()
        try:
            threading.Thread(target=self._watch, name="kvferry-export", daemon=True).start()
        except RuntimeError:
            self._loan.close()
            raise

    @staticmethod
    def check(device: Device, cache: CacheMap) -> None:
        """Raise RuntimeError if the device cannot export a dma-buf or flush RDMA writes. This needs no sidecar."""
        device.flush_remote_writes()
        os.close(device.export_dma_buf(cache.allocations[0])[0])

    def close(self) -> Future[None]:
        """Ask the sidecar to deregister the cache, without blocking.

        The future is done once the sidecar has released it or died.
        """
        with self._lock:
            if self._cache is not None:
                self._loan.recall()
        return self._released

    def _watch(self) -> None:
        self._loan.wait()
        with self._lock, closing(self._loan):
            self._cache = None
        self._released.set_result(None)
