"""Removes from the routing history's hits what the replays of the caches have evicted. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from kvferry.router.estimates.prefix_tree import Prefixes
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand


class Residency:
    """What the instances of a registry probably still cache."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def drop_evicted(self, hits: Mapping[str, float], prefixes: Prefixes, with_stores: Collection[str] = ()) -> dict[str, float]:
        """Return the hits without the parts that later prompts have pushed out of full caches.

        The instances ``with_stores`` keep their hits, because a store may have on disk what has left its memory.
        """
        kept = {}
        for name, ratio in hits.items():
            record = self._registry.records.get(name)
            max_ratio = 1.0
            if record and record.cache_fill == 1 and name not in with_stores:
                max_ratio = record.cache.match(prefixes, record.backlog.kv.max_cached_tokens)
            if max_ratio:
                kept[name] = min(ratio, max_ratio)
        return kept

    def apply(self, demand: Demand) -> Demand:
        """Return a demand with its present hits, if it has media. No engine or store can be asked about such a prompt."""
        if not (demand.num_media and demand.prefixes):
            return demand
        return replace(demand, hit_ratios=self.drop_evicted(demand.hit_ratios, demand.prefixes))
