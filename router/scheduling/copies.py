"""Remembers which instances were just sent a prefix that another one caches. Pure.

A request's hits are looked up when it arrives, and an engine reports a prefix only after computing it. So without this, every
request of a burst or a queue would be charged for a copy that the first one has already made. A sidecar likewise reads a
prefix from its peer only once for all requests that wait for it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass, field, replace

from kvferry.router.scheduling.demand import MAX_LOOKUP_AGE_SECONDS, MIN_HIT_RATIO, Demand
from kvferry.router.scheduling.forecast import PrefillPlan

# Hits count tokens while hashes cover bytes, so a prefix is identified by a hash of most of it, and by its length.
_HASHED_SHARE = 0.8
_LENGTH_TOLERANCE = 0.02


@dataclass(slots=True)
class _Prefix:
    length: float
    cached_until: dict[str, float] = field(default_factory=dict)  # By instance name.


class RecentCopies:
    """The copies that one router has caused. Like a lookup, each counts for a few seconds after its last use."""

    def __init__(self) -> None:
        self._prefixes: OrderedDict[int, _Prefix] = OrderedDict()

    def record(self, demand: Demand, plan: PrefillPlan, now: float) -> None:
        """Note a prefill that has been placed. ``demand`` has the hits that were looked up."""
        name = plan.record.instance.name
        best = max(demand.hit_ratios.values(), default=0.0)
        if best - demand.hit_ratios.get(name, 0.0) < MIN_HIT_RATIO:
            return
        keys = _list_keys(demand, best)
        if not keys:
            return
        prefix = self._find(demand, best) or _Prefix(_measure(demand, best))
        prefix.cached_until = {each: end for each, end in prefix.cached_until.items() if end > now}
        prefix.cached_until[name] = now + plan.seconds + MAX_LOOKUP_AGE_SECONDS
        self._prefixes[keys[-1]] = prefix
        self._prefixes.move_to_end(keys[-1])

    def apply(self, demand: Demand, now: float) -> Demand:
        """Return the demand with its longest hit on each instance that has recently been sent that prefix."""
        self._expire(now)
        if not (self._prefixes and demand.hit_ratios):
            return demand
        best = max(demand.hit_ratios.values())
        prefix = self._find(demand, best)
        if prefix is None:
            return demand
        copied = {name: best for name, end in prefix.cached_until.items() if now < end}
        return replace(demand, hit_ratios={**demand.hit_ratios, **copied})

    def _find(self, demand: Demand, ratio: float) -> _Prefix | None:
        for key, _ in demand.prefixes:
            prefix = self._prefixes.get(key)
            if prefix and math.isclose(prefix.length, _measure(demand, ratio), rel_tol=_LENGTH_TOLERANCE):
                return prefix
        return None

    def _expire(self, now: float) -> None:
        while self._prefixes:
            oldest = next(iter(self._prefixes.values()))
            if any(end > now for end in oldest.cached_until.values()):
                return
            self._prefixes.popitem(last=False)


def _list_keys(demand: Demand, ratio: float) -> list[int]:
    return [key for key, fraction in demand.prefixes if fraction <= _HASHED_SHARE * ratio]


def _measure(demand: Demand, ratio: float) -> float:
    return ratio * (demand.prompt_tokens or demand.prompt_bytes)
