"""Adds fatal requests, lost nodes and retrying clients to some plans."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.sim.rollout.plan import Event, Fatal, Plan, Request, Settings


def add_crashes(plan):
    rng = Random(f"crashes {plan.seed}")
    themes = {_keep: 80, _add_retries: 5, _add_fatal_request: 6, _draw_fatal_request_alone: 6, _draw_node_loss: 3}
    [theme] = rng.choices([*themes], [*themes.values()])
    return theme(plan, rng)


def build_stream(number, at, max_tokens):
    text = " ".join(["0", "0", *[str(number)] * 8])
    return Request(f"r{number}", at, text, max_tokens, 0.8, True, 1, False, True, None, (), 0.0)


def build_fleet(engine, slots, num_routers, requests, events=(), seed=0):
    """Return a plan with equal instances and no other trouble, in which only a fatal request may fail."""
    return Plan(
        seed=seed,
        engine=engine,
        routers=(0.0,) * num_routers,
        slots=dict.fromkeys(slots, (0.0, Settings())),
        is_discovered=True,
        keeps_urls=True,
        has_states=False,
        step_seconds=0.04,
        requests=tuple(requests),
        events=tuple(events),
        spares_bystanders=True,
    )


def repeat(request, delays):
    """Return a request, and the retries that its client sends after these delays as long as it fails."""
    tries = [request]
    for number, delay in enumerate(delays, 1):
        tries.append(replace(request, name=f"{request.name}.{number}", at=delay, cuts=(), retry_of=tries[-1].name))
    return tries


def _keep(plan, _):
    return plan


def _add_retries(plan, rng):
    requests = []
    for request in plan.requests:
        requests += repeat(request, rng.choices((0, 0, 0.5, 4), k=3 if request.fatal else 1))
    return replace(plan, requests=tuple(requests))


def _add_fatal_request(plan, rng):
    first, *others = plan.requests
    # Without a trail, a router counts the tokens of only some streams, and a resumed one starts at token 0 for its engine.
    has_trails = all(settings.release != "0.3" and not settings.drops_headers for _, settings in plan.slots.values())
    fatal = _draw_fatal(rng, ("prompt", "step", "token") if has_trails else ("prompt",))
    return _add_retries(replace(plan, requests=(replace(first, fatal=fatal), *others)), rng)


def _draw_fatal(rng, triggers=("prompt", "step", "token")):
    return Fatal(rng.choice(triggers), rng.choice((1, 2, 8, 8, 15)), rng.random() < 0.5, rng.choice((3, 8, 30)))


def _draw_fatal_request_alone(plan, rng):
    plan = _draw_fleet(plan, rng)
    culprit = replace(build_stream(99, rng.uniform(3, 3.5), 40), fatal=_draw_fatal(rng), streams=rng.random() < 0.7)
    culprit = replace(culprit, fatal=culprit.fatal._replace(restart_seconds=30))
    # The same body is harmless for another tenant, as it can be with another cache.
    twin = replace(culprit, name=f"{culprit.name}.twin", at=0.0, fatal=None, tenant="other", retry_of=culprit.name)
    plan = _add_retries(replace(plan, requests=(*plan.requests, culprit)), rng)
    return replace(plan, requests=(*plan.requests, twin))


def _draw_node_loss(plan, rng):
    """Kill the two instances of a node, not quite at once."""
    plan = _draw_fleet(plan, rng)
    at = rng.uniform(3, 4)
    events = [Event(at + rng.uniform(0, 0.2), "kill", slot, 30, Settings()) for slot in rng.sample([*plan.slots], 2)]
    return replace(plan, events=tuple(events))


def _draw_fleet(plan, rng):
    """Draw a fleet that can lose any two instances. After losing one, it has an instance of each role for every router."""
    size = rng.choice((3, 4))
    is_pool = rng.random() < 0.4 if plan.engine == "vllm" else plan.has_pool
    roles = "b" if is_pool else "pd"
    slots = [f"{role}{number}" for role in roles for number in range(size)]
    streams = [build_stream(number, rng.uniform(2.5, 3.5), rng.randint(25, 45)) for number in range(rng.randint(5, 9))]
    requests = [replace(each, streams=rng.random() < 0.8) for each in streams]
    return build_fleet(plan.engine, slots, rng.choice((1, 2, size - 1)), requests, seed=plan.seed)
