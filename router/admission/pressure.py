"""Measures how close each model's prefill and decode pools are to their limits, for autoscalers. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from kvferry.router.admission.controller import Controller, Limits
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.scheduler import Scheduler

__all__ = ["Pressure", "measure_pressure"]


class Pressure(NamedTuple):
    """The load of one model. At a ``prefill`` or ``decode`` value of 1, that pool starts to delay requests."""

    prefill: float
    decode: float
    num_queued: int
    queued_tokens: int


def measure_pressure(scheduler: Scheduler, controller: Controller, now: float) -> dict[str, Pressure]:
    """Return the pressure on the ready instances of each base model."""
    pools: defaultdict[str, list[Record]] = defaultdict(list)
    for record in scheduler.registry.records.values():
        pools[record.instance.models[0]] += [record] if record.is_ready else []
    return {model: _measure_pool(model, records, scheduler, controller, now) for model, records in pools.items()}


def _measure_pool(model: str, records: Sequence[Record], scheduler: Scheduler, controller: Controller, now: float) -> Pressure:
    queues = [queue for lane, queue in controller.queues.items() if lane.model == model]
    limit = controller.limits.backlog_seconds
    capacity = (limit if limit < math.inf else Limits().max_backlog) * max(
        1, sum(each.instance.role.prefills for each in records)
    )
    prefill = sum(max(0.0, each.backlog.busy_until - now) for each in records) / capacity
    decodes = [_measure_decode(each, scheduler, controller) for each in records if each.instance.role.decodes]
    decode, num_queued = sum(decodes) / max(1, len(decodes)), sum(map(len, queues))
    # Waiting requests count against the pool that holds them up, so that the other one is not scaled with it.
    if prefill >= min(decode, 1.0):
        prefill += sum(queue.prefill_seconds for queue in queues) / capacity
    else:
        decode *= 1 + num_queued / max(1, sum(each.backlog.num_decodes for each in records))
    # A pool without ready instances must not look idle, or an autoscaler would shrink it during an outage.
    if not any(each.instance.role.prefills for each in records):
        prefill = max(prefill, 1.0)
    return Pressure(prefill, decode if decodes else 1.0, num_queued, sum(queue.num_tokens for queue in queues))


def _measure_decode(record: Record, scheduler: Scheduler, controller: Controller) -> float:
    """Return the used fraction of whichever is scarcest: request slots, KV capacity or the TPOT objective."""
    backlog, profile, objective = record.backlog, scheduler.get_profile(record.instance), controller.limits.tpot_objective
    num_requests = backlog.num_decodes + backlog.num_foreign
    num_tokens = backlog.decode_tokens + backlog.num_foreign * profile.prompt_tokens.value
    # The default number of slots belongs to the instance, whichever routers fill them. --max-requests limits only this router.
    num_used_slots = backlog.num_decodes if controller.limits.max_requests else num_requests
    return max(
        num_used_slots * max(1, controller.num_decode_instances) / controller.max_running,
        num_tokens / min(backlog.capacity_tokens, record.instance.max_tokens),
        profile.step.predict(1.0, num_requests, num_tokens) / objective if objective and num_requests else 0.0,
    )
