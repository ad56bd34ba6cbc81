"""Decides when each request may be placed, from the scheduler's predictions and the operator's limits. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from kvferry.router.admission import shedding
from kvferry.router.admission.capacity import Capacity, Headroom
from kvferry.router.admission.lanes import Lanes
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.on_demand import MAX_START_SECONDS
from kvferry.router.admission.queue import Entry, TenantQueue
from kvferry.router.admission.rejections import Cause
from kvferry.router.admission.sessions import Sessions
from kvferry.router.admission.shares import Shares
from kvferry.router.scheduling.demand import Demand, has_prompt
from kvferry.router.scheduling.forecast import Prediction
from kvferry.router.scheduling.scheduler import Scheduler

REQUESTS_PER_DECODE = 256

# Even a fully cached prompt takes a slot in a batch.
_MIN_COST = 16
# Prefixes that were restored for a whole queue could evict each other before their requests run.
_UPCOMING_PER_PREFILL = 4
_MAX_UPCOMING = 64
_DURATION_SMOOTHING = 0.1


class Rejection(NamedTuple):
    entry: Entry
    cause: Cause
    retry_seconds: float


class Controller:
    """The admission state of one router.

    Call :meth:`submit` for each request, and :meth:`release` when it ends. Call :meth:`admit_next` after each of those and as
    time passes. Place an admitted request before admitting another one, so that predictions include it.

    Attributes:
        max_bytes: The router's memory for requests.
        max_open: The number of requests for which it has descriptors.
    """

    def __init__(self, scheduler: Scheduler, limits: Limits) -> None:
        self.max_bytes = math.inf
        self.max_open = math.inf
        self._scheduler = scheduler
        self._capacity = Capacity(scheduler, limits)
        self._lanes = Lanes()
        self._sessions = Sessions(scheduler, self._capacity)
        self._mean_duration = 0.0
        self.on_demand = self._capacity.on_demand
        self.queues = self._lanes.queues
        self.growths = self._lanes.growths
        self.waiting = self._lanes.waiting
        self.running = self._lanes.running

    @property
    def limits(self) -> Limits:
        return self._capacity.limits

    @limits.setter
    def limits(self, value: Limits) -> None:
        self._capacity.limits = value

    @property
    def num_routers(self) -> int:
        return self._capacity.num_routers

    @num_routers.setter
    def num_routers(self, value: int) -> None:
        self._capacity.num_routers = value

    def submit(self, entry: Entry, now: float) -> Rejection | None:
        """Move a request to ``running`` or ``waiting``, or reject it. In a full queue, it may displace another tenant's."""
        demand = entry.demand
        lane = self._capacity.find_lane(demand)
        self._lanes.add(entry, lane, self.limits.weights.get(entry.tenant, 1.0), now)
        self._sessions.note_arrival(demand, now)
        may_defer = self.limits.defers_cold_requests and not self._lanes.shares[entry].is_urgent(entry)
        entry.is_cold = may_defer and self._sessions.is_cold(demand)
        entry.due = math.inf if entry.is_cold else now
        is_next = lane not in self.queues or not has_prompt(demand)
        may_run = is_next and self._pick([entry], now) is entry
        if may_run and not self.limits.ttft_objective:
            self._start(entry, now)
            return None
        if prediction := self._capacity.predict(demand, now):
            entry.cost = max(_MIN_COST, prediction.uncached_tokens)
            entry.prefill_seconds = prediction.plan.compute
        if prediction and not is_next and self._capacity.avoids_queue(prediction, self.queues[lane].peek().demand, now):
            may_run = self._pick([entry], now) is entry
        entry.cold_seconds = self._sessions.predict_cold_seconds(demand)
        if entry.is_cold:
            entry.due = self._sessions.find_due(entry, self.queues.get(lane), now)
        elif may_defer:
            entry.is_resident = self._sessions.is_resident(demand)
        self._lanes.enqueue(entry, lane, self.limits.weights, now)
        if prediction and self.limits.ttft_objective and (rejection := self._apply_ttft(entry, prediction, now)):
            return rejection
        if may_run or self._may_overtake(entry, now):
            self._start(entry, now, has_overtaken=not may_run)
        if queues := self._list_overfull(entry):
            return self._reject_waiting(shedding.find_excess_request(self._lanes, queues), Cause.FULL, now)
        return None

    def shed(self, now: float) -> Rejection | None:
        """Reject a waiting request if memory or descriptors run short. Repeat this after :meth:`submit` until it returns None."""
        if excess := shedding.find_excess_connection(self._lanes, self.max_open):
            return self._reject_waiting(excess, Cause.OPEN_FILES, now)
        if excess := shedding.find_excess_bytes(self._lanes, self.max_bytes):
            return self._reject_waiting(excess, Cause.BYTES, now)
        return None

    def lacks_memory(self, num_bytes: int) -> bool:
        """Return whether a new request of this size would be shed, or else displace another."""
        return shedding.lacks_memory(self._lanes, self.max_bytes, num_bytes)

    def predict_shedding(self, entry: Entry) -> Rejection | None:
        """Return the rejection of a request that is not yet submitted, if it would be the next one to be shed for memory."""
        excess = shedding.find_excess_bytes(self._lanes, self.max_bytes, entry.num_bytes)
        if excess is None or shedding.would_displace(entry, excess):
            return None
        return Rejection(entry, Cause.BYTES, self._predict_wait(excess))

    def admit_next(self, now: float, on_deferred: Callable[[], None] = lambda: None) -> Entry | None:
        """Move one request from ``waiting`` to ``running`` if there is capacity for it.

        If that request has lost its prefix, this defers it instead and calls ``on_deferred``, which should arrange another call.
        A whole queue can lose its prefixes, and deferring it in one call would block the event loop.
        """
        entry = self._pick_next(now)
        if entry and self._defer_if_evicted(entry, now):
            on_deferred()
            return None
        if entry:
            self._start(entry, now)
        return entry

    def find_progress(self, entry: Entry) -> float:
        """Return when an instance that a request waits for was last seen to work."""
        if self.on_demand.awaits_instance(entry.demand):  # Its patience lasts for as long as an instance may take to start.
            return entry.arrived + max(0.0, MAX_START_SECONDS - entry.patience)
        if self.limits.max_requests:  # Requests for any model hold the slots.
            records = list(self._scheduler.registry.records.values())
        else:
            records = [*self._capacity.list_prefills(entry.demand), *self._capacity.list_decodes(entry.demand)]
        return max((each.batch.worked_at for each in records), default=-math.inf)

    def count_deferred(self, now: float) -> int:
        """Return the waiting requests that are held back so that cached sessions can go on."""
        queues = [each for each in self.queues.values() if self._sessions.starts_sessions(each.peek().demand)]
        held = [each for each in queues if self._sessions.would_thrash(each.peek().demand, now)]
        return sum(now < entry.due and self.queues[lane] in held for entry, lane in self.waiting.items())

    def list_shares(self) -> Iterator[tuple[str, Shares]]:
        """Yield each base model with its tenants' shares."""
        return ((model, shares) for (_, model), shares in self._lanes.models.items())

    def list_upcoming(self) -> Iterator[Entry]:
        """Yield the waiting requests whose turn is near."""
        for queue in self.queues.values():
            num_prefills = len(
                set(islice(self._capacity.list_prefills(queue.peek().demand), _MAX_UPCOMING // _UPCOMING_PER_PREFILL))
            )
            yield from queue.list_next(_UPCOMING_PER_PREFILL * max(1, num_prefills))

    def expire(self, entry: Entry, now: float) -> Rejection:
        """Reject a waiting request whose deadline has passed."""
        cause = Cause.TTFT if self.limits.ttft_objective else Cause.TIMEOUT
        if self._capacity.exceeds_tpot(entry.demand, now):
            cause = Cause.TPOT
        return self._reject_waiting(entry, cause, now)

    def release(self, entry: Entry, now: float) -> None:
        """Forget a request in any state."""
        if entry in self.running:
            self._sessions.note_end(entry, self.running[entry], now)
            smoothing = _DURATION_SMOOTHING if self._mean_duration else 1.0
            self._mean_duration += smoothing * (now - self.running[entry] - self._mean_duration)
        self._lanes.remove(entry, now)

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
        num_tokens = demand.prompt_tokens or round(demand.prompt_bytes * profile.tokens_per_byte.value)
        slack = entry.arrived + self.limits.scale_ttft(num_tokens, plan.compute) - now - prediction.ttft
        # A prompt that queues shares its step with later ones, and waits for those too.
        spare_seconds = profile.prefill.predict(0.0, max(0.0, profile.chunk_tokens - plan.uncached_tokens))
        slack -= min(spare_seconds, plan.queue)
        excess = self._predict_prefill_wait(entry) - slack
        if excess > 0 and (plan.record.load or prediction.decode.load):  # On idle instances, a retry would do no better.
            return self._reject(entry, Cause.TTFT, excess, now)
        entry.deadline = min(entry.deadline, now + slack + max(0.0, plan.queue - self.limits.backlog_seconds))
        return None

    def _pick_next(self, now: float) -> Entry | None:
        def rank(entry: Entry) -> tuple[int, bool, float]:
            shares = self._lanes.shares[entry]
            return len(shares.running), shares.exceeds_slots(entry.tenant, self._count_slots(entry)), entry.arrived

        picked = filter(None, (self._pick(queue.list_heads(), now) for queue in self.queues.values()))
        return min(picked, key=rank, default=None)

    def _defer_if_evicted(self, entry: Entry, now: float) -> bool:
        """Defer a request that has lost its prefix in the queue, and return whether it was. That happens to it only once."""
        if not (entry.is_resident and self._sessions.is_evicted(entry.demand)):
            return False
        queue = self._lanes.get_queue(entry)
        entry.is_cold = True
        entry.is_resident = False
        queue.defer(entry, self._sessions.find_due(entry, queue, now))
        return True

    def _pick(self, heads: list[Entry], now: float) -> Entry | None:
        """Return the request that may start now, among the next ones of a lane's tenants in the order of their turns.

        Tenants that hold less than their share of the slots go first. A request is passed over only if it must leave headroom,
        or is deferred.
        """
        first = heads[0]
        shares = self._lanes.shares[first]
        if self._is_at_limit(first):
            return None
        shares.expire(now)
        num_slots = self._count_slots(first)
        blocked: set[Headroom] = set()
        thrashing_costs: dict[str, int] = {}
        for entry in _prefer_within_share(heads, shares, num_slots):
            headroom = self._find_headroom(entry, num_slots, now, is_passing=bool(blocked))
            if headroom in blocked or (now < entry.due and self._would_thrash(entry, thrashing_costs, now)):
                continue
            if not self._capacity.must_wait(entry.demand, headroom, now):
                return entry
            if not any(headroom):
                break
            blocked.add(headroom)
        return None

    def _would_thrash(self, entry: Entry, thrashing_costs: dict[str, int], now: float) -> bool:
        """Return whether no cache has room for a request. ``thrashing_costs`` keeps each model's lowest cost that has had none.

        A request that computes at least as much is not checked, because each check visits all instances.
        """
        model = entry.demand.model
        if entry.cost >= thrashing_costs.get(model, math.inf):
            return True
        if not self._sessions.would_thrash(entry.demand, now):
            return False
        thrashing_costs[model] = entry.cost
        return True

    def _find_headroom(self, entry: Entry, num_slots: float, now: float, *, is_passing: bool) -> Headroom:
        """Return the room that a request must leave. It may take the room that an earlier one leaves only within its share."""
        shares = self._lanes.shares[entry]
        if not (is_passing or (self.limits.has_headroom and shares.needs_headroom(entry.tenant, now))):
            return Headroom()
        return Headroom(shares.exceeds_prefill(entry.tenant, now), shares.exceeds_slots(entry.tenant, num_slots))

    def _may_overtake(self, entry: Entry, now: float) -> bool:
        """Return whether an urgent request goes to full instances, so that their engines can put it first."""
        if not self._lanes.get_queue(entry).is_head(entry) or self._is_at_limit(entry):
            return False
        shares = self._lanes.shares[entry]
        exceeds_share = shares.exceeds_prefill(entry.tenant, now) or shares.exceeds_slots(entry.tenant, self._count_slots(entry))
        return shares.may_overtake(entry, among_own=exceeds_share) and not self._capacity.exceeds_tpot(entry.demand, now)

    def _is_at_limit(self, entry: Entry) -> bool:
        running = self.running if self.limits.max_requests else self._lanes.shares[entry].running
        return len(running) >= self._count_max_running(entry.demand)

    def _count_max_running(self, demand: Demand) -> float:
        """Return ``--max-requests``, or else the limit for one model."""
        if self.limits.max_requests:
            return self.limits.max_requests
        if self.limits.max_queue is None:
            return math.inf
        return REQUESTS_PER_DECODE * max(1, len(set(self._capacity.list_decodes(demand))))

    def _count_slots(self, entry: Entry) -> float:
        """Return the number of running requests that the tenants of a request's model divide, or infinity if it has only one."""
        if self._lanes.shares[entry].num_tenants == 1:
            return math.inf
        num_slots = sum(each.batch.num_slots for each in set(self._capacity.list_decodes(entry.demand)))
        return min(num_slots / self.num_routers, self._count_max_running(entry.demand))

    def _list_overfull(self, entry: Entry) -> list[TenantQueue]:
        """Return the queues of which one must lose a request, because ``entry`` has exceeded ``--max-queue``."""
        max_open = self._count_max_running(entry.demand) + (self.limits.max_queue or 0)
        if self.limits.max_requests:
            return list(self.queues.values()) if len(self._lanes.shares) > max_open else []
        shares = self._lanes.shares[entry]
        if self.limits.max_queue is not None and len(shares.running) + shares.num_waiting > max_open:
            return self._lanes.list_queues(shares)
        return []

    def _predict_wait(self, entry: Entry) -> float:
        return max(self._predict_prefill_wait(entry), self.predict_slot_seconds(len(self.waiting)))

    def _predict_prefill_wait(self, entry: Entry) -> float:
        seconds = self._lanes.get_queue(entry).predict_seconds_ahead(entry)
        return seconds and seconds / self._capacity.count_prefills(entry.demand)

    def _start(self, entry: Entry, now: float, *, has_overtaken: bool = False) -> None:
        self._lanes.start(entry, now, has_overtaken=has_overtaken)
        shares = self._lanes.shares[entry]
        entry.num_waiting = shares.num_waiting * self.num_routers
        entry.max_backlog = self.limits.backlog_seconds
        if entry.is_cold:
            entry.crowded = self._sessions.find_crowded(entry.demand, now)
        entry.has_right_of_way = self.limits.has_headroom and shares.has_right_of_way(entry.tenant, now)
        if shares.num_tenants > 1 and (prediction := self._capacity.predict(entry.demand, now)):
            num_prefills = self._capacity.count_prefills(entry.demand)
            shares.charge_prefill(entry.tenant, prediction.plan.compute * self.num_routers / num_prefills, now)

    def _reject_waiting(self, entry: Entry, cause: Cause, now: float) -> Rejection:
        return self._reject(entry, cause, self._predict_wait(entry), now)

    def _reject(self, entry: Entry, cause: Cause, retry_seconds: float, now: float) -> Rejection:
        self.release(entry, now)
        return Rejection(entry, cause, retry_seconds)


def _prefer_within_share(heads: list[Entry], shares: Shares, num_slots: float) -> Iterator[Entry]:
    beyond_share = []
    for entry in heads:
        if shares.exceeds_slots(entry.tenant, num_slots):
            beyond_share.append(entry)
        else:
            yield entry
    yield from beyond_share
