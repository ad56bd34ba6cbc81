"""Faults in large mappings on several threads and without the GIL. One thread zeroes only a few GB per second."""

from __future__ import annotations

import ctypes
import logging
import mmap
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from kvferry.kvstore.numa import NodeParts, NumaNode, prefer_node

log = logging.getLogger(__name__)

T = TypeVar("T")

_MADV_POPULATE_WRITE = 23  # From linux/mman.h (Linux 5.14). Python's mmap module lacks the constant.
_MAX_THREADS = 16
_madvise = ctypes.CDLL(None, use_errno=True).madvise  # Call madvise through ctypes, because Python's mmap.madvise holds the GIL.
_madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


def prefault(memory: npt.NDArray[np.uint8]) -> None:
    """Map the pages of a contiguous array without changing it. If that fails, they are mapped on first use."""
    offset = memory.ctypes.data % mmap.PAGESIZE
    if _madvise(memory.ctypes.data - offset, memory.nbytes + offset, _MADV_POPULATE_WRITE):
        log.debug("cannot prefault %d bytes: %s", memory.nbytes, os.strerror(ctypes.get_errno()))


def discard(memory: npt.NDArray[np.uint8]) -> None:
    """Free the pages of a page-aligned part of a shared mapping, in all processes that map them."""
    if _madvise(memory.ctypes.data, memory.nbytes, mmap.MADV_REMOVE):
        log.debug("cannot free %d bytes: %s", memory.nbytes, os.strerror(ctypes.get_errno()))


def drop_page_tables(memory: npt.NDArray[np.uint8]) -> None:
    """Unmap the pages of a page-aligned part of a shared mapping. They keep their contents, and are mapped again on use."""
    if _madvise(memory.ctypes.data, memory.nbytes, mmap.MADV_DONTNEED):
        log.debug("cannot unmap %d bytes: %s", memory.nbytes, os.strerror(ctypes.get_errno()))


def drop_priority() -> None:
    """Take the sidecar's raised priority from the calling thread, so that the event loop goes first."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, max(0, os.getpriority(os.PRIO_PROCESS, 0)))


def fill_in_parallel(chunks: Sequence[int], fill: Callable[[int], None], nodes: Sequence[NumaNode] = ()) -> None:
    """Call ``fill`` with each of ``chunks``, on threads that allocate their pages on the NUMA ``nodes``.

    The chunks are assigned to the nodes round-robin, or in equal contiguous ranges if ``nodes`` is a ``NodeParts``.

    The first OSError stops all threads, and is raised once they have ended.
    """
    queues = [deque[int]() for _ in nodes or (None,)]
    for number, chunk in enumerate(chunks):
        queues[choose_node(nodes, number, len(chunks))].append(chunk)
    fill_queues(queues, fill, nodes, len(os.sched_getaffinity(0)))


def choose_node(nodes: Sequence[NumaNode], number: int, num_chunks: int) -> int:
    """Return the index in ``nodes`` for chunk ``number`` of an arena, or 0 if there are none."""
    if isinstance(nodes, NodeParts):
        return int((number + 0.5) * len(nodes) / num_chunks)
    return number % max(1, len(nodes))


def fill_queues(queues: Sequence[deque[T]], fill: Callable[[T], None], nodes: Sequence[NumaNode], max_threads: int) -> None:
    """Do the work of :func:`fill_in_parallel`, with one queue of chunks for each of ``nodes``, or a single one without any."""
    places = nodes or (None,)
    errors: list[OSError] = []

    def drain(queue: deque[T]) -> None:
        while not errors:
            try:
                chunk = queue.popleft()
            except IndexError:
                return
            try:
                fill(chunk)
            except OSError as error:
                errors.append(error)

    def run(index: int) -> None:
        drop_priority()
        if node := places[index]:
            prefer_node(node)
        drain(queues[index])

    num_threads = max(len(places), min(sum(map(len, queues)), _MAX_THREADS, max_threads))
    threads = []
    try:
        with suppress(RuntimeError):  # If no more threads can be started, the calling thread fills the remaining chunks.
            for number in range(num_threads if nodes or num_threads > 1 else 0):
                thread = threading.Thread(target=run, args=(number % len(places),), name="kvferry-populate", daemon=True)
                thread.start()
                threads.append(thread)
        for thread in threads:
            thread.join()
        for queue in queues:
            drain(queue)
    finally:  # Stop and join the threads even after an interrupt, because the caller then unmaps the memory.
        for queue in queues:
            queue.clear()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
