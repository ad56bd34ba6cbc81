"""A request queue that shares prefill tokens between tenants by weight. Pure.

This is start-time fair queueing: the tenant that has been served the fewest tokens goes next, whatever its next request costs.
Each tenant's requests leave by priority and then in the order in which they are due, so later ones cannot starve any.
"""

from __future__ import annotations

import heapq
import math
from bisect import insort
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile
from operator import attrgetter

from kvferry.router.scheduling.demand import Demand

_ORDER = attrgetter("priority", "due")


@dataclass(slots=True, eq=False)
class Entry:
    """A request under admission control.

    Attributes:
        deadline: When it must stop waiting.
        cost: Its uncached prompt tokens. This and ``prefill_seconds`` must not change while it is queued.
        priority: A lower value is more urgent.
        num_bytes: The memory that it takes in the router.
        patience: For how many seconds it waits while its instances do no work.
        has_right_of_way: When it was admitted, its tenant was within its share and another one had waiting requests.
        num_waiting: The requests that it has left behind in the queues of all routers.
        max_backlog: The limit on an instance's queue by which it was admitted, in seconds.
        due: Requests of its priority that arrive after this time cannot pass it. Unless it ``is_cold``, that is its arrival.
        is_cold: It has been deferred, because it must compute its conversation.
        is_resident: Its prefix is cached in memory. If that is evicted before its turn, it is deferred after all.
        cold_seconds: The time of its prefill without any hit. It must not change while it is queued.
        crowded: The instances that had no room for its session when it was admitted.
    """

    demand: Demand
    tenant: str
    arrived: float
    deadline: float = math.inf
    cost: int = 1
    prefill_seconds: float = 0.0
    priority: int = 0
    num_bytes: int = 0
    patience: float = math.inf
    has_right_of_way: bool = False
    num_waiting: int = 0
    max_backlog: float = math.inf
    due: float = 0.0
    is_cold: bool = False
    is_resident: bool = False
    cold_seconds: float = 0.0
    crowded: frozenset[str] = frozenset()

    def complete(self, demand: Demand) -> Demand:
        """Return the demand of an admitted request, with what placement should know about its queue."""
        demand = demand.refresh_hits()
        if self.crowded:
            demand = replace(demand, crowded=self.crowded)
        if not (self.has_right_of_way or self.num_waiting):
            return demand
        return replace(demand, has_right_of_way=self.has_right_of_way, num_waiting=self.num_waiting, max_backlog=self.max_backlog)


@dataclass(slots=True)
class _Flow:
    """One tenant's requests. ``served`` and ``queued`` are in tokens per unit of weight."""

    weight: float
    served: float
    queued: float = 0.0
    cold_seconds: float = 0.0
    entries: list[Entry] = field(default_factory=list)

    def rank(self) -> tuple[float, bool]:
        """Return its place in line. A new tenant ties with a flood that was alone, and a single request then goes first."""
        return self.served, len(self.entries) > 1


class TenantQueue:
    """The waiting requests of one pool. A tenant earns no credit while it is idle, and pays only for requests that are served."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        self.num_tokens = 0
        self.prefill_seconds = 0.0
        self._weights = weights
        self._flows: dict[str, _Flow] = {}
        self._idle: dict[str, float] = {}  # Tokens served per unit of weight, for idle tenants that may be ahead of their share.
        self._virtual_time = 0.0
        self._num_entries = 0

    def __len__(self) -> int:
        return self._num_entries

    def add(self, entry: Entry) -> None:
        if entry.tenant not in self._flows:
            served = max(self._idle.pop(entry.tenant, 0.0), self._virtual_time)
            self._flows[entry.tenant] = _Flow(self._weights.get(entry.tenant, 1.0), served)
        insort(self._flows[entry.tenant].entries, entry, key=_ORDER)
        self._count(entry, 1)

    def peek(self) -> Entry:
        """Return the request to serve next. The queue must not be empty."""
        return min(self._flows.values(), key=_Flow.rank).entries[0]

    def list_heads(self) -> list[Entry]:
        """Return each tenant's next request, in the order of their turns. A tie goes to the shorter queue."""
        return [flow.entries[0] for flow in sorted(self._flows.values(), key=_Flow.rank)]

    def list_tails(self) -> list[Entry]:
        """Return each tenant's last request, newest tenant first."""
        return [flow.entries[-1] for flow in reversed(self._flows.values())]

    def is_head(self, entry: Entry) -> bool:
        return self._flows[entry.tenant].entries[0] is entry

    def get_tail(self, tenant: str) -> Entry | None:
        """Return the request that a tenant would be served last, if it has any."""
        flow = self._flows.get(tenant)
        return flow.entries[-1] if flow else None

    def sum_cold_seconds(self, tenant: str) -> float:
        return self._flows[tenant].cold_seconds

    def defer(self, entry: Entry, due: float) -> None:
        """Move a request back among those of its tenant."""
        entries = self._flows[entry.tenant].entries
        entries.remove(entry)
        entry.due = due
        insort(entries, entry, key=_ORDER)

    def list_next(self, num_entries: int) -> list[Entry]:
        """Return the first requests in the order in which they would be served if no others arrived."""

        def list_starts(flow: _Flow) -> Iterator[tuple[float, Entry]]:
            served = flow.served
            for entry in flow.entries:
                yield served, entry
                served += entry.cost / flow.weight

        flows = heapq.nsmallest(num_entries, self._flows.values(), key=_Flow.rank)
        return [entry for _, entry in islice(heapq.merge(*map(list_starts, flows), key=lambda each: each[0]), num_entries)]

    def remove(self, entry: Entry, *, is_served: bool = False) -> None:
        flow = self._flows[entry.tenant]
        if is_served:
            # Virtual time always advances. Otherwise a stream of new tenants would stay ahead of an established one forever.
            total_weight = sum(each.weight for each in self._flows.values())
            self._virtual_time = max(self._virtual_time + entry.cost / total_weight, flow.served)
            for each in self._flows.values():  # A tenant that has been passed over does not save up its turns.
                each.served = max(each.served, flow.served)
            flow.served += entry.cost / flow.weight
            # If it stayed ahead of a lone flood, even slightly, every other tenant would wait for one more of its requests.
            self._virtual_time = min(self._virtual_time, max(each.served for each in self._flows.values()))
            self._idle = {tenant: served for tenant, served in self._idle.items() if served > self._virtual_time}
        if flow.entries[-1] is entry:  # A flood sheds its last request, which a search would reach last.
            flow.entries.pop()
        else:
            flow.entries.remove(entry)
        self._count(entry, -1)
        if not flow.entries:
            del self._flows[entry.tenant]
            if flow.served > self._virtual_time:
                self._idle[entry.tenant] = flow.served

    def predict_seconds_ahead(self, entry: Entry) -> float:
        """Return the prefill time of the queued requests that precede ``entry``, which is its tenant's newest."""
        own = self._flows[entry.tenant]
        less_urgent = takewhile(lambda each: _ORDER(each) > _ORDER(entry), reversed(own.entries))
        num_behind = entry.cost + sum(each.cost for each in less_urgent)
        start = own.served + (own.queued - num_behind / own.weight)
        ahead = 0.0
        for flow in self._flows.values():
            if flow.rank() <= (start, len(own.entries) > 1) and (head := flow.entries[0]) is not entry:
                ahead += max(head.cost, flow.weight * min(flow.queued, start - flow.served))
        return ahead and ahead * (self.prefill_seconds - entry.prefill_seconds) / (self.num_tokens - entry.cost)

    def _count(self, entry: Entry, sign: int) -> None:
        flow = self._flows[entry.tenant]
        flow.queued += sign * entry.cost / flow.weight
        flow.cold_seconds += sign * entry.cold_seconds
        self.num_tokens += sign * entry.cost
        self.prefill_seconds += sign * entry.prefill_seconds
        self._num_entries += sign
