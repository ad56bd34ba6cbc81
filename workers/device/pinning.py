"""Pins host memory for a GPU in chunks, so that copies to and from that memory can continue meanwhile.

Pinning a large pool in one call would not do: the driver stalls the process's other calls for about 0.1 s per GB, and NVIDIA's
refuses 512 GiB at once.

A single copy may not cross the edge of a pinned chunk. Chunks therefore end at addresses that are multiples of the chunk size.
The copying code always splits its copies at those addresses, and so need not know which chunks are pinned yet.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from itertools import pairwise

import numpy as np

from kvferry.common.protocol.features import OptionalFeature
from kvferry.kvstore.populating import prefault
from kvferry.workers.device.base import Device
from kvferry.workers.device.pages import Bytes, Indices
from kvferry.workers.features import report_off, report_on

__all__ = ["PinnedRange", "split_at_chunks", "split_extents"]

log = logging.getLogger(__name__)

_MAX_FAILURES = 8  # Pinning stops only after this many failed chunks, because a driver may refuse one chunk and accept the next.


def split_at_chunks(address: int, nbytes: int, chunk_bytes: int) -> list[slice]:
    """Split a host memory range at addresses that are multiples of ``chunk_bytes``. Return slices relative to its start."""
    edges = range(chunk_bytes - address % chunk_bytes, nbytes, chunk_bytes) if chunk_bytes else ()
    return [slice(*each) for each in pairwise((0, *edges, nbytes))]


def split_extents(device: Indices, host: Indices, sizes: Indices, chunk_bytes: int) -> tuple[Indices, Indices, Indices]:
    """Split a copy's byte ranges so that none crosses a boundary between separately pinned chunks of host memory."""
    first_chunks = host // chunk_bytes
    counts = (host + sizes - 1) // chunk_bytes - first_chunks + 1
    if counts.max() == 1:
        return device, host, sizes
    extents = np.repeat(np.arange(len(host)), counts)
    chunks = (first_chunks - counts.cumsum() + counts)[extents] + np.arange(len(extents))
    starts = np.maximum(host[extents], chunks * chunk_bytes)
    ends = np.minimum((host + sizes)[extents], (chunks + 1) * chunk_bytes)
    return (device - host)[extents] + starts, starts, ends - starts


class PinnedRange:
    """Pins ``memory`` on a thread, and keeps it mapped until it is unpinned.

    Args:
        pause_copies: Returns a context in which no copy runs.
        previous: Ranges that are still being unpinned. Pinning waits for them, because they may have the same addresses, or use
            up the limit of pinned memory.
    """

    def __init__(
        self,
        device: Device,
        memory: Bytes,
        pause_copies: Callable[[], AbstractContextManager[object]],
        previous: list[PinnedRange],
    ) -> None:
        self._device = device
        self._pause_copies = pause_copies
        self._pinned: list[Bytes] = []
        self._is_complete = False
        self._has_failed = False
        self._is_released = False
        self._thread = _start_thread(self._pin, memory, previous)

    @property
    def is_busy(self) -> bool:
        return self._thread.is_alive()

    def wait(self) -> bool:
        """Wait until pinning or unpinning has ended, and return whether all of the memory is pinned."""
        if self.is_busy:
            self._thread.join()
        return self._is_complete and not self._is_released

    def release(self) -> None:
        """Stop pinning further chunks of the host memory, and unpin the pinned ones on a background thread."""
        self._is_released = True
        self._thread = _start_thread(self._unpin, self._thread)

    def _pin(self, memory: Bytes, previous: list[PinnedRange]) -> None:
        for each in previous:
            each.wait()
        chunk_bytes = self._device.pin_chunk_bytes
        began = time.monotonic()
        errors = list[str]()
        parts = split_at_chunks(memory.ctypes.data, memory.nbytes, chunk_bytes)
        budget = self._device.page_tables
        if chunk_bytes and memory.nbytes > budget.max_pinned_bytes:
            parts = [part for part in parts if part.stop <= budget.max_pinned_bytes]
            self._has_failed = True
            report_off(OptionalFeature.PINNED_MEMORY, budget.explain(memory.nbytes))
        for chunk in [memory] if len(parts) == 1 else (memory.reshape(-1)[part] for part in parts):
            if self._is_released or len(errors) == _MAX_FAILURES:
                break
            if chunk_bytes:
                # Fault the pages in before pinning them. The driver would otherwise do so while it blocks other device calls.
                prefault(chunk)
            try:
                self._call(self._device.pin, chunk)
            except RuntimeError as error:
                errors.append(str(error))
            else:
                self._pinned.append(chunk)
        num_pageable = memory.nbytes - sum(chunk.nbytes for chunk in self._pinned)
        self._is_complete = not num_pageable
        if errors:
            log.warning("device copies will be slower, because %d bytes cannot be pinned: %s", num_pageable, errors[0])
            self._has_failed = True
            report_off(OptionalFeature.PINNED_MEMORY, f"the driver refuses a part of the sidecar's memory: {errors[0]}")
        elif self._is_complete and chunk_bytes:
            log.info("pinned %d bytes of host memory in %.1f s", memory.nbytes, time.monotonic() - began)

    def _unpin(self, pinning: threading.Thread) -> None:
        if pinning.is_alive():
            pinning.join()
        if self._has_failed:
            report_on(OptionalFeature.PINNED_MEMORY)
        while self._pinned:
            with suppress(RuntimeError):
                self._call(self._device.unpin, self._pinned.pop())

    def _call(self, function: Callable[[Bytes], None], chunk: Bytes) -> None:
        """Pin or unpin a chunk while no copy is running, and then sleep for as long as that took.

        The driver blocks the engine's kernel launches during the call, so back-to-back calls would starve the engine.
        """
        with self._pause_copies():
            began = time.monotonic()
            self._device.bind_thread()
            function(chunk)
        time.sleep(time.monotonic() - began)


def _start_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, name="kvferry-pin", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The process is at its thread limit or is exiting, so do the work on the calling thread.
        thread.run()
    return thread
