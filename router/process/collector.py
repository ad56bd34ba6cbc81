"""Schedules the router's garbage collections, which stop all requests.

Python traverses all objects whenever enough have survived their first collections, even if they have been freed since. With
hundreds of instances that takes 0.1 s. Here the young objects are collected often, and all of them only once the heap has grown.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time

from kvferry.common.supervisor import restarting

_YOUNG_SECONDS = 1.0
_MAX_GROWTH = 1.25
# A few objects in a cycle can hold a large buffer, such as the cache of an instance that has left.
_MAX_LASTING_GROWTH = 1.1
_LASTING_SECONDS = 3600.0
_NEVER = 2**31 - 1


class FullCollections:
    """Decides when to collect all generations, from the number of Python's memory blocks. Pure."""

    def __init__(self, num_blocks: int, now: float) -> None:
        self._num_live_blocks = num_blocks
        self._was_small_at = now

    def is_due(self, num_blocks: int, now: float) -> bool:
        if num_blocks <= self._num_live_blocks * _MAX_LASTING_GROWTH:
            self._was_small_at = now
        return num_blocks > self._num_live_blocks * _MAX_GROWTH or now - self._was_small_at >= _LASTING_SECONDS


@restarting("garbage collection")
async def collect_garbage() -> None:
    """Take over from Python's schedule for old objects, until cancelled."""
    if not sys.getallocatedblocks():  # PYTHONMALLOC has selected an allocator that does not count.
        return
    thresholds = gc.get_threshold()
    gc.set_threshold(thresholds[0], 0, _NEVER)
    full = FullCollections(sys.getallocatedblocks(), time.monotonic())
    try:
        while True:
            await asyncio.sleep(_YOUNG_SECONDS)
            gc.collect(1)
            if full.is_due(sys.getallocatedblocks(), time.monotonic()):
                gc.collect()
                full = FullCollections(sys.getallocatedblocks(), time.monotonic())
    finally:
        gc.set_threshold(*thresholds)
