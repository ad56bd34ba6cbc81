"""Decides when each request may be placed, from the scheduler's predictions and the operator's limits. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import NamedTuple

from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.fleet.instances import ANY_MODEL
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand
from kvferry.router.scheduling.forecast import Prediction
from kvferry.router.scheduling.scheduler import Scheduler

__all__ = ["REQUESTS_PER_DECODE", "Cause", "Controller", "Entry", "Limits", "Rejection"]

REQUESTS_PER_DECODE = 256

# An instance always gets this many requests, so that a wrong prediction cannot leave it idle.
_MIN_LOAD = 2
# Even a fully cached prompt takes a slot in a batch.
_MIN_COST = 16
# Prefixes that were restored for a whole queue could evict each other before their requests run.
_UPCOMING_PER_PREFILL = 4
_MAX_UPCOMING = 64
_STARVATION_SECONDS = 2.0
_DURATION_SMOOTHING = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The values of the admission options. Times are in seconds, and 0 turns them off."""

    max_requests: int | None = None
    max_queue: int = 0
    max_backlog: float = 2.0
    ttft_objective: float = 0.0
    ttft_objective_tokens: int = 4096
    tpot_objective: float = 0.0
    weights: Mapping[str, float] = field(default_factory=dict)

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


class Cause(Enum):
    FULL = "full"
    TTFT = "ttft"
    TPOT = "tpot"
    TIMEOUT = "timeout"


class Rejection(NamedTuple):
    entry: Entry
    cause: Cause
    retry_seconds: float


class _Lane(NamedTuple):
    """Requests that compete for the same instances. Adapters share the lane of their base model."""

    engine: str
    model: str
    is_aggregated: bool


class Controller:
    """The admission state of one router.

    Call :meth:`submit` for each request, and :meth:`release` when it ends. Call :meth:`admit_next` after each of those and as
    time passes. Place an admitted request before admitting another one, so that predictions include it.
    """

    def __init__(self, scheduler: Scheduler, limits: Limits) -> None:
        self.limits = limits
        self.num_decode_instances = 0
        self.queues: dict[_Lane, TenantQueue] = {}
        self.waiting: dict[Entry, _Lane] = {}
        self.running: dict[Entry, float] = {}  # Maps each running request to its time of admission.
        self._scheduler = scheduler
        self._refused: dict[Entry, float] = {}  # Running requests that found a KV pool full, and since when.
        self._mean_duration = 0.0

    @property
    def max_running(self) -> int:
        return self.limits.max_requests or REQUESTS_PER_DECODE * max(1, self.num_decode_instances)

    def submit(self, entry: Entry, now: float) -> Rejection | None:
        """Move a request to ``running`` or ``waiting``, or reject it. In a full queue, it may displace another tenant's."""
        demand = entry.demand
        is_next = not self.queues or self._find_lane(demand) not in self.queues or not _has_prompt(demand)
        may_run = is_next and len(self.running) < self.max_running and not self._must_wait(demand, now)
        if may_run and not self.limits.ttft_objective:
            self.running[entry] = now
            return None
        if prediction := self._predict(demand, now):
            entry.cost = max(_MIN_COST, prediction.uncached_tokens)
            entry.prefill_seconds = prediction.plan.compute
        lane = self.waiting[entry] = self._find_lane(demand)
        self.queues.setdefault(lane, TenantQueue(self.limits.weights)).add(entry)
        if prediction and self.limits.ttft_objective and (rejection := self._apply_ttft(entry, prediction, now)):
            return rejection
        if may_run:
            self._admit(entry, now)
        if self.waiting and len(self.running) + len(self.waiting) > self.max_running + self.limits.max_queue:
            _, excess = max((queue.find_excess() for queue in self.queues.values()), key=lambda each: (each[0], each[1].arrived))
            return self._reject(excess, Cause.FULL, self._predict_wait(excess))
        return None

    def admit_next(self, now: float) -> Entry | None:
        """Move one request from ``waiting`` to ``running`` if there is capacity for it."""
        if len(self.running) < self.max_running:
            for entry in sorted((queue.peek() for queue in self.queues.values()), key=lambda each: each.arrived):
                if not self._must_wait(entry.demand, now):
                    self._admit(entry, now)
                    return entry
        return None

    def list_upcoming(self) -> Iterator[Entry]:
        """Yield the waiting requests whose turn is near."""
        for queue in self.queues.values():
            num_prefills = len(set(islice(self._list_prefills(queue.peek().demand), _MAX_UPCOMING // _UPCOMING_PER_PREFILL)))
            yield from queue.list_next(_UPCOMING_PER_PREFILL * max(1, num_prefills))

    def expire(self, entry: Entry, now: float) -> Rejection:
        """Reject a waiting request whose deadline has passed."""
        cause = Cause.TTFT if self.limits.ttft_objective else Cause.TIMEOUT
        return self._reject(entry, Cause.TPOT if self._exceeds_tpot(entry.demand, now) else cause, self._predict_wait(entry))

    def release(self, entry: Entry, now: float) -> None:
        """Forget a request in any state."""
        self._refused.pop(entry, None)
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
            return self._reject(entry, Cause.TTFT, excess)
        entry.deadline = min(entry.deadline, now + slack + max(0.0, plan.queue - self.limits.backlog_seconds))
        return None

    def _must_wait(self, demand: Demand, now: float) -> bool:
        if not _has_prompt(demand):
            return False
        if self._exceeds_tpot(demand, now) or (self._refused and self._would_starve_another(demand, now)):
            return True
        if any(self._has_room(record, now) for record in self._list_prefills(demand)):
            return False
        best = self._predict(demand, now)  # No prefill instance has room, but a decode instance may prefill locally.
        return best is not None and not self._has_room(best.plan.record, now)

    def _has_room(self, record: Record, now: float) -> bool:
        return record.load < _MIN_LOAD or record.backlog.busy_until - now < self.limits.backlog_seconds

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
            yield from (record for record in (decodes if demand.aggregated else prefills) if not record.is_paused)

    def _find_lane(self, demand: Demand) -> _Lane:
        registry = self._scheduler.registry
        ready = next(registry.find_ready(demand.model, demand.engine), None)
        record = next(iter(ready[1] if ready else registry.find_standalone(demand.model, demand.engine)), None)
        return _Lane(demand.engine, record.instance.models[0] if record else ANY_MODEL, demand.aggregated)

    def _admit(self, entry: Entry, now: float) -> None:
        self._dequeue(entry, is_served=True)
        self.running[entry] = now

    def _reject(self, entry: Entry, cause: Cause, retry_seconds: float) -> Rejection:
        self._dequeue(entry)
        return Rejection(entry, cause, retry_seconds)

    def _dequeue(self, entry: Entry, *, is_served: bool = False) -> None:
        lane = self.waiting.pop(entry)
        self.queues[lane].remove(entry, is_served=is_served)
        if not self.queues[lane]:
            del self.queues[lane]


def _has_prompt(demand: Demand) -> bool:
    """Return whether a request needs prefill, unlike one that tokenizes text or reads a stored response."""
    return bool(demand.num_tokens or demand.prompt_tokens or demand.prompt_bytes)
