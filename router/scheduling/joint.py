"""The ``joint`` and ``auto`` placements: the option with the lowest predicted TTFT under a TPOT bound. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter

from kvferry.router.records import Record
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Candidates, Choice, Demand, Forecast, PlacementPolicy, Rng

__all__ = ["Joint"]

# Shortlists keep the number of predictions independent of the size of the fleet.
_NUM_IDLE, _NUM_WARM, _NUM_NEAR = 4, 2, 2
_MAX_SAMPLE_SIZE = 128
_NUM_RUNNERS_UP = 3
# Until this many prefills have been timed, the harm that a local one does to decoding is unknown.
_MIN_SAMPLES = 4
# The cost of a path at half of its usual speed, besides the transfer time, which is unknown without hand-off reports.
_DEGRADED_SECONDS = 0.02
_BOUND_SECONDS = 1e6
# The fraction of its TTFT that an option saves by using a prefetch. Other instances with an equal hit may have it only on disk.
_PREFETCH_BONUS = 0.1
# When even the shortest prefill queue is this long, half of ``congested_copy_weight`` applies.
_CONGESTED_SECONDS = 2.0
# The expected TPOT misses that one prefill may cause. The limit falls as the share of recent misses nears its maximum.
_MIN_RISK, _MAX_RISK, _MAX_MISS_SHARE = 0.01, 0.15, 0.006
# With an objective, the misses that a stall causes have their own price, so the stall itself costs only this fraction.
_BOUNDED_STALL = 1 / 3

_Option = tuple[float, Prediction]


@dataclass(frozen=True, slots=True)
class Joint(PlacementPolicy):
    """Minimizes a request's own TTFT plus the delay that it causes for others.

    Attributes:
        tpot_objective: The TPOT bound in seconds, or 0 for none.
        compute_weight: Cost of a second of prefill, for which later requests queue.
        wire_weight: Cost of a second of transfer, which slows other transfers.
        decode_weight: Cost of a second that is added to a response after its first token.
        excess_weight: The same, beyond the TPOT bound.
        jitter: Options whose TTFT is within this fraction are chosen at random, so that routers do not herd.
        copy_weight: Cost of a second's worth of prefix that only another instance caches. Whether it is fetched or
            recomputed, the copy evicts other prefixes.
        congested_copy_weight: What that cost grows by when all prefill instances have long queues.
        miss_seconds: Cost of making another response miss the TPOT bound.
        prefills_on_decodes: Whether a decode-only instance may run a prefill although prefill instances are available.
        num_warmup_requests: The choice is left to the ``prefix`` rule for this many requests, and until some were timed.
        claim_weight: Cost of a second's worth of new prefix on a prefill instance that has been fully busy. Later requests
            follow the prefix there, so an empty queue alone would give every prefix to the instance that seems fastest.
    """

    tpot_objective: float = 0.0
    compute_weight: float = 2.0
    wire_weight: float = 2.0
    decode_weight: float = 0.15
    excess_weight: float = 10.0
    jitter: float = 0.03
    copy_weight: float = 3.0
    congested_copy_weight: float = 30.0
    miss_seconds: float = 4.0
    prefills_on_decodes: bool = True
    num_warmup_requests: int = 0
    claim_weight: float = 6.0

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        if not self.is_warm(forecast):
            return None
        options = self.search(candidates, forecast, now, rng.random())
        if not options:
            return None
        options.sort(key=lambda each: each[0] + self.jitter * each[1].ttft * rng.random())
        (cost, best), *others = options[: 1 + _NUM_RUNNERS_UP]
        # The store may hold prefixes that the router does not see, so only a fetch that was weighed is ruled out.
        fetch = best.plan.source is not None or forecast.plan_fetch(best.plan) is None
        return Choice(best.plan.record, best.decode, fetch, cost, [each for _, each in others], self._explain(best, options))

    def is_warm(self, forecast: Forecast) -> bool:
        profile, needed = forecast.profile, self.num_warmup_requests
        return not needed or (profile.num_requests >= needed and profile.prefill.num_samples >= _MIN_SAMPLES)

    def search(self, candidates: Candidates, forecast: Forecast, now: float, offset: float = 0.0) -> list[_Option]:
        """Return the promising options with their costs. ``offset``, in [0, 1), selects among equally loaded instances."""
        mean_tokens, health = forecast.profile.prompt_tokens.value, forecast.network.health

        def get_queue(record: Record) -> float:
            return record.backlog.busy_until - now if record.backlog.busy_until > now else 1e-3 * record.load

        def get_batch(record: Record) -> float:
            return record.backlog.decode_tokens + mean_tokens * (record.load + 2 * record.backlog.num_foreign)

        def evaluate(plan: PrefillPlan, decodes: Iterable[Record]) -> list[_Option]:
            predictions = [forecast.predict(plan, each) for each in decodes if candidates.allows(plan.record, each)]
            harm = price_prefix(plan.record) + self._price_misses(plan, forecast)
            return [(self._compute_cost(each, forecast) + harm, each) for each in predictions]

        senders = _shortlist(candidates.prefills, get_queue, forecast.demand, health.senders, offset)
        receivers = _shortlist(candidates.decodes, get_batch, forecast.demand, health.receivers, offset)
        price_prefix = self._find_prefix_prices(senders or receivers, forecast, now)
        options: list[_Option] = []
        if candidates.allows_local and (not senders or forecast.profile.prefill.num_samples >= _MIN_SAMPLES):
            for each in receivers:
                if self.prefills_on_decodes or not senders or each.instance.role.prefills:
                    options += evaluate(self._plan(each, forecast), [each])
        plans = [self._plan(each, forecast) for each in senders]
        ranked = sorted([(self._rank_plan(plan) + price_prefix(plan.record), plan) for plan in plans], key=itemgetter(0))
        racks = {plan.record.instance.rack for plan in plans} - {""}
        nearby = sorted([each for each in candidates.decodes if each.instance.rack in racks], key=get_batch) if racks else []
        max_rank = math.inf
        for index, (rank, plan) in enumerate(ranked):
            if index > 1 and rank > max_rank:  # The second plan is always kept, as a runner-up.
                break
            near = [each for each in nearby if each.instance.rack == plan.record.instance.rack][:_NUM_NEAR]
            if found := evaluate(plan, dict.fromkeys(receivers + near)):
                options += found
                best = min(found, key=itemgetter(0))[1]
                receivers = [best.decode]  # Outside its own rack, every sender has about the same best receiver.
                is_healthy = forecast.network.get_health(plan.record.instance, best.decode.instance) == 1
                if is_healthy and not plan.record.backlog.streams:  # Others can only save the transfer.
                    max_rank = min(max_rank, rank + best.transfer + self.wire_weight * best.wire + self.jitter * best.ttft)
        return self._apply_bound(options) if self.tpot_objective else options

    def _find_prefix_prices(self, pool: Sequence[Record], forecast: Forecast, now: float) -> Callable[[Record], float]:
        """Return a function for the cost of giving an instance a prefix that others in ``pool`` cache, or that none does."""
        holder, stored, cold = (
            max(pool, key=forecast.get_hit_ratio),
            forecast.demand.stored_ratios,
            forecast.predict_cold_seconds(),
        )
        best, queue = forecast.get_hit_ratio(holder), max(0.0, min(each.backlog.busy_until for each in pool) - now)
        weight = self.copy_weight + self.congested_copy_weight * queue / (queue + _CONGESTED_SECONDS)
        # The ranks of an instance share its queue, so that each of them waits for only a part of it.
        copy_price = weight * holder.num_ranks * forecast.profile.prefill_reuse.value * cold
        degraded = forecast.network.health.senders
        # An instance with a degraded link is idle because it is avoided, so it counts as the busiest.
        rivals = [each for each in pool if each.instance.role.prefills] if best < MIN_HIT_RATIO else []
        busy = {each: 1.0 if each.instance.label in degraded else each.backlog.get_utilization(now) for each in rivals}
        claim_price, min_busy = self.claim_weight * cold, min(busy.values(), default=0.0)

        def price(record: Record) -> float:
            copied = best - max(forecast.get_hit_ratio(record), stored.get(record.instance.name, 0.0))
            return copy_price * max(0.0, copied) + claim_price * (busy.get(record, min_busy) - min_busy)

        return price

    def _price_misses(self, plan: PrefillPlan, forecast: Forecast) -> float:
        """Return the cost of the risk that a prefill stalls the responses on its instance beyond the TPOT bound."""
        if not (self.tpot_objective and plan.record.instance.role.decodes):
            return 0.0
        tpots = forecast.profile.tpots
        share = tpots.count_above(self.tpot_objective) / max(1, len(tpots))
        limit = max(_MIN_RISK, _MAX_RISK * (1 - share / _MAX_MISS_SHARE))
        misses = forecast.predict_misses(plan, self.tpot_objective, limit)
        return self.miss_seconds * misses if misses <= limit else _BOUND_SECONDS

    def _apply_bound(self, options: list[_Option]) -> list[_Option]:
        """Rank options beyond the TPOT bound behind all that are within it, however much TTFT they would save."""
        return [(cost + _BOUND_SECONDS * (each.tpot > self.tpot_objective), each) for cost, each in options]

    def _compute_cost(self, option: Prediction, forecast: Forecast) -> float:
        num_outputs, plan = forecast.profile.output_tokens.value, option.plan
        cost = option.ttft + self.compute_weight * plan.compute + self.wire_weight * (option.wire + plan.fetch)
        cost += self.decode_weight * option.tpot * num_outputs
        if plan.record.instance.name == forecast.demand.prefetched_at:
            cost -= _PREFETCH_BONUS * option.ttft
        if plan.record is option.decode:
            stalled = plan.compute * (option.decode.backlog.num_decodes + option.decode.backlog.num_foreign)
            cost += self.decode_weight * stalled * (_BOUNDED_STALL if self.tpot_objective else 1)
        else:
            cost += _DEGRADED_SECONDS * (1 / forecast.network.get_health(plan.record.instance, option.decode.instance) - 1)
        if 0 < self.tpot_objective < option.tpot:
            cost += self.excess_weight * (option.tpot - self.tpot_objective) * num_outputs
        return cost

    def _explain(self, best: Prediction, options: Sequence[_Option]) -> str:
        fastest = min((each for _, each in options), key=attrgetter("ttft"))
        if len(options) == 1:
            return "This was the only option."
        if best.ttft <= (1 + self.jitter) * fastest.ttft:
            return f"Of {len(options)} options, this one had the lowest predicted TTFT, or tied for it."
        if 0 < self.tpot_objective < fastest.tpot and best.tpot < fastest.tpot:
            return "The option with the lowest predicted TTFT would have exceeded the TPOT objective."
        return "Options with a lower predicted TTFT would have slowed other requests, copied a prefix or used a degraded link."

    def _plan(self, record: Record, forecast: Forecast) -> PrefillPlan:
        plan = forecast.plan_prefill(record)
        return min(plan, fetching, key=self._rank_plan) if (fetching := forecast.plan_fetch(plan)) else plan

    def _rank_plan(self, plan: PrefillPlan) -> float:
        return plan.seconds + self.compute_weight * plan.compute + self.wire_weight * plan.fetch


def _shortlist(
    records: Sequence[Record], get_load: Callable[[Record], float], demand: Demand, degraded: Collection[str], offset: float
) -> list[Record]:
    """Return the instances with the longest hits, and the least loaded of a sample."""
    hits, start = demand.hit_ratios, int(offset * len(records))
    rotated = [*records[start:], *records[:start]]
    warm = sorted([each for each in rotated if each.instance.name in hits], key=get_load) if hits else []
    warm.sort(key=lambda each: (hits[each.instance.name], each.instance.name == demand.prefetched_at), reverse=True)
    idle = sorted(rotated[:: 1 + len(records) // _MAX_SAMPLE_SIZE], key=get_load)
    if degraded:  # These tend to be idle, and must not crowd out the others.
        idle[1:] = sorted(idle[1:], key=lambda each: each.instance.label in degraded)
    return list(dict.fromkeys(warm[:_NUM_WARM] + idle[:_NUM_IDLE]))
