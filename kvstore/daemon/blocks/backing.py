"""Takes memory from the kernel for a growing store, and registers it for transfers."""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from kvferry.kvstore.arena import Arena
from kvferry.kvstore.growth import Limit
from kvferry.kvstore.machine_memory import read_limits
from kvferry.kvstore.numa import NumaNode
from kvferry.kvstore.populating import drop_priority
from kvferry.transfer.regions import Regions

_REGION = 0


class ArenaBacking:
    """The blocking half of a store's ``Growth``.

    Args:
        get_regions: Returns the regions in which the arena is registered.
        renew_regions: Closes those regions, and registers the arena again without any memory.
        count_staging: Returns the bytes of the sidecar's other arenas, which are shared memory too, but no stores.
    """

    def __init__(
        self,
        arena: Arena,
        arena_dir: Path | None,
        nodes: Sequence[NumaNode],
        get_regions: Callable[[], Regions],
        renew_regions: Callable[[], None],
        count_staging: Callable[[], int],
    ) -> None:
        self._arena = arena
        self._arena_dir = arena_dir
        self._nodes = nodes
        self._get_regions = get_regions
        self._renew_regions = renew_regions
        self._count_staging = count_staging
        self._has_huge_pages = arena.page_bytes > mmap.PAGESIZE
        self._working = threading.Lock()
        self._is_closed = False

    def read_limits(self) -> list[Limit]:
        if self._has_huge_pages:  # The kernel has set them aside already.
            return []
        num_staging = self._count_staging()
        return [replace(limit, stored=max(0, limit.stored - num_staging)) for limit in read_limits(self._arena_dir)]

    def reserve(self, ranges: Sequence[range]) -> None:
        drop_priority()
        with self._working:
            if not self._is_closed:
                self._arena.reserve(ranges, self._nodes, lambda: self._is_closed)

    def register(self, ranges: Sequence[range]) -> None:
        drop_priority()
        with self._working:
            if not self._is_closed:
                self._get_regions().extend(_REGION, [(each.start, len(each)) for each in ranges])

    def release(self, ranges: Sequence[range]) -> None:
        with self._working:
            if not self._is_closed:
                self._renew_regions()
                self._arena.release(ranges)

    def close(self) -> None:
        """Stop working on the arena, and wait for the piece of work that is in progress."""
        self._is_closed = True
        self._get_regions().close()  # This interrupts a registration.
        with self._working:
            pass
