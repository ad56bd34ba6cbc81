"""Removes an erased tenant's name, counters and recent lookups from a pool's history. Hand-off pools have those too."""

from __future__ import annotations

import asyncio
from functools import partial

from kvferry.common.supervisor import restarting
from kvferry.keys import Namespace
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.order.gate import hash_tenant
from kvferry.kvstore.daemon.order.state import Order


async def erase_history(order: Order, lookups: Lookups) -> None:
    """Apply each new erase of a tenant or of everything, until cancelled. Erases that arrive together take one pass."""
    changed = asyncio.Event()
    order.on_floor.append(changed.set)
    await _follow_erases(order, lookups, changed, _list_erases(order))


@restarting("the erasing of lookup history")
async def _follow_erases(order: Order, lookups: Lookups, changed: asyncio.Event, applied: set[tuple[int | None, int]]) -> None:
    while True:
        changed.clear()
        erases = _list_erases(order)
        if tenants := {tenant for tenant, _ in erases - applied}:
            lookups.forget(partial(_is_among, tenants))
        applied.clear()  # The set outlives a restart.
        applied.update(erases)
        await changed.wait()


def _list_erases(order: Order) -> set[tuple[int | None, int]]:
    """Return each erased tenant with the time of its latest erase. None stands for all tenants."""
    return {(floor.scope.tenant, floor.stamp) for floor in order.floors if not (floor.scope.weights or floor.scope.marker)}


def _is_among(tenants: set[int | None], namespace: Namespace) -> bool:
    return None in tenants or hash_tenant(namespace) in tenants
