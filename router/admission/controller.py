"""Decides when each request may be placed, from the scheduler's predictions and the operator's limits. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import NamedTuple

from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.admission.rejections import Cause
from kvferry.router.admission.room import exceeds_slow_start, has_decode_room, has_prefill_room
from kvferry.router.admission.shares import Shares
from kvferry.router.fleet.instances import ANY_MODEL, REFERENCE
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.forecast import Prediction
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

__all__ = ["REQUESTS_PER_DECODE", "Cause", "Controller", "Entry", "Limits", "Rejection"]

REQUESTS_PER_DECODE = 256

# Even a fully cached prompt takes a slot in a batch.
_MIN_COST = 16
# Prefixes that were restored for a whole queue could evict each other before their requests run.
_UPCOMING_PER_PREFILL = 4
_MAX_UPCOMING = 64
_STARVATION_SECONDS = 2.0
# A busy instance can miss a health check. Its batch counts for this long after its last work, so that the queue stays in place.
_UNREADY_SECONDS = 30.0
_DURATION_SMOOTHING = 0.1
# Waiting requests leave the rest of the router's memory and descriptors free. Only its body says whose a request is, so it must
# be read before it can displace another tenant's.
_MAX_FILL = 7 / 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The values of the admission options. Times are in seconds, and 0 turns them off.

    Attributes:
        has_headroom: A tenant beyond its share leaves room for the others, and a model that has not been timed starts slowly.
    """

    max_requests: int | None = None
    max_queue: int | None = None
    max_backlog: float = 2.0
    ttft_objective: float = 0.0
    ttft_objective_tokens: int = 4096
    tpot_objective: float = 0.0
    weights: Mapping[str, float] = field(default_factory=dict)
    has_headroom: bool = True

    @property
    def backlog_seconds(self) -> float:
        """The most work to queue at an instance.

        The other half of the TTFT objective is for waiting in the router's fair queue.
        """
        return min(self.max_backlog, self.ttft_objective / 2 or math.inf) or math.inf

    def scale_ttft(self, num_tokens: int, prefill_seconds: float) -> float:
        """Return a prompt's TTFT objective. If its prefill alone takes longer, the objective bounds only its other delays."""
        objective = self.ttft_objective * max(1.0, num_tokens / self.ttft_objective_tokens)
        return objective + prefill_seconds if prefill_seconds >= objective else objective


class Rejection(NamedTuple):
    entry: Entry
    cause: Cause
    retry_seconds: float


class _Lane(NamedTuple):
    """Requests that compete for the same instances. Adapters share the lane of their base model."""

    engine: str
    model: str
    is_aggregated: bool


class _Headroom(NamedTuple):
    """On which instances a request must leave room for other tenants."""

    prefill: bool = False
    decode: bool = False


class Controller:
    """The admission state of one router.

    Call :meth:`submit` for each request, and :meth:`release` when it ends. Call :meth:`admit_next` after each of those and as
    time passes. Place an admitted request before admitting another one, so that predictions include it.

    Attributes:
        max_bytes: The router's memory for requests.
        max_open: The number of requests for which it has descriptors.
    """

    def __init__(self, scheduler: Scheduler, limits: Limits) -> None:
        self.limits = limits
        self.num_decode_instances = 0
        self.num_routers = 1
        self.max_bytes = math.inf
        self.max_open = math.inf
        self.queues: dict[_Lane, TenantQueue] = {}
        self.waiting: dict[Entry, _Lane] = {}
        self.running: dict[Entry, float] = {}  # Maps each running request to its time of admission.
        self._scheduler = scheduler
        self._refused: dict[Entry, float] = {}  # Running requests that found a KV pool full, and since when.
        self._mean_duration = 0.0
        self._models: dict[tuple[str, str], Shares] = {}  # By engine and base model.
        self._shares: dict[Entry, Shares] = {}  # Those of each open request's model.

    @property
    def max_running(self) -> int:
        return self.limits.max_requests or REQUESTS_PER_DECODE * max(1, self.num_decode_instances)

    def submit(self, entry: Entry, now: float) -> Rejection | None:
        """Move a request to ``running`` or ``waiting``, or reject it. In a full queue, it may displace another tenant's."""
        demand = entry.demand
        lane = self._find_lane(demand)
        shares = self._get_shares(lane, now)
        shares.add(entry, self.limits.weights.get(entry.tenant, 1.0), now)
        self._shares[entry] = shares
        is_next = lane not in self.queues or not _has_prompt(demand)
        may_run = is_next and self._pick([entry], now) is entry
        if may_run and not self.limits.ttft_objective:
            self._start(entry, now)
            return None
        if prediction := self._predict(demand, now):
            entry.cost = max(_MIN_COST, prediction.uncached_tokens)
            entry.prefill_seconds = prediction.plan.compute
        self.waiting[entry] = lane
        self.queues.setdefault(lane, TenantQueue(self.limits.weights)).add(entry)
        if prediction and self.limits.ttft_objective and (rejection := self._apply_ttft(entry, prediction, now)):
            return rejection
        if may_run or self._may_overtake(entry, now):
            self._admit(entry, now, has_overtaken=not may_run)
        if queues := self._list_overfull(entry):
            return self._reject_excess(queues, Cause.FULL, now)
        return None

    def shed(self, now: float) -> Rejection | None:
        """Reject a waiting request if memory or descriptors run short. Repeat this after :meth:`submit` until it returns None."""
        if not self.waiting:
            return None
        if len(self._shares) > _MAX_FILL * self.max_open:
            return self._reject_excess([max(self.queues.values(), key=len)], Cause.OPEN_FILES, now)
        if excess := self._find_excess_bytes(0):
            return self._reject(excess, Cause.BYTES, self._predict_wait(excess), now)
        return None

    def predict_shedding(self, entry: Entry) -> Rejection | None:
        """Return the rejection of a request that is not yet submitted, if it would be the next one to be shed for memory."""
        excess = self._find_excess_bytes(entry.num_bytes)
        if excess is None or excess.tenant != entry.tenant or excess.priority > entry.priority:
            return None
        if excess.demand.model != entry.demand.model:
            return None
        return Rejection(entry, Cause.BYTES, self._predict_wait(excess))

    def admit_next(self, now: float) -> Entry | None:
        """Move one request from ``waiting`` to ``running`` if there is capacity for it."""

        def rank(entry: Entry) -> tuple[int, bool, float]:
            shares = self._shares[entry]
            return len(shares.running), shares.exceeds_slots(entry.tenant, self._count_slots(entry)), entry.arrived

        picked = filter(None, (self._pick(queue.list_heads(), now) for queue in self.queues.values()))
        entry = min(picked, key=rank, default=None)
        if entry:
            self._admit(entry, now)
        return entry

    def find_progress(self, entry: Entry) -> float:
        """Return when an instance that a request waits for was last seen to work."""
        if self.limits.max_requests:  # Requests for any model hold the slots.
            records = list(self._scheduler.registry.records.values())
        else:
            records = [*self._list_prefills(entry.demand), *self._list_decodes(entry.demand)]
        return max((each.batch.worked_at for each in records), default=-math.inf)

    def list_shares(self) -> Iterator[tuple[str, Shares]]:
        """Yield each base model with its tenants' shares."""
        return ((model, shares) for (_, model), shares in self._models.items())

    def list_upcoming(self) -> Iterator[Entry]:
        """Yield the waiting requests whose turn is near."""
        for queue in self.queues.values():
            num_prefills = len(set(islice(self._list_prefills(queue.peek().demand), _MAX_UPCOMING // _UPCOMING_PER_PREFILL)))
            yield from queue.list_next(_UPCOMING_PER_PREFILL * max(1, num_prefills))

    def expire(self, entry: Entry, now: float) -> Rejection:
        """Reject a waiting request whose deadline has passed."""
        cause = Cause.TTFT if self.limits.ttft_objective else Cause.TIMEOUT
        if self._exceeds_tpot(entry.demand, now):
            cause = Cause.TPOT
        return self._reject(entry, cause, self._predict_wait(entry), now)

    def release(self, entry: Entry, now: float) -> None:
        """Forget a request in any state."""
        self._refused.pop(entry, None)
        if shares := self._shares.pop(entry, None):
            shares.remove(entry, now)
        if entry in self.waiting:
            self._dequeue(entry)
        elif entry in self.running:
            smoothing = _DURATION_SMOOTHING if self._mean_duration else 1.0
            self._mean_duration += smoothing * (now - self.running.pop(entry) - self._mean_duration)

    def note_pool_full(self, entry: Entry, now: float) -> None:
        """Report that a running request got no KV blocks. If that lasts, smaller ones wait until :meth:`note_allocated`."""
        self._refused.setdefault(entry, now)

    def note_allocated(self, entry: Entry) -> None:
        self._refused.pop(entry, None)

    def predict_slot_seconds(self, num_requests: int) -> float:
        """Return the time until ``num_requests`` have finished, by Little's law."""
        return self._mean_duration * num_requests / max(1, len(self.running))

    def _apply_ttft(self, entry: Entry, prediction: Prediction, now: float) -> Rejection | None:
        """Reject a request that would miss its objective, or else limit its wait to what the objective leaves."""
        plan = prediction.plan
        demand = entry.demand
        profile = self._scheduler.get_profile(prediction.decode.instance)
        if not profile.prefill.num_samples:  # No prefill has been timed yet, so the prediction is too rough to reject a request.
            return None
        num_tokens = demand.prompt_tokens or demand.num_tokens or round(demand.prompt_bytes * profile.tokens_per_byte.value)
        slack = entry.arrived + self.limits.scale_ttft(num_tokens, plan.compute) - now - prediction.ttft
        excess = self._predict_prefill_wait(entry) - slack
        if excess > 0 and (plan.record.load or prediction.decode.load):  # On idle instances, a retry would do no better.
            return self._reject(entry, Cause.TTFT, excess, now)
        entry.deadline = min(entry.deadline, now + slack + max(0.0, plan.queue - self.limits.backlog_seconds))
        return None

    def _pick(self, heads: list[Entry], now: float) -> Entry | None:
        """Return the request that may start now, among the next ones of a lane's tenants in the order of their turns.

        Tenants that hold less than their share of the slots go first. A request is passed over only if it must leave headroom.
        """
        first = heads[0]
        shares = self._shares[first]
        if self._is_at_limit(first):
            return None
        shares.expire(now)
        num_slots = self._count_slots(first)
        blocked: set[_Headroom] = set()
        for entry in _prefer_within_share(heads, shares, num_slots):
            headroom = self._find_headroom(entry, num_slots, now)
            if headroom in blocked:
                continue
            if not self._must_wait(entry.demand, headroom, now):
                return entry
            if not any(headroom):
                break
            blocked.add(headroom)
        return None

    def _find_headroom(self, entry: Entry, num_slots: float, now: float) -> _Headroom:
        shares = self._shares[entry]
        if not (self.limits.has_headroom and shares.needs_headroom(entry.tenant, now)):
            return _Headroom()
        return _Headroom(shares.exceeds_prefill(entry.tenant, now), shares.exceeds_slots(entry.tenant, num_slots))

    def _may_overtake(self, entry: Entry, now: float) -> bool:
        """Return whether an urgent request goes to full instances, so that their engines can put it first."""
        if not self.queues[self.waiting[entry]].is_head(entry) or self._is_at_limit(entry):
            return False
        shares = self._shares[entry]
        exceeds_share = shares.exceeds_prefill(entry.tenant, now) or shares.exceeds_slots(entry.tenant, self._count_slots(entry))
        return shares.may_overtake(entry, among_own=exceeds_share) and not self._exceeds_tpot(entry.demand, now)

    def _is_at_limit(self, entry: Entry) -> bool:
        running = self.running if self.limits.max_requests else self._shares[entry].running
        return len(running) >= self._count_max_running(entry.demand)

    def _count_max_running(self, demand: Demand) -> float:
        """Return ``--max-requests``, or else the limit for one model. The reference engine reports no batch size."""
        if self.limits.max_requests:
            return self.limits.max_requests
        if self.limits.max_queue is None and demand.engine != REFERENCE:
            return math.inf
        return REQUESTS_PER_DECODE * max(1, len(set(self._list_decodes(demand))))

    def _count_slots(self, entry: Entry) -> float:
        """Return the number of running requests that the tenants of a request's model divide, or infinity if it has only one."""
        if self._shares[entry].num_tenants == 1:
            return math.inf
        num_slots = sum(each.batch.num_slots for each in set(self._list_decodes(entry.demand)))
        return min(num_slots / self.num_routers, self._count_max_running(entry.demand))

    def _find_excess_bytes(self, num_new_bytes: int) -> Entry | None:
        """Return the last waiting request of the model and tenant that hold the most memory, if memory runs short."""
        num_bytes = num_new_bytes + sum(each.num_bytes for each in self._models.values())
        if not self.waiting or num_bytes <= _MAX_FILL * self.max_bytes:
            return None
        largest = max((each for each in self._models.values() if each.num_waiting), key=lambda each: each.num_bytes)
        tenant = largest.find_largest()
        tails = filter(None, (queue.get_tail(tenant) for queue in self._list_queues(largest)))
        return max(tails, key=lambda each: (each.priority, each.arrived))

    def _list_overfull(self, entry: Entry) -> list[TenantQueue]:
        """Return the queues of which one must lose a request, because ``entry`` has exceeded ``--max-queue``."""
        max_open = self._count_max_running(entry.demand) + (self.limits.max_queue or 0)
        if self.limits.max_requests:
            return list(self.queues.values()) if len(self._shares) > max_open else []
        shares = self._shares[entry]
        if self.limits.max_queue is not None and len(shares.running) + shares.num_waiting > max_open:
            return self._list_queues(shares)
        return []

    def _must_wait(self, demand: Demand, headroom: _Headroom, now: float) -> bool:
        if not _has_prompt(demand):
            return False
        if self._exceeds_tpot(demand, now) or (self._refused and self._would_starve_another(demand, now)):
            return True
        if not self.limits.max_backlog:
            return False
        return not (self._can_decode(demand, headroom, now) and self._can_prefill(demand, headroom, now))

    def _can_decode(self, demand: Demand, headroom: _Headroom, now: float) -> bool:
        """Return whether a decode instance has room. Without any, placement waits for one or names what is missing."""
        num_prefills = len(self._scheduler.registry.list_ready(demand.model, demand.engine, side=0))

        def has_room(record: Record) -> bool:
            profile = self._scheduler.get_profile(record.instance)
            return has_decode_room(record, profile, self.num_routers, num_prefills=num_prefills, leaves_headroom=headroom.decode)

        if next(self._list_decodes(demand), None):
            return any(map(has_room, self._list_decodes(demand)))
        unready = self._scheduler.registry.find_standalone(demand.model, demand.engine)
        recent = [each for each in unready if now - each.batch.worked_at < _UNREADY_SECONDS]
        return not recent or any(map(has_room, recent))

    def _can_prefill(self, demand: Demand, headroom: _Headroom, now: float) -> bool:
        def has_room(record: Record) -> bool:
            profile = self._scheduler.get_profile(record.instance)
            if self.limits.has_headroom and exceeds_slow_start(record, profile):
                return False
            max_seconds = self.limits.backlog_seconds
            return has_prefill_room(record, profile, max_seconds, self.num_routers, now, leaves_headroom=headroom.prefill)

        if any(map(has_room, self._list_prefills(demand))):
            return True
        best = self._predict(demand, now)  # No prefill instance has room, but a decode instance may prefill locally.
        return best is None or has_room(best.plan.record)

    def _exceeds_tpot(self, demand: Demand, now: float) -> bool:
        best = self._predict(demand, now) if self.limits.tpot_objective else None
        if best is None or not best.decode.load or not self._scheduler.get_profile(best.decode.instance).step.num_samples:
            return False
        return best.tpot > self.limits.tpot_objective

    def _would_starve_another(self, demand: Demand, now: float) -> bool:
        starved = (entry.demand for entry, since in self._refused.items() if now - since >= _STARVATION_SECONDS)
        return any(other.model == demand.model and other.num_tokens > demand.num_tokens for other in starved)

    def _predict(self, demand: Demand, now: float) -> Prediction | None:
        return self._scheduler.estimate(demand, now) if _has_prompt(demand) else None

    def _predict_wait(self, entry: Entry) -> float:
        return max(self._predict_prefill_wait(entry), self.predict_slot_seconds(len(self.waiting)))

    def _predict_prefill_wait(self, entry: Entry) -> float:
        seconds = self.queues[self.waiting[entry]].predict_seconds_ahead(entry)
        return seconds and seconds / max(1, len(set(self._list_prefills(entry.demand))))

    def _list_prefills(self, demand: Demand) -> Iterator[Record]:
        for prefills, decodes in self._scheduler.registry.find_ready(demand.model, demand.engine):
            records = decodes if demand.aggregated else _prefer_prefill_duty(prefills)
            yield from (record for record in records if not record.is_paused)

    def _list_decodes(self, demand: Demand) -> Iterator[Record]:
        """Yield the instances that placement would choose from: those that have a prefill instance, or else any."""
        registry = self._scheduler.registry
        groups = [decodes for _, decodes in registry.find_ready(demand.model, demand.engine)]
        for group in groups or [registry.find_standalone(demand.model, demand.engine)]:
            yield from (record for record in group if record.is_ready and not record.is_paused)

    def _list_queues(self, shares: Shares) -> list[TenantQueue]:
        return [queue for lane, queue in self.queues.items() if self._models[lane.engine, lane.model] is shares]

    def _get_shares(self, lane: _Lane, now: float) -> Shares:
        key = lane.engine, lane.model
        if key not in self._models:
            for shares in self._models.values():
                shares.expire(now)
            self._models = {model: shares for model, shares in self._models.items() if shares.num_tenants}
            self._models[key] = Shares()
        return self._models[key]

    def _find_lane(self, demand: Demand) -> _Lane:
        registry = self._scheduler.registry
        ready = next(registry.find_ready(demand.model, demand.engine), None)
        record = next(iter(ready[1] if ready else registry.find_standalone(demand.model, demand.engine)), None)
        return _Lane(demand.engine, record.instance.models[0] if record else ANY_MODEL, demand.aggregated)

    def _admit(self, entry: Entry, now: float, *, has_overtaken: bool = False) -> None:
        self._dequeue(entry, is_served=True)
        self._start(entry, now, has_overtaken=has_overtaken)

    def _start(self, entry: Entry, now: float, *, has_overtaken: bool = False) -> None:
        self.running[entry] = now
        shares = self._shares[entry]
        shares.start(entry, has_overtaken=has_overtaken)
        entry.has_right_of_way = self.limits.has_headroom and shares.has_right_of_way(entry.tenant, now)
        if shares.num_tenants > 1 and (prediction := self._predict(entry.demand, now)):
            num_prefills = max(1, len(set(self._list_prefills(entry.demand))))
            shares.charge_prefill(entry.tenant, prediction.plan.compute * self.num_routers / num_prefills, now)

    def _reject_excess(self, queues: list[TenantQueue], cause: Cause, now: float) -> Rejection:
        tails = chain.from_iterable(queue.list_tails() for queue in queues)
        excess = max(tails, key=lambda each: (self._shares[each].weigh_requests(each.tenant), each.arrived))
        return self._reject(excess, cause, self._predict_wait(excess), now)

    def _reject(self, entry: Entry, cause: Cause, retry_seconds: float, now: float) -> Rejection:
        self.release(entry, now)
        return Rejection(entry, cause, retry_seconds)

    def _dequeue(self, entry: Entry, *, is_served: bool = False) -> None:
        lane = self.waiting.pop(entry)
        self.queues[lane].remove(entry, is_served=is_served)
        if not self.queues[lane]:
            del self.queues[lane]


def _prefer_within_share(heads: list[Entry], shares: Shares, num_slots: float) -> Iterator[Entry]:
    beyond_share = []
    for entry in heads:
        if shares.exceeds_slots(entry.tenant, num_slots):
            beyond_share.append(entry)
        else:
            yield entry
    yield from beyond_share


def _prefer_prefill_duty(records: Iterable[Record]) -> Iterable[Record]:
    """Leave out the instances whose duty is to decode, unless all have that duty. Their queues are empty but not free."""
    if all(each.duty is Role.DECODE for each in records):
        return records
    return (each for each in records if each.duty is not Role.DECODE)


def _has_prompt(demand: Demand) -> bool:
    """Return whether a request needs prefill, unlike one that tokenizes text or reads a stored response."""
    return bool(demand.num_tokens or demand.prompt_tokens or demand.prompt_bytes)
