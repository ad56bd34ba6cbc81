"""Groups the ready instances into pools, and keeps their needs and duties current. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from kvferry.router.estimates.engines import Profile
from kvferry.router.estimates.fits import FADE_SECONDS, MIN_CLEAR_RATIO
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.duties.needs import Needs
from kvferry.router.scheduling.duties.roster import describe_duty, explain_isolation
from kvferry.types import Role

_UPDATE_SECONDS = 0.5
# A large fleet is updated less often, to bound the router's time.
_MAX_INSTANCES_PER_SECOND = 256
_MAX_CHANGES = 4096
# Without an objective, the dashboard and the metrics compare TPOT with this multiple of an idle instance's. It bounds nothing.
_REFERENCE_SLOWDOWN = 3.5


class DutyChange(NamedTuple):
    """An instance got or lost a duty at the time ``at`` of the router's clock."""

    at: float
    name: str
    duty: Role | None
    reason: str


@dataclass(slots=True, eq=False)
class Pool:
    """The ready instances of one model that can hand off to each other.

    Attributes:
        tpot_objective: In seconds. It is the operator's, or else derived from the model's step time for display.
        prefills_on_decodes: Placement also uses instances with the fixed role of decode for prefills.
    """

    model: str
    records: list[Record]
    needs: Needs = field(default_factory=Needs)
    tpot_objective: float = 0.0
    has_duties: bool = False
    prefills_on_decodes: bool = False

    def find_slow(self, now: float) -> dict[Record, float]:
        """Return the instances whose own timings show them to be slower than their role's others, and by what factor."""
        slow: dict[Record, float] = {}
        for role in Role:
            speeds = {each: each.backlog.speed for each in self.records if each.instance.role is role}
            prefills = {each: speed.get_slowdown(now) for each, speed in speeds.items() if speed.times_prefills(now)}
            steps = {each: speed.get_step_slowdown(now) for each, speed in speeds.items() if speed.times_steps(now)}
            # Decode steps are the better witness, because they are many and alike.
            slow |= {each: factor for each, factor in _find_outliers(prefills).items() if each not in steps or len(steps) == 1}
            slow |= _find_outliers(steps)
        return slow


class Pools:
    """The pools of one router.

    Attributes:
        changes: The latest changes of duty, oldest first.
    """

    def __init__(
        self,
        registry: Registry,
        get_profile: Callable[[Instance], Profile],
        *,
        tpot_objective: float,
        has_duties: bool,
        prefills_on_decodes: bool,
    ) -> None:
        self.pools: list[Pool] = []
        self.changes: deque[DutyChange] = deque(maxlen=_MAX_CHANGES)
        self.has_duties = False
        self._registry = registry
        self._get_profile = get_profile
        self._tpot_objective = tpot_objective
        self._names_duties = has_duties
        self._prefills_on_decodes = prefills_on_decodes
        self._by_record: dict[Record, Pool] = {}
        self._updated_at = -math.inf

    def find(self, record: Record) -> Pool | None:
        return self._by_record.get(record)

    def update(self, now: float) -> None:
        """Measure the pools and name their duties, unless that was done a moment ago."""
        seconds = now - self._updated_at
        if seconds < max(_UPDATE_SECONDS, len(self._registry.records) / _MAX_INSTANCES_PER_SECOND):
            return
        self._updated_at = now
        seconds = seconds if seconds < math.inf else _UPDATE_SECONDS
        retention = math.exp(-seconds / FADE_SECONDS)
        self._regroup()
        duties: dict[Record, tuple[Role, str]] = {}
        for pool in self.pools:
            instance = pool.records[0].instance
            profile = self._get_profile(instance)
            idle_tpot = profile.fixed_step_seconds / profile.tokens_per_step.value
            pool.tpot_objective = self._tpot_objective or _REFERENCE_SLOWDOWN * idle_tpot
            pool.needs.update(pool.records, profile, self._tpot_objective, seconds, now)
            is_vllm = instance.kv_format.engine == VLLM
            pool.prefills_on_decodes = self._prefills_on_decodes and is_vllm
            flexible = [each for each in pool.records if is_vllm and self._names_duties and each.instance.role is Role.BOTH]
            pool.has_duties = bool(flexible)
            for record in flexible:
                record.is_isolated = bool(explain_isolation(record))
                record.backlog.handoffs.num_recent_handoffs *= retention
                record.backlog.handoffs.num_recent_responses *= retention
                duties[record] = describe_duty(record)
        self.has_duties = bool(duties)
        for record in self._registry.records.values():
            duty, reason = duties.get(record, (None, "It is not ready, is paused, or has a fixed role."))
            if record.duty is not duty:
                record.duty = duty
                record.duty_since = now
                self.changes.append(DutyChange(now, record.instance.name, duty, reason))

    def _regroup(self) -> None:
        """Find the current pools. Each continues the one to which most of its instances belonged."""
        usable = (each for each in self._registry.records.values() if each.is_ready and not each.is_paused)
        unclaimed = set(self.pools)
        self.pools = []
        for records in _group_compatible(usable):
            earlier = [pool for each in records if (pool := self._by_record.get(each)) in unclaimed]
            pool = max(dict.fromkeys(earlier), key=earlier.count, default=None) or Pool(records[0].instance.models[0], records)
            unclaimed.discard(pool)
            pool.records = records
            self.pools.append(pool)
        self._by_record = {record: pool for pool in self.pools for record in pool.records}


def _find_outliers(slowdowns: dict[Record, float]) -> dict[Record, float]:
    typical = median_low(slowdowns.values()) if slowdowns else 1.0
    return {each: factor / typical for each, factor in slowdowns.items() if factor >= MIN_CLEAR_RATIO * typical}


def _group_compatible(records: Iterable[Record]) -> list[list[Record]]:
    groups: dict[tuple[str, str], list[list[Record]]] = {}
    for record in records:
        kv_format = record.instance.kv_format
        known = groups.setdefault((kv_format.engine, record.instance.models[0]), [])
        group = next((each for each in known if _is_compatible(each[0].instance.kv_format, kv_format)), None)
        if group is None:
            known.append([record])
        else:
            group.append(record)
    return [group for known in groups.values() for group in known]


def _is_compatible(one: KvFormat, other: KvFormat) -> bool:
    if one.is_local or other.is_local:
        return one.is_local == other.is_local
    return one is other or not one.find_mismatch(other)
