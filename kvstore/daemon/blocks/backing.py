"""Takes memory from the kernel for a growing store, and registers it for transfers."""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvferry.kvstore.arena import Arena
from kvferry.kvstore.growth import Limit
from kvferry.kvstore.machine_memory import read_huge_page_limits, read_limits
from kvferry.kvstore.numa import NumaNode
from kvferry.kvstore.populating import drop_priority
from kvferry.transfer.regions import Regions

_REGION = 0


@dataclass(eq=False)
class ArenaBacking:
    """The blocking half of a store's ``Growth``, which calls each method on a thread of its own.

    Args:
        get_regions: Returns the regions in which the arena is registered.
        renew_regions: Closes those regions, and registers the arena again without any memory.
        count_staging: Returns the bytes of the sidecar's other arenas, which are shared memory too, but no stores.
    """

    arena: Arena
    arena_dir: Path | None
    nodes: Sequence[NumaNode]
    get_regions: Callable[[], Regions]
    renew_regions: Callable[[], None]
    count_staging: Callable[[], int]

    def __post_init__(self) -> None:
        self._has_huge_pages = self.arena.page_bytes > mmap.PAGESIZE
        self._working = threading.Lock()
        self._is_closed = False

    def read_limits(self) -> list[Limit]:
        limits = read_huge_page_limits() if self._has_huge_pages else read_limits(self.arena_dir)
        num_staging = self.count_staging()
        return [replace(limit, stored=max(0, limit.stored - num_staging)) for limit in limits]

    def reserve(self, ranges: Sequence[range]) -> None:
        """Give memory to all ``ranges``, or to none and raise OSError."""
        drop_priority()
        with self._working:
            if not self._is_closed:
                self.arena.reserve(ranges, self.nodes, lambda: self._is_closed)

    def register(self, ranges: Sequence[range]) -> None:
        """Let transfers use reserved ranges. Raises KvferryError if a NIC refuses."""
        drop_priority()
        with self._working:
            if not self._is_closed:
                self.get_regions().extend(_REGION, [(each.start, len(each)) for each in ranges])

    def release(self, ranges: Sequence[range]) -> None:
        """Deregister and free all memory, which is in ``ranges``."""
        with self._working:
            if not self._is_closed:
                self.renew_regions()
                self.arena.release(ranges)

    def close(self) -> None:
        """Stop working on the arena, and wait for the piece of work that is in progress."""
        self._is_closed = True
        self.get_regions().close()  # This interrupts a registration.
        with self._working:
            pass
