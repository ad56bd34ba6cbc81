"""The ``joint`` placement: the option with the lowest predicted TTFT under a TPOT bound. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter, itemgetter

from kvferry.router.records import Record
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.policy import Candidates, Choice, Demand, Forecast, PlacementPolicy, Rng

__all__ = ["Joint"]

# Shortlists keep the number of predictions independent of the size of the fleet.
_NUM_IDLE, _NUM_WARM, _NUM_NEAR, _NUM_PLANS = 4, 2, 2, 5
_NUM_RUNNERS_UP = 3
# Until this many prefills have been timed, the harm that a local one does to decoding is unknown.
_MIN_SAMPLES = 4
# The cost of a path at half of its usual speed, besides the transfer time, which is unknown without hand-off reports.
_DEGRADED_SECONDS = 0.02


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
    """

    tpot_objective: float = 0.0
    compute_weight: float = 2.0
    wire_weight: float = 0.5
    decode_weight: float = 0.15
    excess_weight: float = 10.0
    jitter: float = 0.03

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        options = list(self.list_options(candidates, forecast, now, rng.random()))
        costs = [(self.compute_cost(each, forecast) + self.jitter * each.ttft * rng.random(), each) for each in options]
        if not costs:
            return None
        (cost, best), *others = sorted(costs, key=itemgetter(0))[: 1 + _NUM_RUNNERS_UP]
        # The store may hold prefixes that the router does not see, so only a fetch that was weighed is ruled out.
        fetch = best.plan.source is not None or forecast.plan_fetch(best.plan) is None
        return Choice(best.plan.record, best.decode, fetch, cost, [each for _, each in others], self._explain(best, options))

    def list_options(self, candidates: Candidates, forecast: Forecast, now: float, offset: float = 0.0) -> Iterator[Prediction]:
        """Predict the promising options. ``offset``, in [0, 1), selects among equally loaded instances."""
        mean_tokens = forecast.profile.prompt_tokens.value
        prefills, decodes = _rotate(candidates.prefills, offset), _rotate(candidates.decodes, offset)
        prefills.sort(key=lambda each: max(each.backlog.busy_until - now, 1e-3 * each.load))
        decodes.sort(key=lambda each: each.backlog.decode_tokens + mean_tokens * (each.load + 2 * each.backlog.num_foreign))
        senders = _shortlist(prefills, forecast.demand, forecast.network.health.senders)
        receivers = _shortlist(decodes, forecast.demand, forecast.network.health.receivers)
        if candidates.allows_local and (not prefills or forecast.profile.prefill.num_samples >= _MIN_SAMPLES):
            yield from (forecast.predict(self._plan(each, forecast), each) for each in receivers if candidates.allows(each, each))
        plans = sorted((self._plan(each, forecast) for each in senders), key=self._rank_plan)
        near: dict[str, list[Record]] = {plan.record.instance.rack: [] for plan in plans[:_NUM_PLANS]}
        for each in decodes if any(near) else ():
            if each.instance.rack in near:
                near[each.instance.rack].append(each)
        for plan in plans[:_NUM_PLANS]:
            for decode in dict.fromkeys(receivers + near[plan.record.instance.rack][:_NUM_NEAR]):
                if candidates.allows(plan.record, decode):
                    yield forecast.predict(plan, decode)

    def compute_cost(self, option: Prediction, forecast: Forecast) -> float:
        num_outputs, plan = forecast.profile.output_tokens.value, option.plan
        cost = option.ttft + self.compute_weight * plan.compute + self.wire_weight * (option.wire + plan.fetch)
        cost += self.decode_weight * option.tpot * num_outputs
        if plan.record is option.decode:
            cost += self.decode_weight * plan.compute * (option.decode.backlog.num_decodes + option.decode.backlog.num_foreign)
        else:
            cost += _DEGRADED_SECONDS * (1 / forecast.network.get_health(plan.record.instance, option.decode.instance) - 1)
        if 0 < self.tpot_objective < option.tpot:
            cost += self.excess_weight * (option.tpot - self.tpot_objective) * num_outputs
        return cost

    def _explain(self, best: Prediction, options: Sequence[Prediction]) -> str:
        fastest = min(options, key=attrgetter("ttft"))
        if len(options) == 1:
            return "This was the only option."
        if best.ttft <= (1 + self.jitter) * fastest.ttft:
            return f"Of {len(options)} options, this one had the lowest predicted TTFT, or tied for it."
        if 0 < self.tpot_objective < fastest.tpot and best.tpot < fastest.tpot:
            return "The option with the lowest predicted TTFT would have exceeded the TPOT objective."
        return "Options with a lower predicted TTFT would have slowed decoding or other requests, or used a degraded link."

    def _plan(self, record: Record, forecast: Forecast) -> PrefillPlan:
        plan = forecast.plan_prefill(record)
        return min(plan, fetching, key=self._rank_plan) if (fetching := forecast.plan_fetch(plan)) else plan

    def _rank_plan(self, plan: PrefillPlan) -> float:
        return plan.seconds + self.compute_weight * plan.compute + self.wire_weight * plan.fetch


def _rotate(records: Sequence[Record], offset: float) -> list[Record]:
    start = int(offset * len(records))
    return [*records[start:], *records[:start]]


def _shortlist(by_load: list[Record], demand: Demand, degraded: Collection[str]) -> list[Record]:
    """Degraded instances tend to be idle, so they must not crowd out the others."""
    healthy = islice((each for each in by_load if each.instance.label not in degraded), _NUM_IDLE)
    hits = demand.hit_ratios
    warm = sorted([each for each in by_load if each.instance.name in hits], key=lambda each: -hits[each.instance.name])
    return list(dict.fromkeys((*warm[:_NUM_WARM], *healthy, *by_load[:2])))
