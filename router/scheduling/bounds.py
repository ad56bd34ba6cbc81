"""Rules out options before they are priced, such as for lack of room, for an operator's objective, or for a fixed role. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.forecast import Forecast, PrefillPlan
from kvferry.router.scheduling.policy import MIN_HIT_RATIO
from kvferry.router.scheduling.recalls import MIN_RECALL_SECONDS
from kvferry.types import Role

# The expected TPOT misses that one prefill may cause.
_MAX_RISK = 0.1
# The prompts that bypass a flood take at most this part of an instance's time.
_MAX_BYPASS_SHARE = 0.1


def list_needlessly_full(decodes: Sequence[Record], forecast: Forecast) -> list[Record]:
    """Return the full instances, if another can start the request sooner and caches about as much of it.

    Their price would mislead: a full instance looks calm because it admits no prompts, and all its responses may end together.
    """
    full = [each for each in decodes if not forecast.has_room(each)]
    if not full:
        return []
    min_wait = min(forecast.assess(each).room_wait + forecast.assess(each).queue for each in full)
    with_room = [each for each in decodes if not forecast.assess(each).room_wait]
    hits = [forecast.get_hit_ratio(each) for each in with_room if _predict_start(each, forecast) < min_wait]
    return [each for each in full if hits and not _is_worth_waiting(each, max(hits), forecast)]


def _is_worth_waiting(record: Record, other_hit: float, forecast: Forecast) -> bool:
    """Return whether a full instance's longer hit saves more than the wait for room, or enough to pay for a later recall."""
    lead = forecast.get_hit_ratio(record) - other_hit
    min_seconds = min(MIN_RECALL_SECONDS, forecast.assess(record).room_wait)
    return lead >= MIN_HIT_RATIO and lead * forecast.predict_cold_seconds() >= min_seconds


def _predict_start(record: Record, forecast: Forecast) -> float:
    return forecast.assess(record).queue + record.batch.predict_delay(forecast.now)


def list_needlessly_queued(records: Sequence[Record], forecast: Forecast) -> list[Record]:
    """Return the pooled instances beyond ``--max-backlog``, if a prefill instance has a shorter queue and about as long a hit.

    Under overload, that one's room admits each request. Saving the hand-off would let the pooled queues grow without bound.
    """
    demand = forecast.demand
    if not demand.num_waiting or demand.has_right_of_way:
        return []
    fixed = [each for each in records if each.instance.role is Role.PREFILL]
    if not fixed:
        return []
    soonest = min(each.backlog.prefills.busy_until for each in fixed)
    latest = max(soonest, forecast.now + demand.max_backlog)
    max_hit = max(forecast.get_hit_ratio(each) for each in fixed if each.backlog.prefills.busy_until <= latest)
    beyond = [each for each in records if each.instance.role is Role.BOTH and each.backlog.prefills.busy_until > latest]
    return [each for each in beyond if forecast.get_hit_ratio(each) < max_hit + MIN_HIT_RATIO]


def strands_responses(sender: Record, forecast: Forecast) -> bool:
    """Return whether a request that does not stream should not be handed off from this instance to another of its pool.

    An instance that hands off keeps few responses, so it is the cheapest place for the next prompt too. Each of those responses
    then gains one token per prompt, unless it can move away. Smoother streams are worth that, but this client sees only the end.
    """
    decodes = sender.backlog.decodes
    return not forecast.demand.streams and decodes.num_decodes + decodes.num_foreign > 0 and sender.instance.role.decodes


def risks_objective(plan: PrefillPlan, forecast: Forecast, tpot_objective: float) -> bool:
    """Return whether a prefill is too likely to stall a response on its instance beyond the objective."""
    if not plan.record.instance.role.decodes:
        return False
    return forecast.predict_misses(plan, tpot_objective, _MAX_RISK) > _MAX_RISK


def may_bypass_flood(record: Record, forecast: Forecast) -> bool:
    """Return whether a decode instance may compute a short prompt, because another tenant keeps the prefill instances busy."""
    activity = record.backlog.prefills.activity
    if not forecast.demand.has_right_of_way or activity.get_busy_fraction(forecast.now) > _MAX_BYPASS_SHARE:
        return False
    return forecast.predict_work(forecast.plan_prefill(record)) <= forecast.profile.brief_prefill_seconds
