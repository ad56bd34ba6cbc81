"""Waits on the event loop for grants that the receiver's thread completes."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

from kvferry.errors import (
    KvferryError,
    StaleGrantError,
)
from kvferry.handoff import Grant
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.types import BlockId, Epoch, GrantId, decode_owner

__all__ = ["IncomingTransfers"]

T = TypeVar("T")


class IncomingTransfers:
    """The tasks that wait for one pool's grants. ``get_store`` returns its store, or raises if no worker is attached."""

    def __init__(self, get_store: Callable[[], Store]) -> None:
        self.on_end: Callable[[KvferryError | None], None] = lambda error: None
        self._get_store = get_store
        self._waiters: dict[GrantId, set[asyncio.Event]] = defaultdict(set)

    @property
    def is_busy(self) -> bool:
        """Whether a task is waiting for a grant."""
        return bool(self._waiters)

    async def await_grant(self, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...]:
        """Wait for a grant to complete and adopt its blocks. Raises the grant's error if it fails. Safe to cancel."""
        store = self._get_store()
        try:
            blocks = await self._wait_for(grant, lambda: store.adopt(grant, epoch))
        except KvferryError as error:
            self.on_end(error)
            raise
        self.on_end(None)
        return blocks

    async def await_quiescence(self, grant: Grant) -> None:
        """Wait for a grant to complete. If it fails, raise its error only after no write can reach its blocks."""
        try:
            await self.await_grant(grant.grant, grant.epoch)
        except KvferryError:
            store, owner = self._get_store(), decode_owner(grant.request)
            await self._wait_for(grant.grant, lambda: None if store.is_quarantined(owner) else True)
            raise

    async def follow_layers(self, grant: GrantId, epoch: Epoch) -> AsyncIterator[int]:
        """Yield the number of complete leading layers as it grows. Ends when all are complete or the grant has ended."""
        store, known = self._get_store(), 0

        def poll() -> int | None:
            layers = store.layers_in(grant, epoch)
            return layers if layers > known else None

        with store.counting(grant), contextlib.suppress(StaleGrantError):
            while (known := await self._wait_for(grant, poll)) < store.layout.layers:
                yield known

    async def _wait_for(self, grant: GrantId, poll: Callable[[], T | None]) -> T:
        """Call ``poll`` after each change of the grant until it returns a value."""
        event = asyncio.Event()
        self._waiters[grant].add(event)
        try:
            while (found := poll()) is None:
                event.clear()
                await event.wait()
            return found
        finally:
            self._waiters[grant].discard(event)
            if not self._waiters[grant]:
                del self._waiters[grant]

    def wake(self, grant: GrantId) -> None:
        """Make the waiters of ``grant`` check its state."""
        for event in self._waiters.get(grant, ()):
            event.set()
