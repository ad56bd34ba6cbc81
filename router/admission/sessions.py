"""Lets the sessions that are cached go on before others start, when they do not all fit into the caches. Pure.

In arrival order, each turn would evict the session whose turn comes next, and none would hit. So a *cold* request, which must
compute its conversation, is deferred: until it is due, cached turns pass it, and it does not start while it would evict a
session that is about to return. An idle instance always gets work.

A request that is more urgent than a running one is not deferred. With a timeout that the operator has set, a deferral ends
halfway to it at the latest. Nothing waits for a session if most uncached prompts are single requests, or if sessions pause for
over a third of the time in which an instance recomputes its whole cache.
"""

from __future__ import annotations

import math
from dataclasses import replace
from weakref import WeakKeyDictionary

from kvferry.router.admission.capacity import Capacity
from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.admission.turns import Turn, Turns
from kvferry.router.estimates.engines import Profile
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.history import MIN_FULL_HIT_RATIO
from kvferry.router.scheduling.scheduler import Scheduler

# A cold request is due after this many times as long as it would wait in the order of arrival, with nothing cached.
_MAX_SLOWDOWN = 4


class Sessions:
    """Recognizes sessions by their prompts. It does nothing for instances whose cache size is unknown."""

    def __init__(self, scheduler: Scheduler, capacity: Capacity) -> None:
        self._scheduler = scheduler
        self._capacity = capacity
        self._turns = WeakKeyDictionary[Profile, Turns]()

    def note_arrival(self, demand: Demand, now: float) -> None:
        """Note whether a session has *returned*, which means soon enough that its room is worth keeping."""
        if record := self._find_instance(demand):
            num_prompts = record.backlog.kv.max_cached_tokens / self._count_tokens(demand, record)
            seconds_each = self.predict_cold_seconds(demand) * record.backlog.speed.get_slowdown(now)
            self._get_turns(record).add_arrival(demand.prefixes, num_prompts * seconds_each, now)

    def note_end(self, entry: Entry, started_at: float, now: float) -> None:
        if record := self._find_instance(entry.demand):
            turn = Turn(started_at, now, self._count_tokens(entry.demand, record), entry.is_cold)
            self._get_turns(record).add_end(entry.demand.prefixes, turn)

    def is_cold(self, demand: Demand) -> bool:
        """Return whether a request neither continues a cached prompt, nor computes as little as such a turn may."""
        if (record := self._find_instance(demand)) is None:
            return False
        hit_ratio = max(demand.hit_ratios.values(), default=0.0)
        num_uncached = (1 - hit_ratio) * self._count_tokens(demand, record)
        if num_uncached <= (1 - MIN_FULL_HIT_RATIO) * self._get_turns(record).session_tokens.value:
            return False
        earlier_ratio = self._scheduler.get_profile(record.instance).reuse.match_earlier_turn(demand.prefixes)
        return not earlier_ratio or hit_ratio < MIN_FULL_HIT_RATIO * earlier_ratio

    def is_resident(self, demand: Demand) -> bool:
        """Return whether a request that is not cold depends on memory. A stored prefix that the replay lacks is on a disk."""
        if self._find_instance(demand) is None:
            return False
        return not (demand.stored_ratios and self.is_evicted(demand))

    def is_evicted(self, demand: Demand) -> bool:
        """Return whether a request is cold without the hits that the prompts since its last turn have pushed out of memory.

        Those that still wait in an engine count too, because they will evict its prefix before it runs.
        """
        hits = self._scheduler.drop_evicted(demand.refresh_hits().hit_ratios, demand.prefixes)
        return self.is_cold(replace(demand, hit_ratios=hits))

    def predict_cold_seconds(self, demand: Demand) -> float:
        """Return the time of a request's prefill by the model's curve and without any hit, or 0 if it cannot be deferred."""
        if (record := self._find_instance(demand)) is None:
            return 0.0
        profile = self._scheduler.get_profile(record.instance)
        num_tokens = self._count_tokens(demand, record)
        return profile.prefill.predict(*profile.describe_prefill(num_tokens, num_tokens))

    def find_due(self, entry: Entry, queue: TenantQueue | None, now: float) -> float:
        """Return until when a cold request is deferred. Those of one tenant and priority keep their order.

        It expects the requests ahead to be recomputed too, because their hits will not last.
        """
        seconds = entry.cold_seconds
        earliest = now
        tail = queue.get_tail(entry.tenant) if queue else None
        if queue and tail and tail.priority <= entry.priority:
            seconds += queue.sum_cold_seconds(entry.tenant) * self._capacity.num_routers
            earliest = tail.due
        records = dict.fromkeys(self._capacity.list_prefills(entry.demand))
        total_speed = sum(1 / each.backlog.speed.get_slowdown(now) for each in records)
        due = now + _MAX_SLOWDOWN * seconds / total_speed
        return min(max(due, earliest), (now + entry.deadline) / 2)

    def would_thrash(self, demand: Demand, now: float) -> bool:
        """Return whether every instance is busy, and its cache has no room for a request beside those that need it."""
        if self._find_instance(demand) is None:
            return False
        return all(self._lacks_room(demand, each, now) for each in self._capacity.list_prefills(demand))

    def find_crowded(self, demand: Demand, now: float) -> frozenset[str]:
        """Return the instances that a new session should avoid, so that it takes the room for which it has waited."""
        if not self.starts_sessions(demand):
            return frozenset()
        records = self._capacity.list_prefills(demand)
        return frozenset(each.instance.name for each in records if self._lacks_room(demand, each, now))

    def starts_sessions(self, demand: Demand) -> bool:
        """Return whether most cold requests for a model are followed by further turns.

        Only then does waiting spare evictions. Single requests would arrive at the same rate, and evict as much later.
        """
        if (record := self._find_instance(demand)) is None:
            return False
        return self._get_turns(record).return_share.value * self._capacity.num_routers >= 1 / 2  # A turn can reach any router.

    def _lacks_room(self, demand: Demand, record: Record, now: float) -> bool:
        if not record.load:
            return False
        kv = record.backlog.kv
        num_tokens = self._count_tokens(demand, record)
        hit_ratio = record.cache.match(demand.prefixes, kv.max_cached_tokens)  # The hits of its lookup may be gone.
        victim = record.cache.predict_eviction((1 - hit_ratio) * num_tokens, kv.max_cached_tokens)
        if victim is None:
            return False
        num_unshared = record.backlog.decodes.measure_unshared(demand.prefixes) * num_tokens
        if record.backlog.prompt_kv_tokens + kv.kv_share * num_unshared > kv.max_cached_tokens:
            return True  # It would wait in the engine, where no cached turn can pass it.
        return self.starts_sessions(demand) and self._get_turns(record).may_return(victim, now)

    def _find_instance(self, demand: Demand) -> Record | None:
        """Return an instance that stands for all of a request's, or None if sessions cannot be followed there."""
        record = next(self._capacity.list_prefills(demand), None) if demand.prefixes else None
        return record if record and record.backlog.kv.max_cached_tokens < math.inf else None

    def _get_turns(self, record: Record) -> Turns:
        profile = self._scheduler.get_profile(record.instance)
        if profile not in self._turns:
            self._turns[profile] = Turns()
        return self._turns[profile]

    def _count_tokens(self, demand: Demand, record: Record) -> float:
        tokens_per_byte = self._scheduler.get_profile(record.instance).tokens_per_byte.value
        return max(1.0, demand.prompt_tokens or demand.prompt_bytes * tokens_per_byte)
