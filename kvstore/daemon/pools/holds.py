"""Holds a pool's blocks for a limited time, for peers and restores, and frees them when that time is up."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Sequence

from kvferry.common.supervisor import essential
from kvferry.common.waiting import wait_for_event
from kvferry.control import Receive
from kvferry.errors import Stage
from kvferry.handoff import Grant
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.types import BlockId, OwnerId, RequestId

# The longest interval between checks for expired transfers and cached blocks. Periodic checks are needed because releasing a
# block can start its TTL without waking the task that checks.
_SWEEP_SECONDS = 5.0


class Holds:
    """Opens a pool's grants and leases, and expires them. ``list_sending`` returns the owners whose blocks are being sent."""

    def __init__(self, state: PoolState, list_sending: Callable[[], Collection[OwnerId]]) -> None:
        self.max_retention_seconds = math.inf
        self._state = state
        self._list_sending = list_sending
        self._new_deadline = asyncio.Event()
        self._next_sweep = -math.inf

    def receive(self, request: Receive, draft: Grant | None = None) -> Grant:
        """Allow a peer to write the blocks that the engine has allocated for ``request``, and return that grant. Thread-safe."""
        grant = self._state.generation.store.receive(request, draft)
        self._sweep_within(request.timeout_seconds)
        return grant

    def open_grant(
        self, request: RequestId, tokens: int, keys: Sequence[BlockKey], seconds: float, namespace: Namespace = NO_NAMESPACE
    ) -> Grant:
        """Do :meth:`Store.open_grant` for a pull. Raises PeerUnavailableError during a drain."""
        state = self._state
        state.lifecycle.require_work(state.address, Stage.GRANT)
        grant = state.generation.store.open_grant(request, tokens, keys, seconds, namespace)
        self._sweep_within(seconds)
        return grant

    def lease(
        self,
        owner: OwnerId,
        keys: Sequence[BlockKey],
        seconds: float,
        namespace: Namespace = NO_NAMESPACE,
        *,
        counts: bool = True,
        extends: bool = False,
    ) -> tuple[BlockId, ...]:
        """Return the cached blocks that match a prefix of ``keys``, and protect them from eviction for ``seconds``.

        ``owner`` identifies the request or transfer that needs the blocks.
        """
        blocks = self._state.last_generation.store.lease(owner, keys, seconds, namespace, counts=counts, extends=extends)
        self._sweep_within(seconds)
        return blocks

    def retain(self, owner: OwnerId, seconds: float) -> None:
        """Protect the blocks of ``owner`` from eviction for ``seconds`` after their release, up to the pool's limit."""
        if allowed := min(seconds, self.max_retention_seconds):
            self._state.generation.store.ask(lambda pool, _: pool.retain(owner, allowed))

    @essential("the expiry of grants and leases")
    async def sweep(self) -> None:
        """Free the blocks of incoming transfers and read leases as they expire, until cancelled."""
        self._loop = asyncio.get_running_loop()
        while True:
            self._new_deadline.clear()
            # A thread that adds a deadline wakes this task only if the deadline is earlier than ``_next_sweep``. The pass below
            # may not see a deadline that is added while it runs, so set ``_next_sweep`` to infinity meanwhile, which makes every
            # new deadline wake the task again.
            self._next_sweep = math.inf
            seconds = store.expire(self._list_sending()) if (store := self._state.store_or_none) else None
            seconds = _SWEEP_SECONDS if seconds is None else min(seconds, _SWEEP_SECONDS)
            self._next_sweep = self._state.clock.now() + seconds
            await wait_for_event(self._new_deadline, seconds)

    def _sweep_within(self, seconds: float) -> None:
        """Wake the task that expires transfers and leases, unless it will run within ``seconds`` anyway. Thread-safe."""
        if self._state.clock.now() + seconds < self._next_sweep:
            self._loop.call_soon_threadsafe(self._new_deadline.set)
