"""The ``auto`` and ``joint`` placements: list the promising options, price them, and take the cheapest. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter, mul, sub
from typing import NamedTuple

from kvferry.router.estimates.engines import Profile
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.bounds import (
    list_needlessly_full,
    list_needlessly_queued,
    may_bypass_flood,
    risks_objective,
    strands_responses,
)
from kvferry.router.scheduling.cost import Pricing
from kvferry.router.scheduling.forecast import Prediction, PrefillPlan
from kvferry.router.scheduling.policy import Candidates, Choice, Demand, Forecast, PlacementPolicy, Rng
from kvferry.router.scheduling.shortlists import Shortlists
from kvferry.router.scheduling.terms import Terms

_NUM_RUNNERS_UP = 3
# Until this many prefills have been timed, the harm that one does to an instance of the role decode is unknown.
_MIN_SAMPLES = 4


class Option(NamedTuple):
    """One way to serve a request. ``num_breaches`` counts its instances on which it would break the TPOT objective."""

    num_breaches: int
    cost: float
    prediction: Prediction
    terms: Terms


_RANK = itemgetter(0, 1)


class LeastCost(PlacementPolicy):
    """Takes the option that adds the least waiting over all requests.

    Attributes:
        tpot_objective: In seconds, or 0 for none. An option that breaks it is taken only if all do.
        prefills_on_decodes: An instance of the role decode may run a prefill although prefill instances are available.
        num_warmup_requests: Fixed roles are left to the ``prefix`` rule for this many requests, and until some were timed.
        has_duties: The scheduler names the duties of instances of the role both, and their streams may move.
        weights: A factor for each term, to measure what it contributes.
    """

    jitter = 0.03
    """Options whose cost differs by this part of their TTFT are chosen at random, so that routers do not herd."""

    def __init__(
        self,
        tpot_objective: float = 0.0,
        *,
        prefills_on_decodes: bool = True,
        num_warmup_requests: int = 0,
        has_duties: bool = True,
        weights: Terms | None = None,
    ) -> None:
        self.tpot_objective = tpot_objective
        self.prefills_on_decodes = prefills_on_decodes
        self.num_warmup_requests = num_warmup_requests
        self.has_duties = has_duties
        self.weights = weights

    def choose(self, demand: Demand, candidates: Candidates, forecast: Forecast, now: float, rng: Rng) -> Choice | None:
        if not self.decides(candidates, forecast.profile):
            return None
        shortlists = Shortlists(candidates.prefills or candidates.decodes, candidates.decodes, forecast, rng.random())
        options = self._list_options(candidates, forecast, shortlists)
        if not options:
            return None
        options.sort(key=lambda each: (each.num_breaches, each.cost + self._draw_jitter(each, demand, rng)))
        best, *others = (Prediction(*each.prediction[:-1], each.terms) for each in options[: 1 + _NUM_RUNNERS_UP])
        fetch = _may_fetch(best.plan, forecast)
        return Choice(best.plan.record, best.decode, fetch, options[0].cost, others, self._explain(options), best)

    def _draw_jitter(self, option: Option, demand: Demand, rng: Rng) -> float:
        """Return a tie-breaker in seconds. It favors the emptier cache, where a conversation has more room to grow.

        The instance that has prefetched the prefix wins a tie, because an equal hit elsewhere may be on disk.
        """
        record = option.prediction.plan.record
        rank = -1.0 if record.instance.name == demand.prefetched_at else rng.random() + record.cache_fill
        return self.jitter * option.terms.ttft * rank

    def has_warmed_up(self, profile: Profile) -> bool:
        needed = self.num_warmup_requests
        return not needed or (profile.num_requests >= needed and profile.prefill.num_samples >= _MIN_SAMPLES)

    def decides(self, candidates: Candidates, profile: Profile) -> bool:
        """Return whether the cost applies.

        A pool has no warm-up, because the ``prefix`` rule would hand off every request. Nor have the fixed roles beside one,
        because that rule counts requests, which cannot be compared with the pool's cost in seconds. It also ignores evictions,
        so a full cache ends the warm-up.
        """
        if self.has_warmed_up(profile) or candidates.is_beside_pool or candidates.has_pool:
            return True
        return any(each.cache_fill == 1 for each in candidates.prefills)

    def list_options(self, candidates: Candidates, forecast: Forecast, offset: float = 0.0) -> list[Option]:
        """Return the promising options. ``offset``, in [0, 1), selects among equally loaded instances."""
        shortlists = Shortlists(candidates.prefills or candidates.decodes, candidates.decodes, forecast, offset)
        return self._list_options(candidates, forecast, shortlists)

    def _list_options(self, candidates: Candidates, forecast: Forecast, shortlists: Shortlists) -> list[Option]:
        prefills = candidates.prefills or candidates.decodes
        pooled = [each for each in shortlists.prefills if each.instance.role.decodes and each in candidates.decodes]
        decodes = list(dict.fromkeys(shortlists.decodes + pooled))
        full = list_needlessly_full(decodes, forecast)
        decodes = [each for each in decodes if each not in full]
        queued = list_needlessly_queued(shortlists.prefills + decodes, forecast)
        hosts = [each for each in decodes if each not in queued and self._may_serve_alone(each, candidates, forecast)]
        # With an objective, requests queue in order to protect TPOT. Trading TPOT away for them would only lengthen that queue.
        urgency = 1.0 if self.tpot_objective else 1 + forecast.demand.num_waiting / len(prefills)
        pricing = Pricing(
            forecast,
            shortlists.prefills,
            decodes,
            shortlists.load,
            urgency,
            has_objective=bool(self.tpot_objective and candidates.prefills),
        )
        plans = {each: _plan(each, forecast, pricing) for each in dict.fromkeys(shortlists.prefills + hosts)}
        options = []
        for host in hosts:
            options += self._price(plans[host], (host,), candidates, forecast, pricing)
        senders = [plans[each] for each in shortlists.prefills if candidates.prefills and not each.is_isolated]
        if options:
            senders = [each for each in senders if each.record not in full]
        if queued:
            senders = [each for each in senders if each.record not in queued]
        if options and not self.weights:
            senders = _drop_hopeless(senders, min(options, key=_RANK), decodes, pricing)
        can_stay_local = any(not each.num_breaches for each in options)
        max_rank = math.inf
        for index, plan in enumerate(sorted(senders, key=pricing.rank_plan)):
            # The second plan is always kept, as a runner-up. Ranks ignore the weights.
            if index > 1 and not self.weights and pricing.rank_plan(plan) > max_rank:
                break
            near = dict.fromkeys(decodes + shortlists.list_near(plan.record))
            receivers = [each for each in near if not (each is plan.record or each.is_isolated or each in full)]
            if can_stay_local and strands_responses(plan.record, forecast):
                receivers = [each for each in receivers if not each.instance.role.prefills]
            found = sorted(self._price(plan, receivers, candidates, forecast, pricing), key=_RANK)
            options += found
            if found and not found[0].num_breaches:
                # Outside its rack and domain, every sender has about the same best receiver. A dearer plan can win only by
                # saving transfer time.
                best = found[0]
                decodes = [best.prediction.decode, *(each for each in pooled if each is plan.record)]
                max_rank = min(max_rank, pricing.rank_plan(plan) + best.prediction.transfer + best.terms.transfer)
        return options

    def _may_serve_alone(self, record: Record, candidates: Candidates, forecast: Forecast) -> bool:
        if not candidates.allows_local:
            return record in candidates.prefills
        if record.instance.role.prefills or all(each.is_isolated for each in candidates.prefills):
            return True
        if self.prefills_on_decodes and forecast.profile.prefill.num_samples >= _MIN_SAMPLES:
            return True
        return may_bypass_flood(record, forecast)

    def _price(
        self, plan: PrefillPlan, decodes: Iterable[Record], candidates: Candidates, forecast: Forecast, pricing: Pricing
    ) -> list[Option]:
        """Return the allowed options that continue a plan on ``decodes``."""
        objective = self.tpot_objective
        # Without hand-offs, avoiding this risk would make all prompts queue at a few instances.
        is_risky = bool(objective and candidates.prefills) and risks_objective(plan, forecast, objective)
        options = []
        for decode in decodes:
            if candidates.allows(plan.record, decode):
                prediction = forecast.predict(plan, decode)
                terms = pricing.price(prediction)
                if self.weights:
                    terms = Terms._make(map(mul, terms, self.weights))
                options.append(Option(is_risky + (0 < objective < prediction.tpot), sum(terms), prediction, terms))
        return options

    def _explain(self, options: Sequence[Option]) -> str:
        best = options[0]
        fastest = min(options, key=attrgetter("terms.ttft"))
        if len(options) == 1:
            return "This was the only option."
        if best.terms.ttft <= (1 + self.jitter) * fastest.terms.ttft:
            return f"Of {len(options)} options, this one had the lowest predicted TTFT, or tied for it."
        if fastest.num_breaches > best.num_breaches:
            return "The option with the lowest predicted TTFT would have exceeded the TPOT objective."
        _, name = max(zip(map(sub, fastest.terms, best.terms), Terms._fields, strict=True))
        return f'The option with the lowest predicted TTFT would have cost more, mostly in the term "{name}".'


def _plan(record: Record, forecast: Forecast, pricing: Pricing) -> PrefillPlan:
    """Return the cheaper of recomputing and fetching what an instance lacks."""
    plan = forecast.plan_prefill(record)
    fetching = forecast.plan_fetch(plan) if forecast.demand.stored_ratios else None
    return min(plan, fetching, key=pricing.rank_plan) if fetching else plan


def _may_fetch(plan: PrefillPlan, forecast: Forecast) -> bool:
    """Rule out only a fetch that was weighed at a measured rate. A sidecar times its reads, and may know of other prefixes."""
    has_timed_links = forecast.profile.kv_bytes_per_token.value > 0
    return plan.source is not None or not has_timed_links or forecast.plan_fetch(plan) is None


def _drop_hopeless(senders: list[PrefillPlan], best: Option, decodes: Sequence[Record], pricing: Pricing) -> list[PrefillPlan]:
    """Return the plans from which a hand-off could beat the ``best`` local prefill. A fixed role's stay, as runners-up."""
    if best.num_breaches:
        return senders
    max_rank = best.cost - min(map(pricing.rank_receiver, decodes))
    return [each for each in senders if not each.record.instance.role.decodes or pricing.rank_plan(each) < max_rank]
