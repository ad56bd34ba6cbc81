"""Lets asyncio tasks wait for free slots in the pinned host memory through which KV transfers are staged."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvferry.workers.device.slots import Lease, Purpose, SlotTable

__all__ = ["StagingPool"]


class StagingPool:
    """Lets asyncio tasks lease the slots of a host staging pool, each of which holds one KV block. It is not thread-safe.

    Callers must follow the rules in ``slots.py`` to avoid deadlock.
    """

    def __init__(self, num_slots: int) -> None:
        self._table = SlotTable(num_slots)
        self._granted: dict[Lease, asyncio.Event] = {}
        self.max_lease = self._table.max_lease

    @property
    def num_free(self) -> int:
        return self._table.num_free

    @asynccontextmanager
    async def lease(self, purpose: Purpose, num_slots: int) -> AsyncIterator[tuple[int, ...]]:
        """Wait for slots to send or receive with. Leave the context only when no copy and no peer can access them."""
        lease = self._table.request(purpose, num_slots)
        granted = self._granted[lease] = asyncio.Event()
        try:
            if not lease.slots:
                await granted.wait()
            yield lease.slots
        finally:
            del self._granted[lease]
            self.release(lease)

    def lease_spare(self, num_slots: int) -> Lease | None:
        """Lease slots for copying KV to the host before a peer requests it, or return None if the pool has none to spare.

        Pass the lease to :meth:`release` afterwards.
        """
        lease = self._table.request(Purpose.PREFETCH, num_slots)
        return lease if lease.slots else None

    def release(self, lease: Lease) -> None:
        for granted in self._table.release(lease):
            self._granted[granted].set()
