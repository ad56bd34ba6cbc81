"""Pins host memory for a GPU in chunks, so that copies to and from that memory can continue meanwhile.

Pinning a large pool in one call would not do: the driver stalls the process's other calls for about 0.1 s per GB, and NVIDIA's
refuses 512 GiB at once.

A single copy may not cross the edge of a pinned chunk. Chunks therefore end at addresses that are multiples of the chunk size.
A device always splits its copies at those addresses. The copier gives it only pinned chunks, and bounces the rest.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from kvferry.common.protocol.features import OptionalFeature
from kvferry.kvstore.populating import prefault
from kvferry.workers.device.base import Device
from kvferry.workers.device.pages import Bytes, Indices, locate_array
from kvferry.workers.features import report_off, report_on

log = logging.getLogger(__name__)

_MAX_FAILURES = 8  # Pinning stops only after this many failed chunks, because a driver may refuse one chunk and accept the next.
_POLL_SECONDS = 0.1  # How often pinning checks whether the store has grown, or earlier ranges have left room in the budget.


def split_at_chunks(address: int, nbytes: int, chunk_bytes: int) -> list[slice]:
    """Split a host memory range at addresses that are multiples of ``chunk_bytes``. Return slices relative to its start."""
    return [slice(*each) for each in pairwise(_list_edges(address, nbytes, chunk_bytes))]


def _list_edges(address: int, nbytes: int, chunk_bytes: int) -> list[int]:
    inner = range(chunk_bytes - address % chunk_bytes, nbytes, chunk_bytes) if chunk_bytes else ()
    return [0, *inner, nbytes]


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


@dataclass(frozen=True, slots=True)
class StoreMemory:
    """Describes the memory of a store pool, which the sidecar reserves in the background and uses in the order of block IDs.

    Attributes:
        pages: The arrays ``[blocks, bytes]`` that copies will access.
        is_backed: Returns whether the sidecar has reserved a contiguous part of the memory. No other part may be touched.
    """

    pages: Sequence[Bytes]
    is_backed: Callable[[Bytes], bool]


def _order_by_block(edges: Indices, pages: Sequence[Bytes]) -> Indices:
    """Return the numbers of the chunks between the addresses ``edges``, ordered by the highest block that each has a part of.

    In a layer-major pool, this takes chunks from all layers in turn.
    """
    last_blocks = np.zeros(len(edges) - 1, np.int64)
    for array in pages:
        address, stride, _ = locate_array(array)
        end = address + (len(array) - 1) * stride + array.shape[1]
        chunks = slice(np.searchsorted(edges, address, "right") - 1, np.searchsorted(edges, end))
        blocks = np.minimum((edges[1:][chunks] - 1 - address) // stride, len(array) - 1)
        last_blocks[chunks] = np.maximum(last_blocks[chunks], blocks)
    return np.argsort(last_blocks, kind="stable")


class PinnedRange:
    """Pins ``memory`` on a thread, and keeps it mapped until it is unpinned.

    Args:
        pause_copies: Returns a context in which no copy runs.
        previous: Ranges that are still being unpinned. Pinning waits while they have the same addresses, or use up the budget.
        store: Set if ``memory`` belongs to a store. Pinning then follows its growth, and spends the budget on its first blocks.
    """

    def __init__(
        self,
        device: Device,
        memory: Bytes,
        pause_copies: Callable[[], AbstractContextManager[object]],
        previous: list[PinnedRange],
        store: StoreMemory | None = None,
    ) -> None:
        self.is_store = store is not None
        self._device = device
        self._pause_copies = pause_copies
        self._start = memory.ctypes.data
        self._end = self._start + memory.nbytes
        self._edges = self._start + np.array(_list_edges(self._start, memory.nbytes, device.pin_chunk_bytes), np.int64)
        self._num_pinned_before = np.zeros(len(self._edges), np.int32)  # For each edge, the number of pinned chunks below it.
        self._pinned: list[Bytes] = []
        self._num_pinned_bytes = 0
        self._is_complete = False
        self._has_reported = False
        self._released = threading.Event()
        # Keeps the thread from using the store or reporting a problem after the release, upon which the store is closed.
        self._releasing = threading.Lock()
        self._thread = _create_thread(self._pin, memory.reshape(-1), previous, store)
        with suppress(RuntimeError):  # If the process is at its thread limit or is exiting, the memory stays unpinned.
            self._thread.start()

    @property
    def is_busy(self) -> bool:
        return self._thread.is_alive()

    def wait(self) -> bool:
        """Wait until pinning or unpinning has ended, and return whether all of the memory is pinned."""
        if self.is_busy:
            self._thread.join()
        return self._is_complete and not self._released.is_set()

    def release(self) -> None:
        """Stop pinning further chunks of the host memory, and unpin the pinned ones on a background thread."""
        with self._releasing:
            self._released.set()
        if self._has_reported:
            report_on(OptionalFeature.PINNED_MEMORY)
        self._thread = _create_thread(self._unpin, self._thread)
        try:
            self._thread.start()
        except RuntimeError:  # The process is at its thread limit or is exiting, so do the work on the calling thread.
            self._thread.run()

    def has_pinned(self, start: int, end: int) -> bool:
        """Return whether all of this range is pinned, and it includes the addresses from ``start`` to ``end``."""
        return self._is_complete and self._start <= start and end <= self._end

    def find_pinned(self, starts: Indices, ends: Indices) -> npt.NDArray[np.bool_]:
        """Return which address ranges lie wholly in pinned chunks. Call this only between the pauses of copies."""
        is_inside = (self._start <= starts) & (ends <= self._end)
        firsts = np.searchsorted(self._edges[1:], np.minimum(starts, self._end), "right")
        stops = np.searchsorted(self._edges, np.minimum(ends, self._end))
        num_pinned = self._num_pinned_before[stops] - self._num_pinned_before[firsts]
        is_pinned: npt.NDArray[np.bool_] = is_inside & (num_pinned == stops - firsts)
        return is_pinned

    def _pin(self, memory: Bytes, previous: list[PinnedRange], store: StoreMemory | None) -> None:
        for each in previous:
            if each._start < self._end and self._start < each._end:
                each.wait()
        is_chunked = bool(self._device.pin_chunk_bytes)
        budget = self._device.page_tables
        began = time.monotonic()
        errors = list[str]()
        owner = "store" if store else "staging pool"
        if is_chunked:
            log.info("pinning the %s's %d bytes of host memory", owner, memory.nbytes)
        for number in _order_by_block(self._edges, store.pages if store else ()):
            chunk = memory[self._edges[number] - self._start : self._edges[number + 1] - self._start]
            if len(errors) == _MAX_FAILURES or not self._wait_for(partial(_is_backed, store, chunk)):
                break
            room = budget.max_pinned_bytes - self._num_pinned_bytes - chunk.nbytes
            if is_chunked and room < 0:
                self._report(budget.explain(memory.nbytes), is_expected=True)
                break
            if not self._wait_for(partial(_have_at_most, previous, max(0, room))):
                break
            if is_chunked:
                # Fault the pages in before pinning them. The driver would otherwise do so while it blocks other device calls.
                prefault(chunk)
            try:
                self._call(partial(self._pin_chunk, number), chunk)
            except RuntimeError as error:
                errors.append(str(error))
        num_unpinned = memory.nbytes - self._num_pinned_bytes
        self._is_complete = not num_unpinned
        if errors:
            log.warning("device copies will be slower, because %d bytes cannot be pinned: %s", num_unpinned, errors[0])
            self._report(f"the driver refuses a part of the sidecar's memory: {errors[0]}", is_expected=False)
        elif self._is_complete and is_chunked:
            log.info("pinned the %s's %d bytes of host memory in %.1f s", owner, memory.nbytes, time.monotonic() - began)

    def _pin_chunk(self, number: int, chunk: Bytes) -> None:
        self._device.pin(chunk)
        self._pinned.append(chunk)
        self._num_pinned_bytes += chunk.nbytes
        self._num_pinned_before[number + 1 :] += 1

    def _wait_for(self, is_ready: Callable[[], bool]) -> bool:
        """Wait until ``is_ready`` returns true. Return False instead once the range is released."""
        while True:
            with self._releasing:
                if self._released.is_set():
                    return False
                if is_ready():
                    return True
            self._released.wait(_POLL_SECONDS)

    def _report(self, reason: str, *, is_expected: bool) -> None:
        with self._releasing:
            if not self._released.is_set():
                self._has_reported = True
                report_off(OptionalFeature.PINNED_MEMORY, reason, is_expected=is_expected)

    def _unpin(self, pinning: threading.Thread) -> None:
        if pinning.is_alive():
            pinning.join()
        while self._pinned:
            chunk = self._pinned.pop()
            with suppress(RuntimeError):
                self._call(self._device.unpin, chunk)
            self._num_pinned_bytes -= chunk.nbytes

    def _call(self, function: Callable[[Bytes], None], chunk: Bytes) -> None:
        """Pin or unpin a chunk while no copy is running, and then sleep for as long as that took.

        The driver blocks the engine's kernel launches during the call, so back-to-back calls would starve the engine.
        """
        with self._pause_copies():
            began = time.monotonic()
            self._device.bind_thread()
            function(chunk)
        time.sleep(time.monotonic() - began)


def _is_backed(store: StoreMemory | None, chunk: Bytes) -> bool:
    return store is None or store.is_backed(chunk)


def _have_at_most(ranges: Sequence[PinnedRange], num_pinned_bytes: int) -> bool:
    return sum(each._num_pinned_bytes for each in ranges) <= num_pinned_bytes


def _create_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    return threading.Thread(target=target, args=arguments, name="kvferry-pin", daemon=True)
