"""Decides which instances a suspect must avoid, so that a crash tells it from the other suspects. Pure.

Routers cannot wait for each other, so each one tries its suspects on its own share of the instances.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import NamedTuple

from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.candidates import has_alternative
from kvferry.router.scheduling.demand import Demand, Failures
from kvferry.types import Role


class Separation(NamedTuple):
    """The instances to avoid, and whether the remaining ones are free of this router's suspects."""

    excluded: set[str]
    is_complete: bool


def separate(
    registry: Registry, demand: Demand, failures: Failures, num_suspects: Mapping[str, int], router: tuple[int, int], now: float
) -> Separation:
    """Leave a request the instances with the fewest suspects that can serve it.

    Args:
        num_suspects: The suspects that are at a critical point, by instance.
        router: This router's index, and the number of routers.
    """
    suspended = registry.ledger.find_suspended(demand.model, now)
    unusable = {*failures.prefills, *failures.decodes, *failures.excluded, *suspended}
    prefills = _list_usable(registry, demand, 0, now) - unusable
    decodes = _list_usable(registry, demand, 1, now) - unusable
    sides = [prefills] if demand.is_prefill_only else [decodes] if demand.aggregated else [prefills, decodes]
    usable = prefills | decodes
    for names in (_take_share(registry, usable, *router), usable):
        for max_suspects in sorted({num_suspects.get(name, 0) for name in names}):
            allowed = {name for name in names if num_suspects.get(name, 0) <= max_suspects}
            excluded = registry.records.keys() - allowed
            keeps_sides = all(side & allowed for side in sides if side)
            pairs = product(prefills & allowed, decodes & allowed)
            can_pair = not demand.needs_handoff or any(not (key in suspended or registry.is_blocked(key)) for key in pairs)
            if keeps_sides and can_pair and has_alternative(registry, demand, excluded):
                return Separation(excluded, is_complete=not max_suspects)
    return Separation(set(), is_complete=True)  # Only last resorts are left.


def _list_usable(registry: Registry, demand: Demand, side: int, now: float) -> set[str]:
    ready = registry.list_ready(demand.model, demand.engine, side)
    return {name for name in ready if registry.records[name].cooldown_until <= now}


def _take_share(registry: Registry, names: set[str], index: int, num_routers: int) -> set[str]:
    """Deal each role's instances out to the routers. If there are too few, several routers get the same one."""
    share: set[str] = set()
    for role in Role:
        members = sorted(name for name in names if registry.records[name].instance.role is role)
        if members:
            share.update(members[index % len(members) :: num_routers])
    return share
