"""Keeps track of the open requests: which ones run, which wait in which queue, and whose share each counts against. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.admission.shares import Shares


class Lane(NamedTuple):
    """Requests that compete for the same instances. Adapters share the lane of their base model."""

    engine: str
    model: str
    is_aggregated: bool


class Lanes:
    """The open requests of one router.

    Attributes:
        running: The time of admission of each running request.
        models: The tenants' shares, by engine and base model.
        shares: Those of each open request's model.
    """

    def __init__(self) -> None:
        self.queues: dict[Lane, TenantQueue] = {}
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

    def enqueue(self, entry: Entry, lane: Lane, weights: Mapping[str, float]) -> None:
        if lane not in self.queues:
            self.queues[lane] = TenantQueue(weights)
        self.queues[lane].add(entry)
        self.waiting[entry] = lane
        self.num_waiting_bytes += entry.num_bytes

    def start(self, entry: Entry, now: float, *, has_overtaken: bool) -> None:
        if entry in self.waiting:
            self._dequeue(entry, is_served=True)
        self.running[entry] = now
        self.shares[entry].start(entry, has_overtaken=has_overtaken)

    def remove(self, entry: Entry, now: float) -> None:
        """Forget a request in any state."""
        if shares := self.shares.pop(entry, None):
            shares.remove(entry, now)
        if entry in self.waiting:
            self._dequeue(entry, is_served=False)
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

    def _dequeue(self, entry: Entry, *, is_served: bool) -> None:
        lane = self.waiting.pop(entry)
        self.num_waiting_bytes -= entry.num_bytes
        self.queues[lane].remove(entry, is_served=is_served)
        if not self.queues[lane]:
            del self.queues[lane]
