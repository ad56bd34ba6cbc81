"""Fills the directory. Peers must still find what is new, the holder must say so, and all is found again once there is room."""

from __future__ import annotations

import asyncio
from functools import partial

from tests.sim.store.fleet.contract import Item
from tests.sim.store.fleet.plan import ROOMY_BLOCKS

_NUM_OLD_VALUES = 6
_SETTLE_SECONDS = 3.0
_MAKE_ROOM_SECONDS = 8.0  # Each refused report costs a second, and the next announcement takes two.


async def fill_directory(world):
    """Leave the directory full until the world recovers."""
    clients = world.list_clients()
    if "full_directory" not in world.plan.features or not clients:
        return
    directory = world.machine.directory
    world.log("the directory fills up")
    writer = world.random.choice(clients)
    directory.full_since = world.loop.time()
    if world.is_calm and writer.host.settings.pool_blocks >= ROOMY_BLOCKS:
        await _check_new_item(world, writer)
    world.is_calm = False
    directory.max_placements = directory.num_placements // world.random.choice((1, 2, 1000))


async def make_room(world):
    """Lift the limit, and wait for the sidecars to try again. Their delay is at most as long as the directory has been full."""
    directory = world.machine.directory
    if directory.max_placements is not None:
        directory.max_placements = None
        await asyncio.sleep(world.loop.time() - directory.full_since)


async def _check_new_item(world, writer):
    directory = world.machine.directory
    create_item = partial(Item, writer.tenant, writer.place.model)
    name = f"at {world.loop.time()}"
    put_small = partial(world.calls.put, num_blocks=1)
    old_items = [create_item(f"old {number} {name}") for number in range(_NUM_OLD_VALUES)]
    await world.run_calls([(writer, put_small, each) for each in old_items], 0.0)
    await asyncio.sleep(_SETTLE_SECONDS)
    directory.max_placements = directory.num_placements
    item = create_item(f"new {name}", world.calls.make_tags(9) if world.plan.has_chains else [])
    await world.run_calls([(writer, world.calls.put, item)], 0.0)
    await asyncio.sleep(_MAKE_ROOM_SECONDS)
    # Another pool may have withdrawn enough keys meanwhile. Then nothing is announced, and nothing may be missing.
    is_announced = any("full" in node.report_error for node in await directory.nodes())
    wanted = [item] if is_announced else [item, *old_items]
    readers = [each for each in world.list_clients() if each.owns(item) and each.place != writer.place]
    get = partial(world.calls.get, media={})
    await world.run_calls([(reader, get, each) for reader in readers[:1] for each in wanted], 0.0)
