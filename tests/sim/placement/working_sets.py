"""Draws agents that take turns, whose prompts together take from half of one cache to several times all caches."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count, islice
from random import Random

from kvferry.sim.model.cache import KvCache
from kvferry.sim.model.spec import ClosedLoop, ClusterSpec, Request
from tests.sim.placement.engines import draw_engine
from tests.sim.placement.scenario import WARM_UP, Phase, Scenario, derive_objectives

RANGES = ("one cache", "half of all", "all caches", "twice all", "more")
"""What a working set fits into."""
EXCESSIVE_RANGES = RANGES[-2:]
INDEPENDENT = "independent"
"""The trait of agents that do not wait for each other, so that a router can choose which go first."""

_START = 3.0
_NUM_WARM_UP_ROUNDS = 3
_NUM_MEASURED_ROUNDS = 5
_MAX_AGENTS = 96  # This keeps a run short. The agents then have longer prompts.
# Each agent is a client of its own. That is as likely as each of the three limits under which one client sends their turns.
_INDEPENDENT_SHARE = 1 / 4


@dataclass(frozen=True)
class Agents:
    """Agents that each send one turn in a round. The lengths are means, in tokens.

    Attributes:
        own_tokens: What a first turn has besides the ``shared_tokens`` of the system prompt.
        new_tokens: What each later turn adds to the previous one and its output.
        num_turns: After about this many, an agent starts a new conversation.
        max_open: The requests that may be open at once.
        spread: Lengths and think times vary by this part of their means.
    """

    number: int
    shared_tokens: int
    own_tokens: int
    new_tokens: int
    output_tokens: int
    num_turns: float = math.inf
    max_open: int = 1
    think_seconds: float = 0.0
    spread: float = 0.0

    def draw_rounds(self, rng: Random, num_rounds: int, block_tokens: int) -> list[list[Request]]:
        new_keys = count()
        system = tuple(islice(new_keys, self.shared_tokens // block_tokens))
        opening = Request(0, _START, self.shared_tokens, 0, system, loop=ClosedLoop(0, self.max_open))
        numbers = count()
        rounds = []
        turns: list[Request | None] = [None] * self.number
        for _ in range(num_rounds):
            requests = [self._draw_turn(rng, opening, each, new_keys, block_tokens) for each in turns]
            requests = [replace(each, number=next(numbers)) for each in requests]
            rounds.append(requests)
            turns = list(requests)
        return rounds

    def _draw_turn(
        self, rng: Random, opening: Request, previous: Request | None, new_keys: Iterator[int], block_tokens: int
    ) -> Request:
        def vary(mean: float) -> float:
            return mean * rng.uniform(1 - self.spread, 1 + self.spread)

        if previous is None or rng.random() * self.num_turns < 1:
            keys = opening.keys
            length = opening.num_prompt_tokens + round(vary(self.own_tokens))
        else:
            keys = previous.keys + previous.output_keys
            length = previous.num_kv_tokens + round(vary(self.new_tokens))
        num_output = math.ceil(vary(self.output_tokens))
        keys += tuple(islice(new_keys, length // block_tokens - len(keys)))
        return replace(
            opening,
            num_prompt_tokens=length,
            num_output_tokens=num_output,
            keys=keys,
            output_keys=tuple(islice(new_keys, (length + num_output) // block_tokens - len(keys))),
            after=previous.number if previous else None,
            think_seconds=vary(self.think_seconds),
        )


def draw_working_set(seed: int) -> Scenario:
    """Return the scenario of a seed. The ranges, with and without a shared prompt, are about equally likely."""
    rng = Random(f"working set {seed}")
    num_instances = rng.choice((2, 3, 4, 4, 6, 8))
    deployment, engine = draw_engine(rng, has_speculation=False)
    engine = replace(engine, kv_tokens=min(engine.kv_tokens, rng.choice((128, 256)) * 1024))
    store_tokens = rng.choice((0, 0, 2)) * engine.kv_tokens
    cluster = ClusterSpec(
        engine=engine,
        num_prefills=0,
        num_decodes=0,
        num_pooled=num_instances,
        nic_bandwidth=rng.choice((25, 100, 400)) * 1e9 / 8,
        store_tokens=store_tokens,
    )
    half = max(1.0, num_instances / 2)
    bounds = 0.5, 1.0, half, num_instances, 2 * num_instances, 4 * num_instances
    index = rng.randrange(len(RANGES))
    num_tokens = rng.uniform(bounds[index], bounds[index + 1]) * get_cache_tokens(cluster)
    agents = _draw_agents(rng, num_tokens, engine.kv_tokens, num_instances)
    if Random(f"independent agents {seed}").random() < _INDEPENDENT_SHARE:
        agents = replace(agents, max_open=agents.number)
    rounds = agents.draw_rounds(rng, _NUM_WARM_UP_ROUNDS + _NUM_MEASURED_ROUNDS, engine.block_tokens)
    scenario = build_scenario(str(seed), deployment, cluster, agents, rounds, _NUM_WARM_UP_ROUNDS)
    return replace(scenario, num_routers=rng.choice((1, 1, 2, 3)))


def get_cache_tokens(cluster: ClusterSpec) -> int:
    """Return the size of one instance's cache. A store has a copy of what its engine caches."""
    return max(cluster.engine.kv_tokens, cluster.store_tokens)


def _draw_agents(rng: Random, num_tokens: float, kv_tokens: int, num_instances: int) -> Agents:
    """Return agents whose own tokens add up to about ``num_tokens`` once they have grown."""
    number = min(_MAX_AGENTS, round(num_tokens / kv_tokens * rng.choice((6, 10, 16))))
    own_tokens = min(0.85 * num_tokens / number, kv_tokens / 4)
    number = round(0.85 * num_tokens / own_tokens)
    return Agents(
        number,
        shared_tokens=round(rng.choice((0, rng.choice((0.2, 0.6, 1.5)))) * min(own_tokens, kv_tokens / 8)),
        own_tokens=round(own_tokens),
        new_tokens=round(rng.choice((0.01, 0.04)) * own_tokens),
        output_tokens=rng.choice((20, 100)),
        num_turns=rng.choice((6, 20, math.inf)),
        max_open=rng.choice((1, num_instances, 4 * num_instances)),
        think_seconds=rng.choice((0.0, 2.0, 20.0)),
        spread=0.5,
    )


def build_scenario(
    name: str, deployment: str, cluster: ClusterSpec, agents: Agents, rounds: list[list[Request]], num_warm_up_rounds: int
) -> Scenario:
    warm_up = [request for requests in rounds[:num_warm_up_rounds] for request in requests]
    measured = [request for requests in rounds[num_warm_up_rounds:] for request in requests]
    num_caches = _count_caches(cluster, agents, rounds[-1])
    num_instances = cluster.num_pooled
    bounds = 1, num_instances / 2, num_instances, 2 * num_instances, math.inf
    fit = next(label for label, bound in zip(RANGES, bounds, strict=True) if num_caches <= bound)
    note = f"{agents.number} agents, {agents.max_open} at a time, fill {num_caches:.1f} caches"
    phases = [Phase(WARM_UP, warm_up), Phase("closed-loop", measured, note)]
    objectives = derive_objectives(cluster.engine, measured, 3, 3)
    working_set = fit, agents.shared_tokens > 0
    traits = ("working-set", INDEPENDENT) if agents.max_open >= agents.number else ("working-set",)
    return Scenario(name, deployment, cluster, phases, objectives, traits=traits, working_set=working_set)


def measure_single_cache(scenario: Scenario) -> float:
    """Return the hit ratio of one cache with the size of all together, which serves the requests one by one."""
    cluster = scenario.cluster
    cache = KvCache(cluster.num_pooled * get_cache_tokens(cluster), cluster.engine.block_tokens)
    num_cached = 0
    num_tokens = 0
    for phase in scenario.phases:
        for request in phase.requests:
            if phase.load != WARM_UP:
                num_cached += cache.match(request.keys)
                num_tokens += request.num_prompt_tokens
            cache.save(request.keys + request.output_keys)
    return num_cached / num_tokens


def _count_caches(cluster: ClusterSpec, agents: Agents, turns: list[Request]) -> float:
    """Return how many caches some turns fill, if each cache has its own copy of the system prompt."""
    num_own_tokens = sum(each.num_kv_tokens - agents.shared_tokens for each in turns)
    return num_own_tokens / (get_cache_tokens(cluster) - agents.shared_tokens)
