"""The stream that tells a worker which blocks its pool has lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool.journal import Removed

_POLL_SECONDS = 1.0
# This many evicted keys make a message of 72 KiB.
_MAX_KEYS = 4096
_MAX_EVENTS = 2048  # The number of the pool's store and evict events to read before yielding to the event loop.


class EvictionFeed:
    """Serves the AwaitEvictions RPC, which streams the keys of evicted blocks to a worker about one second later.

    ``stored`` returns the block store to watch, including its disk tier, or None if no worker has attached yet.
    """

    def __init__(self, stored: Callable[[], Store | Tiers | None]) -> None:
        self._stored = stored

    async def follow(self) -> AsyncIterator[tuple[BlockKey, ...]]:
        """Yield an empty batch to mark the start, and then batches of keys that were evicted and have not been cached again.

        The stream ends if it could miss an eviction: the pool changed its model or layout, the disk failed, or the pool's event
        log overflowed.
        """
        stored = self._stored()
        if stored is None:
            return
        reader = stored.from_now() if isinstance(stored, Tiers) else stored
        pool = stored.pool if isinstance(stored, Tiers) else stored
        position = reader.position
        yield ()
        while self._stored() is stored:
            changes = reader.read_changes(position, _MAX_EVENTS)
            if changes.is_snapshot:
                return
            position = changes.position
            latest = {event.key: event for event in changes.events}
            removed = [key for key, event in latest.items() if isinstance(event, Removed)]
            gone = tuple(key for key, block in zip(removed, pool.find(removed), strict=True) if block is None)
            is_behind = position != reader.position or (isinstance(reader, Tiers) and reader.has_disk_changes)
            for first in range(0, len(gone), _MAX_KEYS):
                yield gone[first : first + _MAX_KEYS]
            await asyncio.sleep(0 if is_behind else _POLL_SECONDS)
