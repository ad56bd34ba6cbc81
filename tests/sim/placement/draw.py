"""Draws a scenario from its seed. Each part has its own random stream, so that turning off a trait changes little else.

A scenario has one model, because models share no instances. The load simulation covers what they share in a router.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from itertools import count
from random import Random

from kvferry.sim.config import Dispatch
from kvferry.sim.model.spec import ClusterSpec, Slowdown
from tests.sim.placement.applications import Application
from tests.sim.placement.engines import draw_engine
from tests.sim.placement.loads import LOADS, draw_phase
from tests.sim.placement.scenario import QUIET, WARM_UP, Phase, Scenario, derive_objectives

# The share of the seeds that have each trait.
TRAITS = {
    "warm": 0.5,
    "quiet": 0.35,
    "routers": 0.35,
    "store": 0.4,
    "speculation": 0.25,
    "samples": 0.2,
    "adapters": 0.2,
    "media": 0.15,
    "tenants": 0.3,
    "slow": 0.2,
    "cold": 0.15,
    "unequal": 0.1,
}
# Large fleets need many requests, so they are rare.
_FLEET_WEIGHTS = {2: 26, 3: 16, 4: 26, 6: 10, 8: 12, 12: 4, 16: 4, 32: 2}


def draw_scenario(seed: int, without: Collection[str] = ()) -> Scenario:
    """Return the scenario of a seed, with the traits in ``without`` turned off."""
    rng = Random(seed)
    traits = [name for name, share in TRAITS.items() if rng.random() < share and name not in without]
    [num_instances] = rng.choices(list(_FLEET_WEIGHTS), list(_FLEET_WEIGHTS.values()))
    num_routers = rng.choice((2, 3))
    deployment, engine = draw_engine(rng, has_speculation="speculation" in traits)
    store_tokens = rng.choice((2, 8)) * engine.kv_tokens
    cluster = ClusterSpec(
        engine=engine,
        num_prefills=0,
        num_decodes=0,
        num_pooled=num_instances,
        nic_bandwidth=rng.choice((25, 100, 100, 400, 400, 1600)) * 1e9 / 8,
        store_tokens=store_tokens if "store" in traits else 0,
    )
    applications = _draw_applications(Random(f"applications {seed}"), cluster, traits)
    spans = _draw_phases(Random(f"phases {seed}"), cluster, applications, traits)
    loaded = [(phase, end) for phase, end in spans if phase.load in LOADS]
    disturbed, end = rng.choice(loaded)
    cluster = _disturb(rng, cluster, traits, disturbed.start, end)
    requests = [request for phase, _ in loaded for request in phase.requests]
    objectives = derive_objectives(engine, requests, rng.choice((3, 5, 10, 30)), rng.choice((2, 3, 5, 8)))
    traits += sorted({each.name for each in applications})
    traits += sorted({phase.load for phase, _ in loaded})
    phases = [phase for phase, _ in spans]
    return Scenario(str(seed), deployment, cluster, phases, objectives, num_routers if "routers" in traits else 1, tuple(traits))


def add_plain_servers(scenario: Scenario, share: float) -> Scenario:
    """Return the scenario. For that share of the seeds, its instances are plain SGLang servers, which cannot hand off."""
    if Random(f"plain servers {scenario.name}").random() >= share:
        return scenario
    cluster = replace(scenario.cluster, cold_starts=())  # SGLang runs its first step before it reports that it is ready.
    return replace(scenario, cluster=cluster, traits=(*scenario.traits, "plain"), dispatch=Dispatch.SGLANG)


def _draw_applications(rng: Random, cluster: ClusterSpec, traits: Collection[str]) -> list[Application]:
    new_keys = count()
    applications = []
    for _ in range(rng.choice((1, 1, 1, 2, 2, 3))):
        num_conversations = rng.choice((4, 12, 32)) * cluster.num_pooled
        applications.append(Application(Random(rng.random()), cluster.engine, traits, new_keys, num_conversations))
    return applications


def _draw_loads(rng: Random, num_instances: int, traits: Collection[str]) -> list[tuple[str, int, float]]:
    """Return each phase's load, number of requests and seed."""
    names = rng.choices(LOADS, (3, 2, 2, 2), k=rng.choice((1, 1, 2, 2, 3)))
    num_requests = round(rng.choice((100, 150, 280)) * math.sqrt(num_instances))
    loads = [(name, num_requests // len(names), rng.random()) for name in names]
    quiet = (QUIET, rng.randint(10, 40), rng.random())
    position = rng.randrange(len(loads))
    if "quiet" in traits:
        loads.insert(position, quiet)
    if "warm" in traits:
        loads.insert(0, (WARM_UP, 50 + 5 * num_instances, rng.random()))
    return loads


def _draw_phases(
    rng: Random, cluster: ClusterSpec, applications: list[Application], traits: Collection[str]
) -> list[tuple[Phase, float]]:
    """Return the phases, each with its estimated end. The mix of applications changes from one to the next."""
    numbers = count()
    spans = []
    start = rng.uniform(2, 4)  # A router is ready only once it has heard from its instances.
    for load, num_requests, seed in _draw_loads(rng, cluster.num_pooled, traits):
        phase_rng = Random(seed)
        weights = [phase_rng.choice((0.05, 1, 3)) for _ in applications]
        senders = phase_rng.choices(applications, weights, k=num_requests)
        requests = [each.draw_request(next(numbers)) for each in senders]
        phase, end = draw_phase(phase_rng, load, cluster, requests, start)
        spans.append((phase, end))
        start = end + phase_rng.choice((0, 0, 10, 150))
    return spans


def _disturb(rng: Random, cluster: ClusterSpec, traits: Collection[str], start: float, end: float) -> ClusterSpec:
    """Make instances differ, from before or during the phase between two times."""
    # A scheduler that breaks ties by name favours the first instance.
    slow, cold, unequal = (rng.choice((cluster.pooled[0], rng.choice(cluster.pooled))) for _ in range(3))
    seconds = end - start
    slows_at = max(0.0, start + rng.uniform(-0.2, 0.5) * seconds)
    slowdown = Slowdown(slow, rng.choice((1.5, 3, 3, 6)), slows_at, slows_at + rng.choice((0.3 * seconds, math.inf)))
    joins_at = max(0.0, start + rng.uniform(-0.1, 0.5) * seconds)
    cold_seconds = rng.choice((3, 15, 15, 30))
    engine = cluster.engine
    eager = replace(engine, step_seconds=engine.step_seconds + 0.015)
    small = replace(engine, max_sequences=max(16, engine.max_sequences // 4), max_batched_tokens=2 * engine.max_batched_tokens)
    other = rng.choice((eager, small))
    if "slow" in traits:
        cluster = replace(cluster, slowdowns=(slowdown,))
    if "cold" in traits:
        cluster = replace(cluster, late_instances=(cold,), grows_at=joins_at, cold_starts=((cold, cold_seconds),))
    if "unequal" in traits:
        cluster = replace(cluster, engines=((unequal, other),))
    return cluster
