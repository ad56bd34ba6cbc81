"""Lets tasks on the event loop wait for incoming KV transfers, which complete on the receiver's thread."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from kvferry.errors import KvferryError
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.types import BlockId, Epoch, GrantId

T = TypeVar("T")


class IncomingTransfers:
    """Notifies the tasks and callbacks that wait for transfers into one pool.

    ``get_store`` returns the pool's block store, or raises if no worker is attached. ``on_end`` counts the outcome of each
    awaited transfer.
    """

    def __init__(self, get_store: Callable[[], Store], on_end: Callable[[KvferryError | None], None] = lambda _: None) -> None:
        self.on_end = on_end
        self.get_store = get_store
        self._waiters: dict[GrantId, set[asyncio.Event]] = defaultdict(set)
        self._watchers: dict[GrantId, Callable[[], None]] = {}

    @property
    def is_busy(self) -> bool:
        """Whether any task or callback is waiting for an incoming transfer."""
        return bool(self._waiters or self._watchers)

    def watch(self, grant: GrantId, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the incoming transfer ``grant`` ends and, if it failed, again when its blocks are freed.

        This method is thread-safe. The callback runs on the thread that made the change, outside the store's lock. Earlier
        changes are not reported.
        """
        self._watchers[grant] = callback

    def unwatch(self, grant: GrantId) -> None:
        """Remove the callback of the incoming transfer ``grant``.

        Thread-safe, but the callback may still run if another thread is already reporting a change.
        """
        self._watchers.pop(grant, None)

    def notify(self, grant: GrantId) -> None:
        """Report from any thread that the incoming transfer ``grant`` has changed its state.

        The event loop wakes only if a task waits for that transfer.
        """
        if grant in self._waiters:
            self._loop.call_soon_threadsafe(self.wake, grant)
        if (callback := self._watchers.get(grant)) is not None:
            callback()

    async def await_grant(self, grant: GrantId, epoch: Epoch) -> tuple[BlockId, ...]:
        """Wait for the incoming KV transfer with the ID ``grant``, and return its blocks, which the request then owns.

        Raises the transfer's error if it fails. Safe to cancel.
        """
        poll = partial(self.get_store().adopt, grant, epoch)
        try:
            if (blocks := poll()) is None:
                blocks = await self.wait_for(grant, poll)
        except KvferryError as error:
            self.on_end(error)
            raise
        self.on_end(None)
        return blocks

    async def wait_for(self, grant: GrantId, poll: Callable[[], T | None]) -> T:
        """Call ``poll`` now and after each change of an incoming transfer, and return its first result that is not None."""
        self._loop = asyncio.get_running_loop()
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
        """Wake the tasks that wait for the incoming transfer ``grant``, so that they check its state again."""
        for event in self._waiters.get(grant, ()):
            event.set()
