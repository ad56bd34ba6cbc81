"""Gives fixed roles to the instances of a drawn scenario. Its traffic stays the same, and the balancer ignores roles."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.sim.placement.loads import Capacity
from tests.sim.placement.scenario import Scenario

FIXED = "fixed-roles"
MIXED = "mixed-roles"


def add_fixed_roles(scenario: Scenario, share: float) -> Scenario:
    """Return the scenario. For that share of the seeds, it has prefill instances, beside decode instances or a pool."""
    rng = Random(f"fixed roles {scenario.name}")
    if rng.random() >= share:
        return scenario
    pool = scenario.cluster
    num_instances = pool.num_pooled
    # An operator chooses the split for the traffic, but only roughly.
    capacity = Capacity(pool, scenario.requests, hit_share=0.6)
    prefill_share = capacity.estimate_prefill_share(len(scenario.requests) / num_instances) * rng.uniform(0.7, 1.4)
    trait = rng.choice((FIXED, MIXED))
    if trait == MIXED:
        prefill_share /= 2  # The pool computes prompts too.
    num_prefills = min(max(1, round(prefill_share * num_instances)), num_instances - 1)
    num_others = num_instances - num_prefills
    num_decodes = num_others if trait == FIXED else rng.choice((0, 0, num_others // 2))
    if pool.late_instances and num_others == 1:  # Until the only one that decodes has joined, nothing could be served.
        return scenario
    cluster = replace(pool, num_prefills=num_prefills, num_decodes=num_decodes, num_pooled=num_others - num_decodes)
    shuffled = rng.sample(list(cluster.roles), num_instances)
    names = dict(zip(pool.pooled, shuffled, strict=True))
    cluster = replace(
        cluster,
        has_decode_stores=True,  # The balancer's instances keep their stores.
        late_instances=tuple(names[name] for name in pool.late_instances),
        engines=tuple((names[name], engine) for name, engine in pool.engines),
        slowdowns=tuple(each._replace(name=names[each.name]) for each in pool.slowdowns),
        cold_starts=tuple((names[name], seconds) for name, seconds in pool.cold_starts),
    )
    return replace(scenario, cluster=cluster, traits=(*scenario.traits, trait))
