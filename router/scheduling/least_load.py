"""The ``prefix`` and ``load`` placements, which differ only in whether the router looks up cached prefixes. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import tee
from operator import attrgetter, itemgetter

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Candidates, Choice, Demand, Forecast, PlacementPolicy, Rng

# A path at half of its usual speed costs this many requests in flight. Excluding it instead could overload the others.
_DEGRADED_COST = 8.0
# Bounds the search if the whole fabric is degraded: it tries this many decode instances for as many prefill instances.
_MAX_DEGRADED = 24
# The instance that has prefetched the prefix gets a bonus of this many requests. Others may have the same hit only on disk.
_PREFETCH_BONUS = 1.5
_RANK = itemgetter(0, 1, 2)
_LAST_CHOSEN = attrgetter("last_chosen")


class LeastLoad(PlacementPolicy):
    """A pair costs its requests in flight per rank, minus the weighted hit ratios, plus a penalty for a degraded path.

    Ties go to the decode instance with the larger hit, which needs a smaller transfer, and then to the least recently chosen.
    """

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        hits = {name: ratio for name, ratio in demand.hit_ratios.items() if ratio >= MIN_HIT_RATIO}
        prefill_hits = hits
        if name := demand.prefetched_at:
            prefill_hits = {**hits, name: hits.get(name, 0.0) + _PREFETCH_BONUS / demand.hit_weight}
        if not candidates.prefills:
            record = next(_rank(candidates.decodes, prefill_hits, demand.hit_weight))[-1]
            return Choice(record, record)
        best = None
        best_rank = (math.inf, 0.0, 0, 0)
        num_degraded = 0
        ranked, decodes = tee(_rank(candidates.decodes, hits, forecast.weigh_decode_hit()))
        first = next(decodes)
        for prefill_cost, _, turn, prefill in _rank(candidates.prefills, prefill_hits, demand.hit_weight):
            if (prefill_cost + first[0], first[1], turn, first[2]) >= best_rank or num_degraded >= _MAX_DEGRADED**2:
                break
            ranked, decodes = tee(ranked)
            limit = num_degraded + _MAX_DEGRADED
            for decode_cost, miss, decode_turn, decode in decodes:
                if (prefill_cost + decode_cost, miss, turn, decode_turn) >= best_rank or num_degraded >= limit:
                    break
                if candidates.allows(prefill, decode):
                    health = 1.0 if prefill is decode else forecast.network.get_health(prefill.instance, decode.instance)
                    num_degraded += health < 1
                    cost = prefill_cost + decode_cost + _DEGRADED_COST * (1 / health - 1)
                    if (rank := (cost, miss, turn, decode_turn)) < best_rank:
                        best = Choice(prefill, decode, cost=cost)
                        best_rank = rank
        return best


def _rank(records: Iterable[Record], hits: Mapping[str, float], weight: float) -> Iterator[tuple[float, float, int, Record]]:
    """Yield (cost, negated hit ratio, last chosen, record) for each instance, best first.

    Callers rarely need more than the first few. So instances whose cost is just their load are sorted one load level at a time.
    """
    adjusted = []
    by_load = defaultdict(list)
    for record in records:
        num_requests = record.load
        # Other routers' requests count only for decode, because a count of prefills is soon outdated.
        if record.backlog.decodes.num_foreign and record.instance.role.decodes:
            num_requests += record.backlog.decodes.num_foreign
        if record.instance.name in hits:
            hit = hits[record.instance.name]
            adjusted.append((num_requests / record.num_ranks - weight * hit, -hit, record.last_chosen, record))
        else:
            by_load[num_requests / record.num_ranks].append(record)
    plain = ((load, 0.0, each.last_chosen, each) for load in sorted(by_load) for each in sorted(by_load[load], key=_LAST_CHOSEN))
    yield from merge(sorted(adjusted, key=_RANK), plain, key=_RANK)
