"""Crashes a sidecar in the middle of an erase. The fleet's usual checks then demand that the erase is finished all the same."""

from __future__ import annotations

import asyncio
from contextvars import Context
from random import Random

_ODDS = 0.35
# A sidecar's sweeps take between a few steps of its event loop and a few hundred.
_MAX_STEPS = (10, 40, 160)
_SWEEP_SECONDS = 1.0


async def crash_during_erase(world):
    """Perhaps erase something, and crash a sidecar a few steps after it has recorded that. The world must recover next."""
    features = world.plan.features
    random = Random(f"erase crash {world.plan.seed} {world.loop.time()}")
    hosts = [each for each in world.hosts if each.is_up and each.sidecar is not None]
    if "erase" not in features or not hosts or ("erase_crashes" not in features and random.random() >= _ODDS):
        return
    host = random.choice(hosts)
    process = host.process
    order = host.sidecar._order
    is_armed = True

    def crash():
        reports = [report(floor) for floor in order.floors for report in order.reporters]
        unfinished = sorted({each.tier for each in reports if not each.is_done})
        world.log(f"{host.name} crashes during an erase, with these tiers unfinished: {unfinished}")
        Context().run(host.crash)

    def start_countdown():
        nonlocal is_armed
        if is_armed:
            is_armed = False
            process.interrupt_after(random.randint(1, random.choice(_MAX_STEPS)), crash)

    world.is_calm = False
    host.is_disturbed = True
    order.on_floor.append(start_countdown)
    await world.traffic.erase()
    await asyncio.sleep(_SWEEP_SECONDS)
    is_armed = False
