"""Puts an item in a calm fleet, and requires a peer to find it long before the next periodic report."""

from __future__ import annotations

import asyncio
from functools import partial

from tests.sim.store.fleet.contract import Item
from tests.sim.store.fleet.plan import ROOMY_BLOCKS

_REPORT_SECONDS = 0.05  # for one call to the directory
_IDLE_SECONDS = 3.0  # after which every sidecar reports a write at once


async def check_new_item_is_found(world):
    writers = [each for each in world.list_clients() if each.host.settings.pool_blocks >= ROOMY_BLOCKS]
    if not (world.is_calm and writers):
        return
    writer = world.random.choice(writers)
    item = Item(writer.tenant, writer.place.model, "new", world.calls.make_tags(3) if world.plan.has_chains else [])
    readers = [each for each in world.list_clients() if each.owns(item) and each.place != writer.place]
    if not readers:
        return
    await asyncio.sleep(_IDLE_SECONDS)
    await world.run_calls([(writer, partial(world.calls.put, num_blocks=3), item)], 0.0)
    await asyncio.sleep(_REPORT_SECONDS)
    await world.run_calls([(world.random.choice(readers), partial(world.calls.get, media={}), item)], 0.0)
