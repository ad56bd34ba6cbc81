"""Estimates how many instances a model's arrivals need, for autoscalers. Pure.

Overloaded instances show only that they are full. The rest of the demand is the rate at which the routers' queues grow. The
queues' length is no such measure, because it grows without a bound under the slightest overload, and stays high while new
instances start. So it adds only a bounded share.

Sessions that hit the caches compute little, but would compute much more on fewer instances. So their caches count too.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from kvferry.router.admission.controller import REQUESTS_PER_DECODE
from kvferry.router.estimates.engines import Profile
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.duties.needs import Needs
from kvferry.types import Role

# A queue should be gone within about the time that an instance takes to start.
_DRAIN_SECONDS = 300.0
# What a queue may add beyond the spare capacity, as a fraction of the ready instances.
_MAX_QUEUE_SHARE = 0.25
# A model counts as used for longer than a scrape interval, so that an autoscaler sees even a single short request.
_IDLE_SECONDS = 60.0
_MIN_INSTANCES_IN_USE = 0.01
# The working set is a mean over this time, which spans several turns of an agent.
_WORKING_SET_SECONDS = 120.0


class Queued(NamedTuple):
    """The requests for one model that wait in all routers, and how many more there are each second."""

    num_requests: int
    growth: float


class _Instances(NamedTuple):
    """A number of fully busy instances for each phase."""

    prefill: float
    decode: float


def estimate_utilization(role: Role, pools: Sequence[Needs], ready: Counter[Role], queued: Queued) -> float:
    """Return the fraction of the ``ready`` instances that the arrivals and the queue need for the work of ``role``."""
    served_decode = sum(each.recent.decode for each in pools)
    served_prefill = sum(each.recent.prefill for each in pools)
    cost = _measure_request_cost(pools)
    arriving = _Instances(served_prefill + queued.growth * cost.prefill, served_decode + queued.growth * cost.decode)
    utilization = max(0.0, divide_by_instances(role, *arriving, ready))
    queue_seconds = queued.num_requests * divide_by_instances(role, *cost, ready)
    max_share = max(_MAX_QUEUE_SHARE, 1 - utilization)
    return utilization + min(queue_seconds / _DRAIN_SECONDS, max_share)


def estimate_cache_use(records: Sequence[Record], profile: Profile, now: float) -> float:
    """Return the fraction of a model's ready instances that its sessions take with their caches, or 0 if that is unknown.

    A session that pauses for longer than an instance takes to recompute its whole cache counts only as much as recomputing it.
    """
    sizes = [each.backlog.kv.max_cached_tokens for each in records if each.instance.role.prefills]
    if not sizes or math.inf in sizes:
        return 0.0
    num_tokens = max(1.0, profile.prompt_tokens.value)
    seconds_per_token = profile.prefill.predict(*profile.describe_prefill(num_tokens, num_tokens)) / num_tokens
    refill_seconds = seconds_per_token * fmean(sizes)
    return profile.reuse.measure_working_set(now - _WORKING_SET_SECONDS, refill_seconds, now) / sum(sizes)


def estimate_instances(role: Role, pools: Sequence[Needs], ready: Counter[Role], queued: Queued, cache_use: float) -> float:
    """Return how many instances of ``role`` the load would fill. That is 0 only if the model is not in use."""
    if not queued.num_requests and all(each.idle_seconds >= _IDLE_SECONDS for each in pools):
        return 0.0
    if any(each.typical.requests for each in pools):
        utilization = estimate_utilization(role, pools, ready, queued)
        if role.prefills:
            utilization = max(utilization, cache_use)
        num_instances = utilization * max(1, ready[role])
    else:  # Only a running instance can show what a request costs.
        num_instances = min(1.0, queued.num_requests / REQUESTS_PER_DECODE)
    return max(_MIN_INSTANCES_IN_USE, round(num_instances, 2))


def divide_by_instances(role: Role, prefill: float, decode: float, ready: Counter[Role]) -> float:
    """Return the fraction of the ``ready`` instances that these numbers of busy ones are, for the work of ``role``."""
    prefill_fraction = prefill / max(1, ready[Role.PREFILL] + ready[Role.BOTH])
    decode_fraction = decode / max(1, ready[Role.DECODE] + ready[Role.BOTH])
    if role is Role.PREFILL:
        return prefill_fraction
    if role is Role.DECODE:
        return decode_fraction
    # Spare instances with a fixed role cannot take the other role's work.
    return max((prefill + decode) / max(1, ready.total()), prefill_fraction, decode_fraction)


def _measure_request_cost(pools: Sequence[Needs]) -> _Instances:
    """Return the instances that one request per second takes."""
    rate = max((each.typical.requests for each in pools), default=0.0)  # Each pool counts all requests of its model.
    if not rate:
        return _Instances(0.0, 0.0)
    prefill = sum(each.typical.prefill for each in pools)
    decode = sum(each.typical.decode for each in pools)
    return _Instances(prefill / rate, decode / rate)
