"""Round robin, and our reimplementations of other routers' placement rules.

They see the same prefix hits as kvferry's policies. Their parameters are the best that we found on the tuning workloads.

They do not have their systems' queues or early rejection. Each got the best of three to five settings, except that
``dynamo-isl`` keeps Dynamo's defaults. ``sglang`` was checked against the model gateway's ``cache_aware.rs``. The ``dynamo``
rules were checked against the KV router's ``selector.rs``, its guide to disaggregated serving and ``conditional_disagg.rs``.
``mooncake`` follows third-party transcriptions of the paper's Algorithm 1. The ``llm-d`` rules follow its P/D guide, the
affinity filter's defaults and ``prefix-based-pd-decider``.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.policy import Candidates, Choice, Demand, Flight, Forecast, PlacementPolicy, Progress, Rng
from kvferry.sim.model.timing import EngineSpec


def _find_cheapest(records: Sequence[Record], cost: Callable[[Record], float]) -> Record:
    return min(records, key=lambda each: (cost(each), each.last_chosen))


def _get_load(record: Record) -> int:
    return record.load


def _get_hit(demand: Demand, record: Record) -> float:
    return demand.hit_ratios.get(record.instance.name, 0.0)


class RoundRobin(PlacementPolicy):
    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        return Choice(_find_cheapest(candidates.prefills, lambda _: 0), _find_cheapest(candidates.decodes, lambda _: 0))


@dataclass
class Sglang(PlacementPolicy):
    """``cache_aware`` in each pool: the longest prefix, or the least load if that is short or the pool is imbalanced."""

    cache_threshold: float = 0.6  # Tuned. SGLang's default is 0.3.
    balance_abs_threshold: int = 4  # Tuned. SGLang's default is 64.
    balance_rel_threshold: float = 1.5

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        return Choice(self._select(demand, candidates.prefills), self._select(demand, candidates.decodes))

    def _select(self, demand: Demand, pool: Sequence[Record]) -> Record:
        low = min(map(_get_load, pool))
        high = max(map(_get_load, pool))
        best = max(_get_hit(demand, each) for each in pool)
        is_imbalanced = high - low > self.balance_abs_threshold and high > low * self.balance_rel_threshold
        if best > self.cache_threshold and not is_imbalanced:
            pool = [each for each in pool if _get_hit(demand, each) == best]
        return _find_cheapest(pool, _get_load)


@dataclass
class _Accounting(PlacementPolicy):
    """Tracks the work in each prefill queue, when its head started, and the prompt tokens of each decode instance."""

    def __post_init__(self) -> None:
        self._queues: defaultdict[Record, dict[Flight, float]] = defaultdict(dict)
        self._head_started: defaultdict[Record, float] = defaultdict(float)
        self._decode_tokens: Counter[Record] = Counter()

    def observe(self, progress: Progress, flight: Flight, now: float) -> None:
        queue = self._queues[flight.prefill]
        if progress is Progress.DISPATCHED:
            if not queue:
                self._head_started[flight.prefill] = now
            queue[flight] = self._measure_work(flight.demand, flight.prefill, flight.num_tokens)
            self._decode_tokens[flight.decode] += flight.num_tokens
        elif progress is Progress.PREFILL_DONE:
            del queue[flight]
            self._head_started[flight.prefill] = now
        elif progress is Progress.FINISHED:
            self._decode_tokens[flight.decode] -= flight.num_tokens

    def _measure_work(self, demand: Demand, record: Record, num_tokens: int) -> float:
        return num_tokens * (1 - _get_hit(demand, record))

    def _sum_queue(self, record: Record) -> float:
        return sum(self._queues[record].values())


@dataclass
class Dynamo(_Accounting):
    """Prefill: the fewest queued tokens, less a credit for cached ones. Decode: the fewest active tokens.

    Attributes:
        is_topology_aware: Keep the transfer within the prefill instance's rack, if that has a decode instance.
    """

    overlap_credit: float = 4.0
    is_topology_aware: bool = False

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        credit = self.overlap_credit * forecast.num_tokens
        prefill = _find_cheapest(candidates.prefills, lambda each: self._sum_queue(each) - credit * _get_hit(demand, each))
        near = [each for each in candidates.decodes if self.is_topology_aware and each.instance.rack == prefill.instance.rack]
        return Choice(prefill, _find_cheapest(near or candidates.decodes, self._decode_tokens.__getitem__))


@dataclass
class ConditionalDynamo(Dynamo):
    """With conditional disaggregation: decode instances get credit for cached tokens too, and may run the prefill.

    The default thresholds are Dynamo's, and give its ``isl_bounding`` policy. ``prefill_busy_tokens`` makes it ``isl_or_load``.

    Attributes:
        max_uncached_tokens: A prefill is local if the decode instance lacks less than this and ``max_uncached_ratio``.
        prefill_busy_tokens: It is also local if the chosen prefill instance has more tokens queued.
        decode_busy_tokens: It is never local if the decode instance would then hold more tokens.
    """

    is_topology_aware: bool = True
    decode_credit: float = 4.0
    max_uncached_tokens: int = 2048
    max_uncached_ratio: float = 0.7
    prefill_busy_tokens: float = math.inf
    decode_busy_tokens: float = math.inf

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        prefill = super().choose(demand, candidates, forecast, now, rng).prefill
        num_tokens = forecast.num_tokens

        def get_cost(record: Record) -> float:
            return (
                self._sum_queue(record) + self._decode_tokens[record] - self.decode_credit * num_tokens * _get_hit(demand, record)
            )

        decode = _find_cheapest(candidates.decodes, get_cost)
        is_short = self._measure_work(demand, decode, num_tokens) < min(
            self.max_uncached_tokens, self.max_uncached_ratio * num_tokens
        )
        has_room = candidates.allows_local and self._decode_tokens[decode] + num_tokens <= self.decode_busy_tokens
        if has_room and (is_short or self._sum_queue(prefill) > self.prefill_busy_tokens):
            return Choice(decode, decode)
        near = [each for each in candidates.decodes if self.is_topology_aware and each.instance.rack == prefill.instance.rack]
        return Choice(prefill, _find_cheapest(near or candidates.decodes, get_cost))


@dataclass
class LlmD(_Accounting):
    """Prefill: the lowest token load, among the instances with a long prefix unless they lag too far. Decode: the least load."""

    profile: EngineSpec
    affinity_threshold: float = 0.5  # Tuned. llm-d's default is 0.8.
    max_penalty_seconds: float = 2.0  # Tuned. llm-d's default is 18.

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        pool = candidates.prefills
        if sticky := [each for each in pool if _get_hit(demand, each) >= self.affinity_threshold]:
            lag_tokens = min(map(self._sum_queue, sticky)) - min(map(self._sum_queue, pool))
            pool = sticky if lag_tokens * self.profile.token_seconds <= self.max_penalty_seconds else pool
        prefill = _find_cheapest(pool, lambda each: self._sum_queue(each) + self._measure_work(demand, each, forecast.num_tokens))
        return Choice(prefill, _find_cheapest(candidates.decodes, _get_load))


@dataclass
class ConditionalLlmD(LlmD):
    """With the prefix-based decider: a prefill is local if the decode instance lacks less than ``max_uncached_tokens``.

    Attributes:
        prefix_weight: The weight of a decode instance's hit ratio. Its load, scaled to the pool's range, has weight 1.
    """

    max_uncached_tokens: int = 2048
    prefix_weight: float = 2.0

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        pool = candidates.decodes
        spread = max(1, max(map(_get_load, pool)) - min(map(_get_load, pool)))
        decode = _find_cheapest(pool, lambda each: each.load / spread - self.prefix_weight * _get_hit(demand, each))
        if candidates.allows_local and self._measure_work(demand, decode, forecast.num_tokens) < self.max_uncached_tokens:
            return Choice(decode, decode)
        return Choice(super().choose(demand, candidates, forecast, now, rng).prefill, decode)


@dataclass
class Mooncake(_Accounting):
    """Prefill: the lowest sum of queue, prefix fetch and compute time. Decode: the fewest active tokens.

    Attributes:
        profile: The engine's exact timings, which stand in for Mooncake's offline profile.
        balancing_threshold: An instance fetches the longest stored prefix if that exceeds its own by this factor.
    """

    profile: EngineSpec
    balancing_threshold: float = 1.0

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice:
        holder = max(candidates.prefills, key=lambda each: demand.stored_ratios.get(each.instance.name, 0.0))

        def predict_ttft(record: Record) -> float:
            seconds = max(0.0, self._sum_queue(record) - (now - self._head_started[record]))
            if nbytes := self._plan_fetch(demand, record) * forecast.num_tokens * self.profile.kv_bytes_per_token:
                seconds += forecast.network.predict_seconds(holder.instance, record.instance, nbytes, now, now, is_fetch=True)
            return seconds + self._measure_work(demand, record, forecast.num_tokens)

        prefill = _find_cheapest(candidates.prefills, predict_ttft)
        decode = _find_cheapest(candidates.decodes, self._decode_tokens.__getitem__)
        return Choice(prefill, decode, fetch=self._plan_fetch(demand, prefill) > 0)

    def _plan_fetch(self, demand: Demand, record: Record) -> float:
        """Return the fraction of the prompt that the instance would fetch."""
        own = _get_hit(demand, record)
        best = max(demand.stored_ratios.values(), default=0.0)
        return best - own if best > own * self.balancing_threshold else 0.0

    def _measure_work(self, demand: Demand, record: Record, num_tokens: int) -> float:
        return self.profile.time_prefill(num_tokens * (_get_hit(demand, record) + self._plan_fetch(demand, record)), num_tokens)
