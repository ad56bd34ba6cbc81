"""Lets the sessions that are cached go on before others start, when they do not all fit into the caches. Pure.

In arrival order, each turn would evict the session whose turn comes next, and none would hit. So a *cold* request, which must
compute its conversation, is deferred: until it is due, cached turns pass it, and it does not start while it would evict a
session that is about to return. An idle instance always gets work.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from kvferry.router.admission.capacity import Capacity
from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.estimates.caches import find_continued
from kvferry.router.estimates.engines import Profile
from kvferry.router.estimates.fits import Ratio
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.history import MIN_FULL_HIT_RATIO
from kvferry.router.scheduling.recent import RecentHashes
from kvferry.router.scheduling.scheduler import Scheduler

# A cold request is due after this many times as long as it would wait in the order of arrival, with nothing cached.
_MAX_SLOWDOWN = 4
# Of exponentially distributed periods and sizes of turns, 95% are within this factor of their mean.
_SPREAD = 3
_MAX_TURNS = 8192


class _Turn(NamedTuple):
    started_at: float
    ended_at: float
    num_tokens: float


class _Turns:
    """The recent turns of one model. Each weighs as much as its prompt.

    A session *returns* if its next turn arrives sooner than an instance could recompute its whole cache. Keeping the cache for
    slower sessions would serve fewer turns than recomputing them all.

    Attributes:
        ended: The turns that have not been continued here, by their last hash.
        return_share: The part of the turns after which the session has returned.
        period: The seconds from the start of such a turn to the arrival of the next.
        growth: The tokens that the next one adds.
    """

    def __init__(self) -> None:
        self.ended = RecentHashes[_Turn](_MAX_TURNS)
        self.return_share = Ratio(0.0)
        self.period = Ratio(0.0)
        self.growth = Ratio(0.0)
        self._num_returned_tokens = 0.0  # Since the last turn ended.

    def add_end(self, key: int, turn: _Turn) -> None:
        self.ended.current[key] = turn
        self.ended.trim()
        self.return_share.add(self._num_returned_tokens, turn.num_tokens)
        self._num_returned_tokens = 0.0

    def pop_earlier(self, demand: Demand) -> _Turn | None:
        """Remove and return the turn that a request continues."""
        for turns in (self.ended.current, self.ended.previous):
            if (key := find_continued(demand.prefixes, turns)) is not None:
                return turns.pop(key)
        return None

    def add_return(self, earlier: _Turn, num_tokens: float, now: float) -> None:
        self._num_returned_tokens += earlier.num_tokens
        self.period.add(earlier.num_tokens * (now - earlier.started_at), earlier.num_tokens)
        self.growth.add(max(0.0, num_tokens - earlier.num_tokens))


class Sessions:
    """Recognizes sessions by their prompts. It does nothing for instances whose cache size is unknown."""

    def __init__(self, scheduler: Scheduler, capacity: Capacity) -> None:
        self._scheduler = scheduler
        self._capacity = capacity
        self._turns = WeakKeyDictionary[Profile, _Turns]()

    def note_arrival(self, demand: Demand, now: float) -> None:
        if (record := self._find_instance(demand)) is None:
            return
        profile = self._scheduler.get_profile(record.instance)
        turns = self._get_turns(profile)
        if (earlier := turns.pop_earlier(demand)) is None:
            return
        num_tokens = _count_tokens(demand, profile)
        refill_seconds = self.predict_cold_seconds(demand) * record.backlog.kv.max_cached_tokens / num_tokens
        if now - earlier.ended_at < refill_seconds:
            turns.add_return(earlier, num_tokens, now)

    def note_end(self, demand: Demand, started_at: float, now: float) -> None:
        if record := self._find_instance(demand):
            profile = self._scheduler.get_profile(record.instance)
            last_key, _ = demand.prefixes[-1]
            self._get_turns(profile).add_end(last_key, _Turn(started_at, now, _count_tokens(demand, profile)))

    def is_cold(self, demand: Demand) -> bool:
        """Return whether a request neither continues a cached prompt, nor computes as little as such a turn."""
        if (record := self._find_instance(demand)) is None:
            return False
        profile = self._scheduler.get_profile(record.instance)
        hit_ratio = max(demand.hit_ratios.values(), default=0.0)
        if (1 - hit_ratio) * _count_tokens(demand, profile) <= _SPREAD * self._get_turns(profile).growth.value:
            return False
        earlier_ratio = profile.reuse.match_earlier_turn(demand.prefixes)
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
        """Return the time of a request's prefill without any hit, or 0 if it cannot be deferred."""
        if (record := self._find_instance(demand)) is None:
            return 0.0
        profile = self._scheduler.get_profile(record.instance)
        num_tokens = _count_tokens(demand, profile)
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
        due = now + _MAX_SLOWDOWN * seconds / self._capacity.count_prefills(entry.demand)
        return min(max(due, earliest), (now + entry.deadline) / 2)

    def would_thrash(self, demand: Demand, now: float) -> bool:
        """Return whether every instance is busy, and would evict a session for this request that is about to return."""
        if (record := self._find_instance(demand)) is None:
            return False
        profile = self._scheduler.get_profile(record.instance)
        turns = self._get_turns(profile)
        if turns.return_share.value * self._capacity.num_routers < 1 / 2:  # A next turn can reach any router.
            return False
        num_tokens = _count_tokens(demand, profile)
        live_since = now - _SPREAD * turns.period.value
        records = self._capacity.list_prefills(demand)
        return all(each.load and _predict_victim_time(each, demand, num_tokens) >= live_since for each in records)

    def _find_instance(self, demand: Demand) -> Record | None:
        """Return an instance that stands for all of a request's, or None if sessions cannot be followed there."""
        record = next(self._capacity.list_prefills(demand), None) if demand.prefixes else None
        return record if record and record.backlog.kv.max_cached_tokens < math.inf else None

    def _get_turns(self, profile: Profile) -> _Turns:
        if profile not in self._turns:
            self._turns[profile] = _Turns()
        return self._turns[profile]


def _predict_victim_time(record: Record, demand: Demand, num_tokens: float) -> float:
    """Return when the newest tokens that a prompt would evict were last used, or minus infinity if it fits."""
    max_tokens = record.backlog.kv.max_cached_tokens
    hit_ratio = record.cache.match(demand.prefixes, max_tokens)  # The hits of its lookup may be gone.
    eviction = record.cache.predict_eviction((1 - hit_ratio) * num_tokens, max_tokens)
    return eviction.used_at if eviction else -math.inf


def _count_tokens(demand: Demand, profile: Profile) -> float:
    return max(1.0, demand.prompt_tokens or demand.prompt_bytes * profile.tokens_per_byte.value)
