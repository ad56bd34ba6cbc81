"""Decides which instances a policy may choose from: compatibility, cooldowns and earlier failures. Pure."""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from kvferry.router.fleet.blame import Target
from kvferry.router.fleet.records import Record
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.demand import Demand, Failures, has_prompt
from kvferry.types import Role

# Instances per side that one request may fail on, so that a harmful request cannot reach all of them.
_MAX_FAILURES = 3
# This admits every cooldown but that of a paused instance, which is infinite.
_ANY_COOLDOWN = sys.float_info.max


@dataclass(slots=True)
class Candidates:
    """Usable instances with compatible KV formats.

    Attributes:
        prefills: Empty if a decode instance must serve the request alone.
        decodes: Never empty.
        allows_local: Whether each decode instance can run the prefill itself.
        is_beside_pool: The request could also go to a pool of another class.
    """

    prefills: Sequence[Record]
    decodes: Sequence[Record]
    allows_local: bool
    _registry: Registry | None = None
    _avoided: Collection[Target] = ()
    is_beside_pool: bool = False

    @property
    def has_pool(self) -> bool:
        """Whether an instance of the role both could serve the request alone."""
        return self.allows_local and any(each.instance.role is Role.BOTH for each in self.decodes)

    def allows(self, prefill: Record, decode: Record) -> bool:
        """Return whether two of these instances may serve together. A pair can fail although both instances work."""
        if prefill is decode and not (self.allows_local or prefill.instance.role.prefills):
            return False
        if self._registry is None:
            return True
        key = prefill.instance.name, decode.instance.name
        return key not in self._avoided and not self._registry.is_blocked(key)


def mark_beside_pool(classes: list[Candidates]) -> list[Candidates]:
    """Return the classes, each with ``is_beside_pool`` set if they compete with a pool."""
    if len(classes) < 2 or not any(each.has_pool for each in classes):
        return classes
    return [replace(each, is_beside_pool=True) for each in classes]


def prefer_free_slots(classes: list[Candidates]) -> list[Candidates]:
    """Drop the decode instances whose batch is full, or keep the least overfull ones. Return nothing if no batch is full."""
    fills = {}
    has_free_slot = False
    for candidates in classes:
        for record in candidates.decodes:
            load = record.backlog.decodes
            num_requests = load.num_decodes - load.num_distant + load.num_foreign
            if num_requests >= record.batch.num_slots:
                fills[record] = num_requests / record.batch.num_slots
            else:
                has_free_slot = True
    if not fills:
        return []
    # Batches that differ by one request count as equal, so that a conversation can stay with its KV.
    max_fill = 0.0 if has_free_slot else min(fill + 1 / each.batch.num_slots for each, fill in fills.items())
    narrowed = []
    for candidates in classes:
        decodes = tuple(each for each in candidates.decodes if fills.get(each, 0.0) <= max_fill)
        if decodes:
            narrowed.append(replace(candidates, decodes=decodes))
    return narrowed


def find_usable(registry: Registry, demand: Demand, failures: Failures, now: float) -> Iterator[list[Candidates]]:
    """Yield the candidates of each compatibility class, first the preferred ones and then ever less desirable ones."""
    if demand.without_rank:
        failures = replace(failures, excluded=failures.excluded | demand.without_rank)
    if demand.too_short:
        without_short = replace(failures, excluded=failures.excluded | demand.too_short)
        yield from find_usable(registry, replace(demand, too_short=frozenset()), without_short, now)
    if len(failures.decodes) >= _MAX_FAILURES:
        return
    if demand.only:
        if not failures.decodes and (record := registry.records.get(demand.only)):
            yield [Candidates((), (record,), allows_local=True)]
        return
    suspended = registry.ledger.find_suspended(demand.model, now)
    if demand.is_prefill_only:
        prefills = [registry.records[name] for name in registry.list_ready(demand.model, demand.engine, side=0)]
        if available := _prefer_available(prefills, {*failures.decodes, *failures.excluded}, suspended, now):
            yield [Candidates((), available, allows_local=True)]
        return
    if demand.sibling_prefill and not demand.aggregated:
        others = set(registry.list_ready(demand.model, demand.engine, side=0)) - {demand.sibling_prefill}
        yield _combine(registry, demand, failures, suspended | failures.pairs, suspended | others, now, now)
    if not demand.aggregated and len(failures.prefills) < _MAX_FAILURES:
        yield from _find_pairs(registry, demand, failures, suspended, now)
    elif demand.needs_handoff:  # No pair may take it, but an instance that serves alone can.
        for classes in _find_pairs(registry, demand, failures, suspended, now):
            yield [each for each in classes if not each.prefills]
    if demand.needs_handoff:
        return
    if registry.is_changing(demand.model, demand.engine, now) and not registry.serves(demand.model, demand.engine):
        return  # A decode instance is about to load the adapter.
    listed = registry.find_decodes(demand.model, demand.engine)
    excluded = {*failures.decodes, *failures.excluded}
    # An unhealthy instance may have recovered since its last check, so it is better than none.
    for records in ([each for each in listed if each.is_ready], listed):
        if decodes := _prefer_available(records, excluded, suspended, now):
            yield [Candidates((), decodes, allows_local=True)]
    # A paused engine can still tokenize text.
    if not has_prompt(demand) and (paused := _select(listed, excluded, math.inf)):
        yield [Candidates((), paused, allows_local=True)]


def has_alternative(registry: Registry, demand: Demand, excluded: Collection[Target]) -> bool:
    """Return whether ready instances that are neither paused nor ``excluded`` can serve a request."""
    if demand.without_rank:
        excluded = {*excluded, *demand.without_rank}

    def has_usable(records: Iterable[Record]) -> bool:
        return any(each.is_ready and not each.is_paused and each.instance.name not in excluded for each in records)

    if demand.is_prefill_only:
        return has_usable(registry.records[name] for name in registry.list_ready(demand.model, demand.engine, side=0))
    if demand.needs_handoff:
        return any(all(map(has_usable, sides)) for sides in registry.find_ready(demand.model, demand.engine))
    return has_usable(registry.find_decodes(demand.model, demand.engine))


def _find_pairs(
    registry: Registry, demand: Demand, failures: Failures, suspended: set[Target], now: float
) -> Iterator[list[Candidates]]:
    if suspended:
        yield _combine(registry, demand, failures, suspended | failures.pairs, suspended, now, now)
        if not demand.needs_handoff and has_alternative(registry, demand, {*failures.decodes, *failures.excluded, *suspended}):
            return  # A local prefill is better than a suspended instance or pair.
    for avoided in (failures.pairs, ()) if failures.pairs else ((),):
        for max_cooldown in (now, _ANY_COOLDOWN):
            yield _combine(registry, demand, failures, avoided, (), now, max_cooldown)
    if demand.needs_handoff:  # Even a suspect pair is better than none.
        no_prefills = {*failures.prefills, *failures.excluded}
        no_decodes = {*failures.decodes, *failures.excluded}
        yield [
            _build_class(prefills, decodes)
            for senders, receivers in registry.find_ready(demand.model, demand.engine)
            if (prefills := _prefer_available(senders, no_prefills, suspended, now))
            and (decodes := _prefer_available(receivers, no_decodes, suspended, now))
        ]


def _combine(
    registry: Registry,
    demand: Demand,
    failures: Failures,
    avoided: Collection[Target],
    unwanted: Collection[Target],
    now: float,
    max_cooldown: float,
) -> list[Candidates]:
    """Return the classes without ``avoided`` pairs and ``unwanted`` instances. ``max_cooldown`` applies to decode instances."""
    found = []
    excluded = failures.excluded.union(unwanted)
    for senders, receivers in registry.find_ready(demand.model, demand.engine):
        decodes = _select(receivers, {*failures.decodes, *excluded}, max_cooldown)
        if not decodes:
            continue
        if decodes[0].instance.serves_alone:
            found.append(Candidates((), decodes, allows_local=True))
        elif prefills := _select(senders, {*failures.prefills, *excluded}, now):
            allows_local = not demand.needs_handoff
            found.append(Candidates(prefills, decodes, allows_local, registry, avoided))
    return found


def _build_class(prefills: Sequence[Record], decodes: Sequence[Record]) -> Candidates:
    """Return the candidates of a request that decode instances cannot prefill."""
    if decodes[0].instance.serves_alone:
        return Candidates((), decodes, allows_local=True)
    return Candidates(prefills, decodes, allows_local=False)


def _prefer_available(
    records: Iterable[Record], excluded: Collection[str], suspended: Collection[Target], now: float
) -> Sequence[Record]:
    return _select(records, {*excluded, *suspended}, now) or _select(records, excluded, _ANY_COOLDOWN)


def _select(records: Iterable[Record], excluded: Collection[Target], max_cooldown: float) -> Sequence[Record]:
    found = [each for each in records if each.cooldown_until <= max_cooldown]
    return tuple([each for each in found if each.instance.name not in excluded] if excluded else found)
