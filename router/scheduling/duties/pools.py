"""Groups the ready instances into pools, and keeps their needs and duties current. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvferry.router.fleet.instances import VLLM, Instance
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.duties.moves import choose_target
from kvferry.router.scheduling.duties.needs import Needs
from kvferry.router.scheduling.duties.objective import StepEstimate
from kvferry.router.scheduling.duties.obstacles import Stranded, explain_isolation
from kvferry.router.scheduling.duties.roster import Roster
from kvferry.router.scheduling.estimates.engines import Profile
from kvferry.types import Role

_UPDATE_SECONDS = 0.5
# A large fleet is updated less often, to bound the router's time.
_MAX_INSTANCES_PER_SECOND = 256
_MAX_CHANGES = 4096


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
        tpot_objective: In seconds. It is the operator's, or else derived from the model's step time.
        partial_models: The adapters and aliases that only some of its instances have.
        prefills_on_decodes: Placement also uses instances with the fixed role of decode for prefills.
    """

    model: str
    records: list[Record]
    needs: Needs = field(default_factory=Needs)
    roster: Roster = field(default_factory=Roster)
    tpot_objective: float = 0.0
    has_duties: bool = False
    step_estimate: StepEstimate = field(default_factory=StepEstimate)
    stranded: Stranded = field(default_factory=Stranded)
    partial_models: Container[str] = ()
    prefills_on_decodes: bool = False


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
        assigns_duties: bool,
        prefills_on_decodes: bool,
    ) -> None:
        self.pools: list[Pool] = []
        self.changes: deque[DutyChange] = deque(maxlen=_MAX_CHANGES)
        self.has_duties = False
        self._registry = registry
        self._get_profile = get_profile
        self._tpot_objective = tpot_objective
        self._assigns_duties = assigns_duties
        self._prefills_on_decodes = prefills_on_decodes
        self._by_record: dict[Record, Pool] = {}
        self._updated_at = -math.inf

    def find(self, record: Record) -> Pool | None:
        return self._by_record.get(record)

    def find_min_decode_fraction(self, record: Record, model: str) -> float:
        """Return the fraction of a model's instances that its streams must be able to use, whatever their duties are."""
        pool = self._by_record.get(record)
        if pool is None or model not in pool.partial_models:
            return 0.0
        return sum(each.is_decoding for each in pool.records) / len(pool.records)

    def choose_target(self, source: Record, num_tokens: float, allowed: Container[Record] | None = None) -> Record | None:
        """Return the instance of its pool to which a stream of ``num_tokens`` can move, among those that are ``allowed``."""
        pool = self._by_record.get(source)
        records = [each for each in pool.records if allowed is None or each in allowed] if pool else []
        return choose_target(source, num_tokens, records, self._get_profile(source.instance))

    def update(self, now: float) -> None:
        """Measure the pools and assign duties, unless that was done a moment ago."""
        seconds = now - self._updated_at
        if seconds < max(_UPDATE_SECONDS, len(self._registry.records) / _MAX_INSTANCES_PER_SECOND):
            return
        self._updated_at = now
        seconds = seconds if seconds < math.inf else _UPDATE_SECONDS
        self._regroup()
        duties: dict[Record, tuple[Role, str]] = {}
        for pool in self.pools:
            instance = pool.records[0].instance
            profile = self._get_profile(instance)
            steps = pool.step_estimate.update(profile, self._tpot_objective, seconds)
            pool.tpot_objective = steps.objective
            pool.needs.update(pool.records, profile, steps, seconds, now)
            pool.prefills_on_decodes = self._prefills_on_decodes and instance.kv_format.engine == VLLM
            if self._assigns_duties and instance.kv_format.engine == VLLM:
                assigned = self._assign(pool, now)
                duties |= assigned
                pool.has_duties = bool(assigned)
        self.has_duties = bool(duties)
        for record in self._registry.records.values():
            duty, reason = duties.get(record, (None, "It is not ready, is paused, or has a fixed role."))
            if record.duty is not duty:
                record.duty = duty
                record.duty_since = now
                self.changes.append(DutyChange(now, record.instance.name, duty, reason))

    def _assign(self, pool: Pool, now: float) -> dict[Record, tuple[Role, str]]:
        """Return the duty of each instance of role ``both``, and why. The roster divides those whose hand-offs can work."""
        duties = {}
        for record in pool.records:
            reason = explain_isolation(record) if record.instance.role is Role.BOTH else ""
            record.is_isolated = bool(reason)
            if reason:
                duties[record] = Role.DECODE, reason
        connected = [each for each in pool.records if not each.is_isolated]
        assigned = pool.roster.assign(connected, pool.needs, now) if connected else {}
        duties |= {record: (duty, pool.roster.reason) for record, duty in assigned.items()}
        for record in pool.stranded.find(connected, assigned, self._registry.is_blocked, now):
            duties[record] = Role.DECODE, "Its hand-offs to all instances that decode are suspended."
        return duties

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
            pool.partial_models = _find_partial_models(records)
            self.pools.append(pool)
        self._by_record = {record: pool for pool in self.pools for record in pool.records}


def _find_partial_models(records: Iterable[Record]) -> set[str]:
    first, *others = (set(models) for models in {each.instance.models for each in records})
    return first.union(*others) - first.intersection(*others)


def _group_compatible(records: Iterable[Record]) -> list[list[Record]]:
    groups: dict[tuple[str, str], list[list[Record]]] = {}
    for record in records:
        kv_format = record.instance.kv_format
        known = groups.setdefault((kv_format.engine, record.instance.models[0]), [])
        group = next((each for each in known if not each[0].instance.kv_format.find_mismatch(kv_format)), None)
        if group is None:
            known.append([record])
        else:
            group.append(record)
    return [group for known in groups.values() for group in known]
