"""Chooses the instances for a request by load and cached prefix. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import merge
from itertools import tee
from operator import attrgetter, itemgetter

from kvferry.errors import KvferryError
from kvferry.router.instances import REFERENCE, Pair
from kvferry.router.registry import Record, Registry

__all__ = ["MIN_HIT_RATIO", "Demand", "Failures", "choose_pair"]

# A smaller hit counts as a miss. Otherwise the first instance to cache a common system prompt would attract nearly all requests.
MIN_HIT_RATIO = 0.3
# Standalone instances per side that one request may fail on, so that a harmful request cannot reach all of them.
_MAX_FAILURES = 3
_COOLDOWN_COST = 1e6
_RANK, _LAST_CHOSEN = itemgetter(0, 1, 2), attrgetter("last_chosen")


@dataclass(frozen=True, slots=True)
class Demand:
    """What a request needs from the instances that serve it.

    Attributes:
        num_tokens: Tokens that must fit into the KV pools, or 0 if the engine checks that itself.
        hit_ratios: The fraction of the prompt that each instance caches, by instance name.
        hit_weight: The number of in-flight requests that a full hit on the prefill instance outweighs.
        aggregated: The request cannot be split.
        only: The one instance that can serve the request, if it depends on state there.
        needs_handoff: The decode instances cannot prefill, so a pair that recently failed is the last resort.
    """

    model: str
    num_tokens: int = 0
    hit_ratios: Mapping[str, float] = field(default_factory=dict)
    hit_weight: float = 1.0
    aggregated: bool = False
    engine: str = REFERENCE
    only: str | None = None
    needs_handoff: bool = False


@dataclass(slots=True)
class Failures:
    """Where a request has failed. It uses ``pairs`` again only as a last resort, and the named standalone instances never."""

    pairs: set[tuple[str, str]] = field(default_factory=set)
    prefills: dict[str, KvferryError] = field(default_factory=dict)
    decodes: dict[str, KvferryError] = field(default_factory=dict)


def choose_pair(registry: Registry, demand: Demand, failures: Failures, now: float) -> Pair | None:
    """Return the cheapest usable pair, else a standalone decode instance on its own, else None.

    A pair costs its requests in flight minus the weighted prefill hit ratio. Ties go to the decode instance with the larger hit,
    which needs a smaller transfer, and then to the least recently chosen instances.
    """
    if len(failures.decodes) >= _MAX_FAILURES:
        return None
    if demand.only:
        record = None if failures.decodes else registry.records.get(demand.only)
        return Pair(record.instance, record.instance) if record else None
    hits = {name: ratio for name, ratio in demand.hit_ratios.items() if ratio >= MIN_HIT_RATIO}
    if not demand.aggregated and len(failures.prefills) < _MAX_FAILURES:
        for avoided in (failures.pairs, ()):
            if pair := _find_cheapest(registry, demand, hits, failures, avoided, now):
                return pair
    if demand.needs_handoff:
        return _find_any(registry, demand, failures, now) if len(failures.prefills) < _MAX_FAILURES else None
    # An unhealthy instance may have recovered since its last check, so it is better than none.
    ranked = _rank(
        registry.find_standalone(demand.model, demand.engine), demand.num_tokens, hits, demand.hit_weight, failures.decodes, now
    )
    best = min((record for *_, record in ranked), key=lambda record: not record.is_ready, default=None)
    return Pair(best.instance, best.instance) if best else None


def _find_any(registry: Registry, demand: Demand, failures: Failures, now: float) -> Pair | None:
    """Return a compatible pair of ready instances, even if it is suspect or in a cooldown."""
    for prefills, decodes in registry.find_ready(demand.model, demand.engine):
        prefill = next(_rank(prefills, 0, {}, 0, failures.prefills, now), None)
        decode = next(_rank(decodes, 0, {}, 0, failures.decodes, now), None)
        if prefill and decode:
            return Pair(prefill[-1].instance, decode[-1].instance)
    return None


def _find_cheapest(
    registry: Registry,
    demand: Demand,
    hits: Mapping[str, float],
    failures: Failures,
    avoided: Collection[tuple[str, str]],
    now: float,
) -> Pair | None:
    best, best_cost = None, (float("inf"), 0.0, 0, 0)
    for prefills, decodes in registry.find_ready(demand.model, demand.engine):
        ranked, candidates = tee(_rank(decodes, demand.num_tokens, hits, 0, failures.decodes, now))
        if (first := next(candidates, None)) is None:
            continue
        for prefill_cost, _, turn, prefill in _rank(
            prefills, demand.num_tokens - 1, hits, demand.hit_weight, failures.prefills, now
        ):
            if prefill.cooldown_until > now or (prefill_cost + first[0], first[1], turn, first[2]) >= best_cost:
                break
            ranked, candidates = tee(ranked)
            for decode_cost, miss, decode_turn, decode in candidates:
                if (cost := (prefill_cost + decode_cost, miss, turn, decode_turn)) >= best_cost:
                    break
                pair = Pair(prefill.instance, decode.instance)
                if demand.num_tokens <= pair.max_tokens and pair.key not in avoided and not registry.is_blocked(pair):
                    best, best_cost = pair, cost
    return best


def _rank(
    records: Iterable[Record], num_tokens: int, hits: Mapping[str, float], weight: float, excluded: Collection[str], now: float
) -> Iterator[tuple[float, float, int, Record]]:
    """Yield (cost, negated hit ratio, last chosen, record) for each eligible instance, best first.

    Callers rarely need more than the first few. So instances whose cost is just their load are sorted one load level at a time.
    """
    adjusted, by_load = [], defaultdict(list)
    for record in records:
        if record.instance.name in hits or record.cooldown_until > now:
            hit = hits.get(record.instance.name, 0.0)
            cost = record.load - weight * hit + (_COOLDOWN_COST if record.cooldown_until > now else 0.0)
            adjusted.append((cost, -hit, record.last_chosen, record))
        else:
            by_load[record.load].append(record)
    plain = ((load, 0.0, each.last_chosen, each) for load in sorted(by_load) for each in sorted(by_load[load], key=_LAST_CHOSEN))
    for entry in merge(sorted(adjusted, key=_RANK), plain, key=_RANK):
        instance = entry[-1].instance
        if num_tokens <= instance.max_tokens and instance.name not in excluded:
            yield entry
