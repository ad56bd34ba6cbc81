"""Restores a queued request's prefix into the store of the instance that will probably prefill it."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random

from kvferry.clock import Clock
from kvferry.common.supervisor import Spawn
from kvferry.control import Prefetch
from kvferry.errors import KvferryError
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.backends.proxy.prefixes.finder import PrefixFinder, StoredPrefix
from kvferry.router.scheduling.forecast import PrefillPlan
from kvferry.router.scheduling.policy import Demand
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)

_CALL_SECONDS = 1.0
# How long a store gets no prefetches after a failed call.
_PAUSE_SECONDS = 5.0


class Prefetcher:
    """The prefetches of one router.

    Attributes:
        plans: Where the requests that have prefetched and are still queued are expected to run.
    """

    def __init__(
        self, prefixes: PrefixFinder, *, channels: Channels, clock: Clock, rng: Random, scheduler: Scheduler, spawn: Spawn
    ) -> None:
        self.spawn = spawn
        self._channels = channels
        self._clock = clock
        self._rng = rng
        self._scheduler = scheduler
        self.prefixes = prefixes
        self.plans: dict[QueuedPrefetch, PrefillPlan] = {}
        self._paused_until: dict[NodeAddress, float] = {}

    async def send(self, store: NodeInfo, request: Prefetch) -> bool:
        """Return whether a store has accepted a prefetch. A failure blames no instance, because the request does not need it."""
        now = self._clock.now
        if now() < self._paused_until.get(store.address, -math.inf):
            return False
        try:
            await rpc.call(self._channels.to(store.control), api.PREFETCH, request, _CALL_SECONDS, str(store.address))
        except KvferryError as error:
            log.debug("could not start a prefetch: %s", error)
            self._paused_until = {address: until for address, until in self._paused_until.items() if until > now()}
            self._paused_until[store.address] = now() + _PAUSE_SECONDS
            return False
        return True

    def preview(self, demand: Demand) -> tuple[PrefillPlan, bool] | None:
        """Predict where a request will be placed, given the plans of the queued ones."""
        return self._scheduler.preview(demand, self.plans.values(), self._clock.now(), self._rng)


class QueuedPrefetch:
    """The ``Lookahead`` of one request. ``look_up`` returns its demand with the exact hits, and its prefix if a store has it."""

    def __init__(self, prefetcher: Prefetcher, look_up: Callable[[], Awaitable[tuple[Demand, StoredPrefix | None]]]) -> None:
        self._prefetcher = prefetcher
        self._look_up = look_up
        self._task: asyncio.Future[None] | None = None
        self._demand: Demand | None = None

    def start(self) -> None:
        self._task = self._prefetcher.spawn(self._run())

    def finish(self) -> Demand | None:
        if self._task:
            self._task.cancel()
        self._prefetcher.plans.pop(self, None)
        return self._demand

    async def _run(self) -> None:
        prefetcher = self._prefetcher
        demand, prefix = await self._look_up()
        self._demand = demand
        if prefix is None:
            return
        if (expected := prefetcher.preview(demand)) is None:
            return
        plan, may_fetch = expected
        name = plan.record.instance.name
        stored = demand.stored_ratios
        ratio = max(stored.values()) if may_fetch else stored.get(name, 0.0)
        if not ratio or (store := prefetcher.prefixes.get_store(name, prefix)) is None:
            return
        prefetcher.plans[self] = plan
        if await prefetcher.send(store, Prefetch(prefix.keys, prefix.namespace, skip_peer_fetch=not may_fetch)):
            hits = {**demand.hit_ratios, name: max(ratio, demand.hit_ratios.get(name, 0.0))}
            self._demand = replace(demand, hit_ratios=hits, stored_ratios={**stored, name: ratio}, prefetched_at=name)
