"""Loads a prompt's cached KV blocks into host memory in the background, while its request waits in a queue."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import count

from kvferry.common.supervisor import report_failure
from kvferry.control import Acquire, Prefetch
from kvferry.errors import KvferryError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.costs import PrefetchOutcome
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.types import OwnerId

# Prefetches use at most a quarter of the restorer's concurrency, so that running requests can still restore.
_MAX_AT_ONCE = 4
# Prefetches may fill this fraction of the pool's blocks that are neither in use nor protected from eviction.
_MAX_FRACTION = 0.5


class Prefetcher:
    """Serves the Prefetch RPC by restoring a prefix in the background. Event loop only.

    It shares ``restorer`` with ordinary requests, so a request for the same prefix waits for the prefetch instead of repeating
    it.
    """

    def __init__(self, restorer: Restorer, *, state: PoolState, prefetches: dict[PrefetchOutcome, int]) -> None:
        self._state = state
        self._outcomes = prefetches
        self._restorer = restorer
        self._running: dict[asyncio.Task[None], Acquire] = {}
        self._group: asyncio.TaskGroup | None = None
        self._numbers = count(1)

    async def run(self) -> None:
        """Accept prefetches until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                await asyncio.Future[None]()
            finally:
                self._group = None

    def submit(self, request: Prefetch) -> None:
        """Start to load a queued request's prefix into the sidecar's memory in the background.

        A prefetch is only a hint, so this never fails. It loads less or nothing if memory is short or too many prefetches are
        running.
        """
        store = self._state.store_or_none
        keys = request.keys
        if self._group is None or store is None or not self._state.serves(store) or not self._state.lifecycle.takes_work:
            self._outcomes[PrefetchOutcome.SKIPPED] += 1
            return
        num_cached = store.count_prefix(keys)
        if num_cached == len(keys):
            self._outcomes[PrefetchOutcome.CACHED] += 1
            return
        room = int(store.ask(lambda pool, _: pool.num_unprotected) * _MAX_FRACTION)
        keys = keys[: num_cached + max(0, room - sum(each.blocks for each in self._running.values()))]
        is_running = any(each.keys[: len(keys)] == keys for each in self._running.values())
        if is_running or len(keys) <= num_cached or len(self._running) >= _MAX_AT_ONCE:
            self._outcomes[PrefetchOutcome.SKIPPED] += 1
            return
        owner = OwnerId(f"prefetch-{next(self._numbers)}/restoring")
        wanted = Acquire(owner, keys, len(keys), request.namespace, skip_peer_fetch=request.skip_peer_fetch)
        task = self._group.create_task(self._restore(store, wanted, num_cached))
        self._running[task] = wanted
        task.add_done_callback(self._running.pop)

    @property
    def is_idle(self) -> bool:
        return not self._running

    async def make_room(self, keys: Sequence[BlockKey], num_blocks: int) -> None:
        """Abort all running prefetches if they may leave too few free blocks for a request.

        The request needs ``num_blocks`` blocks, and ``keys`` are its block keys. Prefetches of its own prefix do not count as
        competing with it.
        """
        if not self._running:
            return
        store = self._state.generation.store
        tasks = list(self._running)
        if num_blocks + sum(each.blocks for each in self._running.values() if each.keys[0] not in keys[:1]) > store.available:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _restore(self, store: Store, wanted: Acquire, num_cached: int) -> None:
        outcome = PrefetchOutcome.ABORTED
        try:
            held = await self._restorer.acquire(wanted, hits_only=True)
            outcome = PrefetchOutcome.RESTORED if held.cached_blocks > num_cached else PrefetchOutcome.MISSED
        # A prefetch fails if the worker has left or the keys are invalid. The actual request will report that error.
        except KvferryError:
            pass
        except Exception as error:  # noqa: BLE001 - The other prefetches go on.
            report_failure("prefetching", error)
        finally:
            store.release(wanted.owner)
            self._outcomes[outcome] += 1
