"""Decides whether a model's instances can take another request now. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import filterfalse
from typing import NamedTuple

from kvferry.router.admission.lanes import Lane
from kvferry.router.admission.limits import Limits
from kvferry.router.admission.on_demand import OnDemand
from kvferry.router.admission.room import (
    Room,
    awaits_first_timing,
    exceeds_slow_start,
    has_room,
    measure_decode_room,
    measure_prefill_room,
)
from kvferry.router.fleet.instances import ANY_MODEL
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.demand import Demand, has_prompt
from kvferry.router.scheduling.forecast import Prediction
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

# A busy instance can miss a health check. Its batch counts for this long after its last work, so that the queue stays in place.
_UNREADY_SECONDS = 30.0


class Headroom(NamedTuple):
    """On which instances a request must leave room for other tenants."""

    prefill: bool = False
    decode: bool = False


class Capacity:
    """The instances as admission sees them."""

    def __init__(self, scheduler: Scheduler, limits: Limits) -> None:
        self.limits = limits
        self.num_routers = 1
        self.on_demand = OnDemand(scheduler.registry)
        self._scheduler = scheduler

    def must_wait(self, demand: Demand, headroom: Headroom, now: float) -> bool:
        if self.on_demand.awaits_instance(demand):
            return True
        if not has_prompt(demand):
            return False
        best = self.predict(demand, now) if self.limits.tpot_objective else None
        if self._misses_tpot(best):
            return True
        if not self.limits.max_backlog:
            return False
        return not (self._can_decode(demand, headroom, now) and self._can_prefill(demand, headroom, best, now))

    def _can_decode(self, demand: Demand, headroom: Headroom, now: float) -> bool:
        """Return whether a decode instance has room. Without any, placement waits for one or names what is missing."""
        num_prefills = len(self._scheduler.registry.list_ready(demand.model, demand.engine, side=0))

        def measure(record: Record) -> Room:
            profile = self._scheduler.get_profile(record.instance)
            return measure_decode_room(record, profile, num_prefills=num_prefills, leaves_headroom=headroom.decode)

        if next(self.list_decodes(demand), None):
            return has_room(map(measure, self.list_decodes(demand)), self.num_routers)
        unready = self._scheduler.registry.find_decodes(demand.model, demand.engine)
        recent = [each for each in unready if now - each.batch.worked_at < _UNREADY_SECONDS]
        return not recent or has_room(map(measure, recent), self.num_routers)

    def _can_prefill(self, demand: Demand, headroom: Headroom, best: Prediction | None, now: float) -> bool:
        """Return whether an instance has room for the prefill. ``best`` is the best option, if that is already known."""

        def measure(record: Record) -> Room:
            profile = self._scheduler.get_profile(record.instance)
            if self.limits.has_headroom and exceeds_slow_start(record, profile, now):
                return Room(is_free=False)
            max_seconds = self.limits.backlog_seconds
            if self.limits.has_headroom and not profile.prefill.num_samples:
                max_seconds /= 2  # The first guess may be too low, and a slow start sees no prefill that does not stream.
            return measure_prefill_room(record, profile, max_seconds, now, leaves_headroom=headroom.prefill)

        if has_room(map(measure, self._list_unprotected(demand)), self.num_routers):
            return True
        if not self._may_prefill_elsewhere(demand):
            return False
        best = best or self.predict(demand, now)
        return best is None or has_room([measure(best.plan.record)], self.num_routers)

    def _is_protected(self, record: Record) -> bool:
        """Return whether placement may keep any number of prompts off a pooled instance, whose queue is then not free.

        A TPOT objective has that effect, and so have first predictions that underrate the queues of the other instances.
        """
        if record.instance.role is not Role.BOTH or not record.backlog.decodes.num_decodes + record.backlog.decodes.num_foreign:
            return False
        if self.limits.tpot_objective:
            return True
        return self.limits.has_headroom and awaits_first_timing(self._scheduler.get_profile(record.instance))

    def _list_unprotected(self, demand: Demand) -> Iterator[Record]:
        return filterfalse(self._is_protected, self.list_prefills(demand))

    def _may_prefill_elsewhere(self, demand: Demand) -> bool:
        """Return whether placement may also compute a prompt on a protected instance, or on one of the role decode."""
        prefills = set(self._list_unprotected(demand))
        return not prefills or not prefills.issuperset(self.list_decodes(demand))

    def avoids_queue(self, prediction: Prediction, first: Demand, now: float) -> bool:
        """Return whether a request would run on a protected instance alone, while the ``first`` in the queue waits for another.

        An agent's short turn then need not wait for other conversations' long prompts.
        """
        record = prediction.plan.record
        if record is not prediction.decode or not self._is_protected(record):
            return False
        ahead = self.predict(first, now)
        if ahead is None or ahead.plan.record is record or self._misses_tpot(ahead):
            return False
        return self._can_decode(first, Headroom(decode=True), now)

    def exceeds_tpot(self, demand: Demand, now: float) -> bool:
        return bool(self.limits.tpot_objective) and self._misses_tpot(self.predict(demand, now))

    def _misses_tpot(self, best: Prediction | None) -> bool:
        if best is None or not best.decode.load or not self._scheduler.get_profile(best.decode.instance).step.num_samples:
            return False
        return best.tpot > self.limits.tpot_objective

    def predict(self, demand: Demand, now: float) -> Prediction | None:
        return self._scheduler.estimate(demand, now) if has_prompt(demand) else None

    def list_prefills(self, demand: Demand) -> Iterator[Record]:
        for prefills, decodes in self._scheduler.registry.find_ready(demand.model, demand.engine):
            records = decodes if demand.aggregated else prefills
            yield from (record for record in records if not record.is_paused)

    def list_decodes(self, demand: Demand) -> Iterator[Record]:
        """Yield the instances that placement would choose from: those that have a prefill instance, or else any."""
        registry = self._scheduler.registry
        groups = [decodes for _, decodes in registry.find_ready(demand.model, demand.engine)]
        for group in groups or [registry.find_decodes(demand.model, demand.engine)]:
            yield from (record for record in group if record.is_ready and not record.is_paused)

    def find_lane(self, demand: Demand) -> Lane:
        registry = self._scheduler.registry
        ready = next(registry.find_ready(demand.model, demand.engine), None)
        record = next(iter(ready[1] if ready else registry.find_decodes(demand.model, demand.engine)), None)
        base = self.on_demand.find_base(demand.model) or (record.instance.models[0] if record else ANY_MODEL)
        return Lane(demand.engine, base, demand.aggregated)

    def count_prefills(self, demand: Demand) -> int:
        """Return the number of instances that share a request's prefill load, which is at least 1."""
        return max(1, len(set(self.list_prefills(demand))))
