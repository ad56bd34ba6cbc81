"""Decides when a request leaves the instance that caches its prefix for one that is underused. Pure.

For one request, a cached prefix nearly always beats an idle instance that would have to copy it. But the copy also serves all
later requests with that prefix, so without these rules an instance that starts empty could stay idle for ever. The price is a
longer TTFT for the request that makes the copy.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.forecast import Forecast, Prediction, PrefillPlan

# An instance is underused if it has less than this fraction of the work of the one that was chosen.
_MAX_SHARE = 0.6
# A copy costs this multiple of the time to compute it, even if a store supplies it, because it also evicts other prefixes.
_COPY_WEIGHT = 2.0


def find_spare_prefills(chosen: PrefillPlan, records: Iterable[Record], forecast: Forecast, now: float) -> list[Record]:
    """Return the underused instances on which a copy of the prefix costs less than the recent waiting on the chosen one.

    This is the rule for renting or buying: the router cannot know how many requests will follow, so it buys the copy once the
    waiting has cost as much.
    """
    if chosen.queue <= 0:
        return []
    activity = chosen.record.backlog.activity
    max_busy_seconds = _MAX_SHARE * activity.get_busy_seconds(now)
    waited_seconds = activity.get_waited_seconds(now)
    spare = []
    for record in records:
        if record.backlog.activity.get_busy_seconds(now) >= max_busy_seconds:
            continue
        plan = forecast.plan_prefill(record)
        if plan.queue > 0 or plan.uncached_tokens <= chosen.uncached_tokens:
            continue
        copy_seconds = _COPY_WEIGHT * (plan.compute - chosen.compute)
        if copy_seconds < waited_seconds and record.instance.label not in forecast.network.health.senders:
            spare.append(record)
    return spare


def find_spare_decodes(chosen: Prediction, records: Iterable[Record], forecast: Forecast) -> list[Record]:
    """Return the instances that are underused even if their missing prefix counts as requests, as under the ``prefix`` rule."""
    holder = chosen.decode
    hit_weight = forecast.weigh_decode_hit()
    if chosen.plan.record is holder:  # Elsewhere, the prefix may have to be computed too.
        hit_weight += forecast.demand.hit_weight
    spare = []
    for record in records:
        missing_ratio = max(0.0, forecast.get_hit_ratio(holder) - forecast.get_hit_ratio(record))
        if not missing_ratio:
            continue
        max_requests = _MAX_SHARE * (_count_decodes(holder) - 1 - hit_weight * missing_ratio)
        if _count_decodes(record) >= max_requests or record.instance.label in forecast.network.health.receivers:
            continue
        if forecast.has_room(record):
            spare.append(record)
    return spare


def _count_decodes(record: Record) -> float:
    """Return an instance's responses per data-parallel rank."""
    return (record.backlog.num_decodes + record.backlog.num_foreign) / record.num_ranks
