"""Turns some SGLang fleets into pools of plain servers, which have no ``--disaggregation-mode`` and cannot hand off."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.sim.rollout.plan import FIRST_REQUEST_AT, Event, Settings, draw_shifting_mix

# The slots that keep their roles. A lone one can serve nothing, and must not keep the pool from serving.
_FIXED_SLOTS = {(): 10, ("p0", "d0"): 4, ("p0", "d0", "d1"): 2, ("p0",): 1, ("d0",): 1}


def add_plain_servers(plan, share):
    """Return the plan, with such a pool for that share of SGLang's seeds."""
    rng = Random(f"plain servers {plan.seed}")
    if plan.engine != "sglang" or rng.random() >= share:
        return plan
    [fixed] = rng.choices([*_FIXED_SLOTS], [*_FIXED_SLOTS.values()])
    renamed = {name: name if name in fixed else f"b{number}" for number, name in enumerate(plan.slots)}
    slots = {renamed[name]: (at, _drop_old_plugin(settings)) for name, (at, settings) in plan.slots.items()}
    if not any(name.startswith("b") and at == 0 for name, (at, _) in slots.items()):
        slots[f"b{len(slots)}"] = slots[renamed["d0"]]
    events = []
    for event in plan.events:
        subject = renamed.get(event.subject, event.subject)
        events.append(replace(event, subject=subject, successor=_drop_old_plugin(event.successor)))
    plan = replace(plan, slots=slots, events=tuple(events))
    return _tempt_routers(plan, rng) if rng.random() < 0.2 else plan


def _drop_old_plugin(settings):
    """No earlier release records trails on a plain server."""
    return settings if settings.release == "current" else replace(settings, release="0.3")


def _tempt_routers(plan, rng):
    """Add the traffic and the slow instance for which a pool of vLLM hands off and moves streams."""
    requests = (*plan.requests, *draw_shifting_mix(plan.requests, rng))
    slowdown = Event(FIRST_REQUEST_AT + rng.uniform(2, 7), "slow_down", "busy", 8, Settings())
    return replace(plan, requests=requests, events=(*plan.events, slowdown), step_seconds=0.15, favors_handoffs=True)
