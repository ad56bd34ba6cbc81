"""Lets a router's suspects take turns, so that each instance runs one at a time through the point of its crash."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvferry.common.waiting import wait_for_event
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.router.scheduling.separation import Separation, separate

MAX_WAIT_SECONDS = 10.0
"""How long after a crash its suspects wait for their turns. Most crashes are no request's fault, and streams pause meanwhile."""

# By then all requests of a lost instance have joined the queue, and the other instances of a lost node are down too.
_GATHER_SECONDS = 0.25
_POLL_SECONDS = 0.02


class Suspect(Protocol):
    def list_endangered(self) -> list[str]:
        """Return the instances on which the request is at a critical point."""


class _Waiter(NamedTuple):
    model: str
    rank: float
    wake: asyncio.Event


class Trials:
    """The queue of suspects. ``suspects`` has the open requests that may have ended an engine, whether they wait or run."""

    def __init__(self, registry: Registry, peers: Peers, now: Callable[[], float]) -> None:
        self.suspects: set[Suspect] = set()
        self._registry = registry
        self._peers = peers
        self._now = now
        self._waiters: list[_Waiter] = []
        self._watches: set[asyncio.Future[None]] = set()

    def add_watch(self, watch: asyncio.Future[None]) -> None:
        """Register a task that waits for an engine's fate, and must not delay the router's shutdown."""
        self._watches.add(watch)
        watch.add_done_callback(self._watches.discard)

    def cancel_watches(self) -> None:
        for watch in self._watches:
            watch.cancel()

    async def take_turn(self, demand: Demand, failures: Failures, rank: float, since: float, until: float) -> set[str]:
        """Wait for instances without a suspect, and return those to avoid. The caller must then place its request at once.

        Args:
            rank: The lowest goes first.
            since: When the request failed.
            until: When it settles for the instances with the fewest suspects.
        """
        waiter = _Waiter(demand.model, rank, asyncio.Event())
        self._waiters.append(waiter)
        try:
            await asyncio.sleep(max(0.0, min(until, since + _GATHER_SECONDS) - self._now()))
            while (seconds_left := until - self._now()) > _POLL_SECONDS:
                is_next = self._find_next(demand.model) is waiter
                if is_next and self._separate(demand, failures).is_complete:
                    break
                waiter.wake.clear()
                await wait_for_event(waiter.wake, _POLL_SECONDS if is_next else seconds_left)
            return self._separate(demand, failures).excluded
        finally:
            self._waiters.remove(waiter)
            if successor := self._find_next(demand.model):
                successor.wake.set()

    def _find_next(self, model: str) -> _Waiter | None:
        waiters = (each for each in self._waiters if each.model == model)
        return min(waiters, key=lambda each: each.rank, default=None)

    def _separate(self, demand: Demand, failures: Failures) -> Separation:
        num_suspects = Counter[str]()
        for suspect in self.suspects:
            num_suspects.update(suspect.list_endangered())
        router = self._peers.count_older(), self._peers.count_routers()
        return separate(self._registry, demand, failures, num_suspects, router, self._now())
