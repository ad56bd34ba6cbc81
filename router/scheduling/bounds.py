"""Rules out options before they are priced: for lack of room, for an operator's objective, or for a fixed role. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.forecast import Forecast, PrefillPlan
from kvferry.router.scheduling.policy import MIN_HIT_RATIO
from kvferry.types import Role

# No request waits for room because of a cached prefix that takes less than this to compute, unless the wait is shorter still.
_MIN_PREFIX_SECONDS = 0.5
# The expected TPOT misses that one prefill may cause. The limit falls as the share of recent misses nears its maximum.
_MIN_RISK = 0.01
_MAX_RISK = 0.15
_MAX_MISS_SHARE = 0.006
# A prompt may bypass a flood if it takes at most this many decode steps, and such prompts this part of the instance's time.
_MAX_BYPASS_STEPS = 4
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
    min_seconds = min(_MIN_PREFIX_SECONDS, forecast.assess(record).room_wait)
    return _saves_compute(record, other_hit, min_seconds, forecast)


def _saves_compute(record: Record, other_hit: float, min_seconds: float, forecast: Forecast) -> bool:
    """Return whether an instance's cached prefix takes at least ``min_seconds`` longer to compute than another hit."""
    lead = forecast.get_hit_ratio(record) - other_hit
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
    soonest = min(each.backlog.busy_until for each in fixed)
    latest = max(soonest, forecast.now + demand.max_backlog)
    max_hit = max(forecast.get_hit_ratio(each) for each in fixed if each.backlog.busy_until <= latest)
    beyond = [each for each in records if each.instance.role is Role.BOTH and each.backlog.busy_until > latest]
    return [each for each in beyond if forecast.get_hit_ratio(each) < max_hit + MIN_HIT_RATIO]


def awaits_first_handoff(sender: Record, receiver: Record, forecast: Forecast) -> bool:
    """Return whether a pooled instance should not use a path until an earlier hand-off has shown the network's speed.

    A whole burst would otherwise be bound to its receivers before the network turns out to be too slow for it. A long cached
    prefix is sent at once, because the receiver would have to compute it again.
    """
    profile = forecast.profile
    is_never_measured = profile.has_handed_off and not profile.kv_bytes_per_token.value
    if sender.instance.role is not Role.BOTH or is_never_measured:  # Other connectors do not report their hand-offs.
        return False
    if _saves_compute(sender, forecast.get_hit_ratio(receiver), _MIN_PREFIX_SECONDS, forecast):
        return False
    return forecast.network.is_being_measured(sender.instance, receiver.instance, forecast.now)


def risks_objective(plan: PrefillPlan, forecast: Forecast, tpot_objective: float) -> bool:
    """Return whether a prefill is too likely to stall a response on its instance beyond the objective."""
    if not plan.record.instance.role.decodes:
        return False
    tpots = forecast.profile.tpots
    miss_share = tpots.count_above(tpot_objective) / max(1, len(tpots))
    max_misses = max(_MIN_RISK, _MAX_RISK * (1 - miss_share / _MAX_MISS_SHARE))
    return forecast.predict_misses(plan, tpot_objective, max_misses) > max_misses


def may_bypass_flood(record: Record, forecast: Forecast) -> bool:
    """Return whether a decode instance may compute a short prompt, because another tenant keeps the prefill instances busy."""
    if not forecast.demand.has_right_of_way or record.backlog.activity.get_busy_fraction(forecast.now) > _MAX_BYPASS_SHARE:
        return False
    return forecast.plan_prefill(record).compute <= _MAX_BYPASS_STEPS * forecast.predict_step(record)
