"""Measures how close each model's instances are to their limits, for autoscalers. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct

from kvferry.router.admission.controller import REQUESTS_PER_DECODE, Controller
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.sizing import (
    Queued,
    divide_by_instances,
    estimate_cache_use,
    estimate_instances,
    estimate_utilization,
)
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.duties.needs import Needs
from kvferry.router.scheduling.occupancy import measure_occupancy
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

# The recent load only fades. It is rounded to these decimal places, so that an idle pool reaches 0.
_DECIMALS = 2
_GROWTH_DECIMALS = 4
_ROLES = (Role.PREFILL, Role.DECODE, Role.BOTH)


class Pressure(NamedTuple):
    """The load of one model. At a ``prefill`` or ``decode`` value of 1, that pool starts to delay requests.

    Above 1, a value is the capacity that the arrivals need, with a bounded share for the queue.
    Instances of role ``both`` count towards those by their duty. If the model has any, ``both`` is its load as one pool.
    """

    prefill: float
    decode: float
    num_queued: int
    queued_tokens: int
    both: float | None = None


class Load(Struct, array_like=True):
    """Requests on one instance or in one model's queues. ``num_decodes`` of them decode there, with ``decode_tokens``.

    ``growth`` is the rate at which queues grow, in requests per second.
    """

    num_requests: int = 0
    prefill_seconds: float = 0.0
    num_decodes: int = 0
    decode_tokens: float = 0.0
    growth: float = 0.0

    def add(self, other: Load) -> None:
        self.num_requests += other.num_requests
        self.prefill_seconds += other.prefill_seconds
        self.num_decodes += other.num_decodes
        self.decode_tokens += other.decode_tokens
        self.growth += other.growth


class Work(Struct):
    """The unfinished requests of one or more routers. ``sent`` has them by instance, and ``queued`` by model."""

    sent: dict[str, Load] = {}
    queued: dict[str, Load] = {}

    def add(self, other: Work) -> None:
        for name, load in other.sent.items():
            self.sent.setdefault(name, Load()).add(load)
        for model, load in other.queued.items():
            self.queued.setdefault(model, Load()).add(load)

    def get_sent(self, name: str) -> Load:
        return self.sent.get(name) or Load()


def measure_work(records: Iterable[Record], controller: Controller, now: float) -> Work:
    """Return this router's own work."""
    work = Work({each.instance.name: _measure_own(each, now) for each in records if each.load > each.num_mirrored})
    for lane, queue in controller.queues.items():
        work.queued.setdefault(lane.model, Load()).add(Load(len(queue), queue.prefill_seconds))
    for lane, growth in controller.growths.items():
        if rate := round(growth.get(now), _GROWTH_DECIMALS):
            work.queued.setdefault(lane.model, Load()).growth += rate
    return work


def measure_pressure(scheduler: Scheduler, controller: Controller, now: float, others: Work | None = None) -> dict[str, Pressure]:
    """Return the pressure on the ready instances of each base model, given the work of the ``others`` among the routers."""
    others = others or Work()
    registry = scheduler.registry
    # An engine that is still loading may not have named its model.
    named = (each for each in registry.records.values() if each.instance.models[0] or each.is_ready)
    flexible = {each.instance.models[0] for each in named if each.instance.role is Role.BOTH}
    listed = {each.instance.models[0] for each in registry.records.values()}
    pressures = {}
    for model, records in _group_ready(registry).items():
        if model in listed:
            pressures[model] = _measure_pool(model, records, scheduler, controller, others, now, is_flexible=model in flexible)
        else:
            pressures[model] = _measure_absent(model, controller, others, now)
    return pressures


def measure_needed_instances(
    scheduler: Scheduler, controller: Controller, now: float, others: Work | None = None
) -> dict[str, dict[Role, float]]:
    """Return for each base model and role how many instances the load would keep fully busy, or fill with its sessions."""
    needed = {}
    for model, records in _group_ready(scheduler.registry).items():
        load = _sum_queued(model, controller, others or Work(), now)
        num_requests = load.num_requests
        if controller.on_demand.is_wanted(model, now):
            num_requests = max(1, num_requests)
        queued = Queued(num_requests, load.growth)
        needs = _list_needs(records, scheduler)
        ready = Counter(each.instance.role for each in records)
        cache_use = estimate_cache_use(records, scheduler.get_profile(records[0].instance), now) if records else 0.0
        needed[model] = {role: estimate_instances(role, needs, ready, queued, cache_use) for role in _ROLES}
    return needed


def list_scaled_to_zero(controller: Controller, now: float, others: Work | None = None) -> list[str]:
    """Return the base models that have no ready instance on purpose, and for which no request waits."""
    on_demand = controller.on_demand
    bases = set(filter(None, map(on_demand.find_base, on_demand.list_at_zero())))
    return sorted(model for model in bases if not _sum_queued(model, controller, others or Work(), now).num_requests)


def _group_ready(registry: Registry) -> dict[str, list[Record]]:
    """Return the ready instances of each base model, including the models that have no instance."""
    pools: dict[str, list[Record]] = {known.base: [] for known in registry.known_models.values() if not known.is_unloaded}
    for record in registry.records.values():
        ready = pools.setdefault(record.instance.models[0], [])
        if record.is_ready:
            ready.append(record)
    if not registry.is_ready():  # A router that has just started would report an outage.
        for record in registry.records.values():
            if not record.was_probed:
                pools.pop(record.instance.models[0], None)
    return pools


def _sum_queued(model: str, controller: Controller, others: Work, now: float) -> Load:
    queued = measure_work((), controller, now).queued.get(model, Load())
    queued.add(others.queued.get(model, Load()))
    return queued


def _count_own_queued(model: str, controller: Controller) -> tuple[int, int]:
    """Return the requests that wait in this router, and their uncached prompt tokens."""
    queues = [queue for lane, queue in controller.queues.items() if lane.model == model]
    return sum(map(len, queues)), sum(queue.num_tokens for queue in queues)


def _list_needs(records: Sequence[Record], scheduler: Scheduler) -> list[Needs]:
    pools = dict.fromkeys(filter(None, map(scheduler.pools.find, records)))
    return [each.needs for each in pools]


def _measure_absent(model: str, controller: Controller, others: Work, now: float) -> Pressure:
    """Return 1 for every role while requests wait for a model without instances. Otherwise it is idle or retired."""
    pressure = 1.0 if _sum_queued(model, controller, others, now).num_requests else 0.0
    return Pressure(pressure, pressure, *_count_own_queued(model, controller), both=pressure)


def _measure_pool(
    model: str,
    records: Sequence[Record],
    scheduler: Scheduler,
    controller: Controller,
    others: Work,
    now: float,
    *,
    is_flexible: bool,
) -> Pressure:
    loads = {each: _measure_total(each, others.get_sent(each.instance.name), now) for each in records}
    queued = _sum_queued(model, controller, others, now)
    limit = controller.limits.backlog_seconds
    num_prefills = len(_prefer_duty([each for each in records if each.instance.role.prefills], Role.PREFILL))
    capacity = (limit if limit < math.inf else Limits().max_backlog) * max(1, num_prefills)
    prefill = sum(each.prefill_seconds for each in loads.values()) / capacity
    pool = _prefer_duty([each for each in records if each.instance.role.decodes], Role.DECODE)
    decodes = [_measure_decode(each, loads[each], len(pool), scheduler, controller) for each in pool]
    decode = sum(decodes) / max(1, len(decodes))
    both = None
    if is_flexible:
        num_running = sum(each.num_decodes for each in loads.values())
        both = _measure_whole(records, scheduler, decode, queued.num_requests / max(1, len(records), num_running))
    # Waiting requests count against the pool that holds them up, so that the other one is not scaled with it.
    if prefill >= min(decode, 1.0):
        prefill += queued.prefill_seconds / capacity
    else:
        decode *= 1 + queued.num_requests / max(1, sum(each.num_decodes for each in loads.values()))
    # A pool without ready instances must not look idle, or an autoscaler would shrink it during an outage.
    if not num_prefills:
        prefill = max(prefill, 1.0)
    prefill = _limit_overload(prefill, Role.PREFILL, records, scheduler, queued)
    decode = _limit_overload(decode, Role.DECODE, records, scheduler, queued) if decodes else 1.0
    if both is not None:
        both = _limit_overload(both, Role.BOTH, records, scheduler, queued)
    return Pressure(prefill, decode, *_count_own_queued(model, controller), both)


def _limit_overload(pressure: float, role: Role, records: Sequence[Record], scheduler: Scheduler, queued: Load) -> float:
    """Lower a pressure above 1 to what the arrivals need, because waiting requests add up for as long as an overload lasts."""
    ready = Counter(each.instance.role for each in records)
    needs = _list_needs(records, scheduler)
    utilization = estimate_utilization(role, needs, ready, Queued(queued.num_requests, queued.growth))
    return min(pressure, max(1.0, round(utilization, _DECIMALS)))


def _prefer_duty(records: list[Record], duty: Role) -> list[Record]:
    """Leave out the instances that have the other duty, unless all have it. Those then do both kinds of work."""
    return [each for each in records if each.duty in (None, duty)] or records


def _measure_whole(records: Sequence[Record], scheduler: Scheduler, decode: float, queue_ratio: float) -> float:
    """Return the part of the ready instances that the recent load takes, plus the waiting requests per running one."""
    ready = Counter(each.instance.role for each in records)
    if not ready[Role.BOTH]:
        return 1.0 + queue_ratio
    pools = list(dict.fromkeys(filter(None, map(scheduler.pools.find, records))))
    prefill_need = sum(each.needs.load.prefill for each in pools)
    decode_need = sum(each.needs.load.decode for each in pools)
    utilization = divide_by_instances(Role.BOTH, prefill_need, decode_need, ready)
    if not any(each.has_duties for each in pools):  # Another policy may not fill the batches evenly.
        utilization = max(utilization, decode)
    return round(utilization, _DECIMALS) + queue_ratio


def _measure_own(record: Record, now: float) -> Load:
    prefills = record.backlog.prefills
    decodes = record.backlog.decodes
    num_own = record.load - record.num_mirrored
    own_share = num_own / record.load if record.load else 1.0
    foreign_seconds = prefills.get_foreign_seconds(now)
    seconds = prefills.busy_until - now - foreign_seconds - prefills.get_mirrored_seconds(now)
    if record.instance.role.decodes:  # On a decode instance, this time is local prefills, whose end no router sees.
        seconds += own_share * foreign_seconds
    num_decodes = decodes.num_decodes - decodes.num_mirrored_decodes
    return Load(num_own, max(0.0, seconds), num_decodes, decodes.decode_tokens - decodes.mirrored_tokens)


def _measure_total(record: Record, others: Load, now: float) -> Load:
    """Return an instance's whole load, including the requests that it counts, but that no router has reported."""
    decodes = record.backlog.decodes
    load = _measure_own(record, now)
    load.add(others)
    num_unknown = max(0, decodes.num_foreign - max(0, others.num_requests - record.num_mirrored))
    if num_unknown and record.instance.role.decodes:
        load.num_decodes += num_unknown
    elif num_unknown:
        load.prefill_seconds += record.backlog.prefills.get_foreign_seconds(now) * num_unknown / decodes.num_foreign
    return load


def _measure_decode(record: Record, load: Load, num_instances: int, scheduler: Scheduler, controller: Controller) -> float:
    """Return the used fraction of whichever is scarcest: request slots, KV capacity or the TPOT objective."""
    decodes = record.backlog.decodes
    profile = scheduler.get_profile(record.instance)
    objective = controller.limits.tpot_objective
    max_requests = controller.limits.max_requests
    occupancy = measure_occupancy(record, profile)
    if occupancy.max_sequences == math.inf and not max_requests:
        occupancy = occupancy._replace(max_sequences=REQUESTS_PER_DECODE)
    # Other routers have reported these in their totals, but neither as flights nor through the engine.
    num_unseen = max(0, load.num_decodes - decodes.num_decodes - decodes.num_foreign)
    unseen_tokens = 0.0 if decodes.num_foreign else max(0.0, load.decode_tokens - decodes.decode_tokens)
    unseen_tokens += num_unseen * profile.output_tokens.value / 2
    num_sequences = (occupancy.num_sequences + num_unseen) / record.num_ranks
    step = profile.predict_step(num_sequences, (occupancy.context_tokens + unseen_tokens) / record.num_ranks)
    # The slots belong to the instance, whichever routers fill them. --max-requests limits only this router.
    num_own = decodes.num_decodes - decodes.num_mirrored_decodes
    return max(
        occupancy.measure_fill(num_unseen, unseen_tokens),
        num_own * num_instances / (max_requests or math.inf),
        step / profile.tokens_per_step.value / objective if objective and load.num_decodes else 0.0,
    )
