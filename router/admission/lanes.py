"""Keeps track of the open requests: which ones run, which wait in which queue, and whose share each counts against. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.admission.shares import Shares
from kvferry.router.scheduling.duties.needs import RECENT_SECONDS


class Lane(NamedTuple):
    """Requests that compete for the same instances. Adapters share the lane of their base model."""

    engine: str
    model: str
    is_aggregated: bool


@dataclass(slots=True)
class Growth:
    """A fading mean of the rate at which a queue grows, in requests per second."""

    _rate: float = 0.0
    _updated_at: float = -math.inf

    def get(self, now: float) -> float:
        return self._rate * math.exp(min(0.0, self._updated_at - now) / RECENT_SECONDS)

    def add(self, count: int, now: float) -> None:
        self._rate = self.get(now) + count / RECENT_SECONDS
        self._updated_at = now


class Lanes:
    """The open requests of one router.

    Attributes:
        growths: How fast each lane's queue grows. That outlasts the queue, as does the extra load of working it off.
        running: The time of admission of each running request.
        models: The tenants' shares, by engine and base model.
        shares: Those of each open request's model.
    """

    def __init__(self) -> None:
        self.queues: dict[Lane, TenantQueue] = {}
        self.growths: dict[Lane, Growth] = {}
        self.waiting: dict[Entry, Lane] = {}
        self.running: dict[Entry, float] = {}
        self.models: dict[tuple[str, str], Shares] = {}
        self.shares: dict[Entry, Shares] = {}
        self.num_waiting_bytes = 0

    def add(self, entry: Entry, lane: Lane, weight: float, now: float) -> None:
        """Count a new request. Then :meth:`enqueue` or :meth:`start` it."""
        shares = self._get_shares(lane, now)
        shares.add(entry, weight, now)
        self.shares[entry] = shares

    def enqueue(self, entry: Entry, lane: Lane, weights: Mapping[str, float], now: float) -> None:
        if lane not in self.queues:
            self.queues[lane] = TenantQueue(weights)
            self.growths.setdefault(lane, Growth())
        self.queues[lane].add(entry)
        self.growths[lane].add(1, now)
        self.waiting[entry] = lane
        self.num_waiting_bytes += entry.num_bytes

    def start(self, entry: Entry, now: float, *, has_overtaken: bool) -> None:
        if entry in self.waiting:
            self._dequeue(entry, now, is_served=True)
        self.running[entry] = now
        self.shares[entry].start(entry, has_overtaken=has_overtaken)

    def remove(self, entry: Entry, now: float) -> None:
        """Forget a request in any state."""
        if shares := self.shares.pop(entry, None):
            shares.remove(entry, now)
        if entry in self.waiting:
            self._dequeue(entry, now, is_served=False)
        self.running.pop(entry, None)

    def get_queue(self, entry: Entry) -> TenantQueue:
        return self.queues[self.waiting[entry]]

    def list_queues(self, shares: Shares) -> list[TenantQueue]:
        """Return the queues of the model that has these shares."""
        return [queue for lane, queue in self.queues.items() if self.models[lane.engine, lane.model] is shares]

    def _get_shares(self, lane: Lane, now: float) -> Shares:
        key = lane.engine, lane.model
        if key not in self.models:
            for shares in self.models.values():
                shares.expire(now)
            self.models = {model: shares for model, shares in self.models.items() if shares.num_tenants}
            self.models[key] = Shares()
        return self.models[key]

    def _dequeue(self, entry: Entry, now: float, *, is_served: bool) -> None:
        lane = self.waiting.pop(entry)
        self.num_waiting_bytes -= entry.num_bytes
        self.queues[lane].remove(entry, is_served=is_served)
        self.growths[lane].add(-1, now)
        if not self.queues[lane]:
            del self.queues[lane]
