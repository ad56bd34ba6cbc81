"""Estimates which prompts with media an engine has evicted, by replaying its least-recently-used order. Pure.

The router cannot look such prompts up in an engine's cache, and the routing history knows only where they went. Without this,
an agent's turn with screenshots would queue for a prefix that is long gone. Outputs and the hits of text prompts are not
counted, so the estimate errs towards keeping a hit. A prefix that is wrongly taken for evicted, such as one on a store's disk,
can still be read by any other store.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from kvferry.router.estimates.engines import Backlog
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.flight import Flight, Progress
from kvferry.router.scheduling.recent import RecentHashes

# For each instance, of the segments that it caches and of those that it has evicted.
_MAX_SEGMENTS = 4096
# Shared prefixes and arriving moves lower an engine's KV per token for a while. So its peak counts, and fades with each prompt.
_PEAK_RETENTION = 0.98

_Prefixes = Sequence[tuple[int, float]]


class _Cache:
    """One engine's prefix cache. A *segment* is the part of a prompt between two of its hashes."""

    def __init__(self) -> None:
        self._sizes: dict[Hashable, int] = {}
        self._num_tokens = 0
        self._max_tokens = math.inf
        self._peak_kv_share = 0.0
        self._pending: set[Hashable] = set()  # The segments in use that are not known to have been computed.
        self._num_users = Counter[Hashable]()
        self._unused = OrderedDict[Hashable, None]()
        self._evicted = RecentHashes[bool](_MAX_SEGMENTS)

    def acquire(self, sizes: Mapping[Hashable, int], backlog: Backlog) -> None:
        # The size is in the router's tokens, which can be more than the engine's, as with small images.
        self._peak_kv_share = max(backlog.kv_share, _PEAK_RETENTION * self._peak_kv_share)
        self._max_tokens = backlog.max_cached_tokens / self._peak_kv_share
        self._pending.update(key for key in sizes if key not in self._sizes)
        for key, size in sizes.items():
            self._num_tokens += size - self._sizes.get(key, 0)
            self._sizes[key] = size
            self._num_users[key] += 1
            self._unused.pop(key, None)
        self._evict()

    def _evict(self) -> None:
        while self._unused and (self._num_tokens > self._max_tokens or len(self._unused) > _MAX_SEGMENTS):
            key, _ = self._unused.popitem(last=False)
            self._remove(key, is_gone=self._num_tokens > self._max_tokens)
        self._evicted.trim()

    def _remove(self, key: Hashable, *, is_gone: bool) -> None:
        if isinstance(key, int):
            self._evicted.current[key] = is_gone
        self._num_tokens -= self._sizes.pop(key)

    def release(self, keys: Sequence[Hashable], *, is_computed: bool = True) -> None:
        """As in vLLM, the end of a prompt is evicted first. That happens at once if queued prompts need the room."""
        if is_computed:
            self._pending.difference_update(keys)
        for key in reversed(keys):
            self._num_users[key] -= 1
            if self._num_users[key]:
                continue
            del self._num_users[key]
            if key in self._pending:
                self._pending.remove(key)
                self._remove(key, is_gone=True)
            else:
                self._unused[key] = None
        self._evict()

    def shorten(self, prefixes: _Prefixes, hit_ratio: float) -> float:
        """Return a hit without the evicted segments at its end."""
        for (key, end), (_, start) in pairwise(reversed(prefixes)):
            if end > hit_ratio:
                continue
            if key in self._sizes or not self._evicted.get(key):
                break
            hit_ratio = start
        return hit_ratio


class Residency:
    """The caches of the instances that have received media, and whose size is known."""

    def __init__(self) -> None:
        self._caches: dict[str, _Cache] = {}
        self._held: dict[tuple[Flight, Record], tuple[_Cache, list[Hashable]]] = {}

    def add_media(self, flight: Flight, prefixes: _Prefixes) -> None:
        """Keep a flight's prompt on its instances while they work on it."""
        for record in dict.fromkeys((flight.host, flight.decode)):
            if record.backlog.max_cached_tokens == math.inf:
                self._caches.pop(record.instance.name, None)
            elif (flight, record) not in self._held:
                cache = self._caches.setdefault(record.instance.name, _Cache())
                sizes = _measure_segments(prefixes, flight.num_tokens)
                cache.acquire(sizes, record.backlog)
                self._held[flight, record] = cache, list(sizes)

    def add_text(self, flight: Flight) -> None:
        """Count the new tokens of a prompt without media, which only displace others."""
        for record in dict.fromkeys((flight.prefill, flight.decode)) if self._caches else ():
            name = record.instance.name
            if cache := self._caches.get(name):
                key = object()
                num_new = round(flight.num_tokens * (1 - flight.demand.hit_ratios.get(name, 0.0)))
                cache.acquire({key: num_new}, record.backlog)
                cache.release([key])

    def observe(self, progress: Progress, flight: Flight) -> None:
        if progress is not Progress.DISPATCHED and flight.prefill is not flight.decode:
            self._release(flight, flight.prefill)
        if progress is Progress.FINISHED:
            self._release(flight, flight.decode)

    def _release(self, flight: Flight, record: Record) -> None:
        if held := self._held.pop((flight, record), None):
            cache, keys = held
            cache.release(keys, is_computed=_has_reached(flight, record))

    def apply(self, demand: Demand) -> Demand:
        """Return the demand without the parts of its hits that have probably been evicted."""
        if not (demand.num_media and self._caches):
            return demand
        hits = dict(demand.hit_ratios)
        for name in hits.keys() & self._caches.keys():
            hits[name] = self._caches[name].shorten(demand.prefixes, hits[name])
        return replace(demand, hit_ratios=hits)

    def retain(self, records: Mapping[str, Record]) -> None:
        self._caches = {name: cache for name, cache in self._caches.items() if name in records}


def _has_reached(flight: Flight, record: Record) -> bool:
    """Return whether an instance has had a flight's KV, unlike after a recall or a failed move."""
    if flight.is_complete or Progress.FIRST_TOKEN in flight.times or Progress.TRANSFER_DONE in flight.times:
        return True
    return record is flight.prefill and flight.is_prefilled


def _measure_segments(prefixes: _Prefixes, num_tokens: int) -> dict[Hashable, int]:
    sizes: dict[Hashable, int] = {key: round((end - start) * num_tokens) for (_, start), (key, end) in pairwise(prefixes)}
    if prefixes:  # Up to a ninth of a prompt follows its last hash.
        last_key, last_end = prefixes[-1]
        sizes[last_key, "rest"] = round((1 - last_end) * num_tokens)
    return sizes
