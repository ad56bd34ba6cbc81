"""Runs a scenario on the pool and on the balancer, and computes ratios in which more is better for the pool.

One run of a few hundred requests can be 10% off by chance. Both sides therefore run again, with other ties and slightly other
arrival times, until the ratios of their means are clearly above or below ``LOSS``.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean, stdev

from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.config import Admission, Dispatch
from kvferry.sim.model.spec import Request
from kvferry.sim.results import Objectives, Outcome
from kvferry.sim.router import Simulation
from kvferry.sim.routing import Routing
from tests.sim.placement.idling import Idling, find_idling
from tests.sim.placement.scenario import QUIET, WARM_UP, Scenario, time_lone_prefill, time_lone_token
from tests.sim.placement.working_sets import measure_single_cache

DEFAULT_POLICY = "auto"
RATIOS = ("throughput", "latency", "goodput")
LOSS = 0.95
MAX_RUNS = 8
_NUM_EXTRA_RIVAL_RUNS = 2  # The balancer's runs are cheap, so their spread is the estimate of the noise.
_FIRST_RIVAL_SEED = 1000
_NUM_STANDARD_ERRORS = 2.0
# A few runs can miss a rare outcome, such as the longest response on the slow instance.
_MIN_LOSING_RUNS = 4
_OBVIOUS_LOSS = 0.75
_JITTER_SECONDS = 0.005
# Chance moves the goodput of a few hundred requests by about 0.025, which is 5% of this.
_MIN_GOODPUT = 0.5


@dataclass(frozen=True)
class Result:
    """The figures of one run, without its warm-up. Times are in seconds, and latencies are means.

    Attributes:
        makespan: The sum, over the phases that are not quiet, of the time from the first arrival to the last token.
        local: The share of the requests without a hand-off.
        num_tokens: The output tokens of each instance's decode steps, warm-up included. A speculative step counts once.
        violations: Requests that did not end, memory that was not freed, and hand-offs that cannot happen.
    """

    makespan: float
    latency: float
    goodput: float
    ttft: float
    tpot: float
    local: float
    hit_ratio: float
    num_preemptions: int
    num_tokens: list[int]
    idling: Idling | None
    violations: list[str]


@dataclass(frozen=True)
class Comparison:
    """The runs of both sides on one scenario. With a ``working_set``, one cache of the total size has ``single_hit_ratio``."""

    name: str
    num_instances: int
    traits: tuple[str, ...]
    pools: list[Result]
    rivals: list[Result]
    cpu_seconds: float
    working_set: tuple[str, bool] | None = None
    single_hit_ratio: float = 0.0

    @property
    def throughput(self) -> float:
        return fmean(each.makespan for each in self.rivals) / fmean(each.makespan for each in self.pools)

    @property
    def latency(self) -> float:
        return fmean(each.latency for each in self.rivals) / fmean(each.latency for each in self.pools)

    @property
    def goodput(self) -> float:
        return compare_goodputs(fmean(each.goodput for each in self.pools), fmean(each.goodput for each in self.rivals))

    @property
    def ratios(self) -> dict[str, float]:
        return {name: getattr(self, name) for name in RATIOS}

    @property
    def violations(self) -> list[str]:
        found = []
        for side, results in (("pool", self.pools), ("balancer", self.rivals)):
            for result in results:
                found += [f"{side}: {each}" for each in result.violations]
        return found

    @property
    def idling(self) -> Idling | None:
        """That of the pool's first run, so that it does not depend on the number of runs."""
        return self.pools[0].idling

    @property
    def is_clear(self) -> bool:
        """Whether more runs are unlikely to change if the pool loses in throughput or goodput."""
        makespans = [each.makespan for each in self.rivals]
        goodputs = [each.goodput for each in self.rivals]
        scale = _NUM_STANDARD_ERRORS * math.sqrt(1 / len(self.pools) + 1 / len(self.rivals))
        throughput_error = scale * stdev(makespans) / fmean(makespans)
        goodput_error = scale * stdev(goodputs) / max(fmean(goodputs), _MIN_GOODPUT)
        at_best = min(self.throughput + throughput_error, self.goodput + goodput_error)
        at_worst = min(self.throughput - throughput_error, self.goodput - goodput_error)
        is_confirmed = len(self.pools) >= _MIN_LOSING_RUNS or at_best < _OBVIOUS_LOSS
        return (at_best < LOSS and is_confirmed) or at_worst >= LOSS


def compare_goodputs(ours: float, theirs: float) -> float:
    """Return ``ours / theirs``. If theirs is below one half, the difference counts as a share of one half instead."""
    return 1 + (ours - theirs) / max(theirs, _MIN_GOODPUT)


def compare(scenario: Scenario, policy: str = DEFAULT_POLICY, max_runs: int = MAX_RUNS) -> Comparison:
    """Compare a policy with the balancer. With ``least-requests``, the ratios show only noise."""
    started = time.process_time()
    comparison = Comparison(scenario.name, len(scenario.cluster.roles), scenario.traits, [], [], 0.0)
    rivals = comparison.rivals
    for seed in range(max_runs):
        comparison.pools.append(measure(scenario, build_simulation(scenario, policy, seed), seed))
        while len(rivals) < len(comparison.pools) + _NUM_EXTRA_RIVAL_RUNS:
            rival_seed = _FIRST_RIVAL_SEED + len(rivals)
            rivals.append(measure(scenario, build_simulation(scenario, LEAST_REQUESTS, rival_seed), rival_seed))
        if comparison.violations or comparison.is_clear:
            break
    if scenario.working_set:
        comparison = replace(comparison, working_set=scenario.working_set, single_hit_ratio=measure_single_cache(scenario))
    return replace(comparison, cpu_seconds=time.process_time() - started)


def build_simulation(scenario: Scenario, policy: str = DEFAULT_POLICY, seed: int = 0) -> Simulation:
    """Set up routers on default flags: they queue, refuse nothing, and have no objective."""
    routing = Routing(
        policy, scenario.objectives, admission=Admission.QUEUE, seed=seed, num_routers=scenario.num_routers, has_objective=False
    )
    return Simulation(scenario.cluster, replace(routing, dispatch=scenario.dispatch))


def measure(scenario: Scenario, simulation: Simulation, seed: int = 0) -> Result:
    """Run the scenario's requests. If any does not end, the run has no throughput and no goodput."""
    requests = _jitter(scenario.requests, Random(f"jitter {seed}"))
    outcomes = {each.request.number: each for each in simulation.run(requests, max_seconds=_find_deadline(scenario)) if each}
    if missing := [each.number for each in requests if each.number not in outcomes]:
        violation = f"{len(missing)} requests were refused or did not end, such as {missing[:3]}"
        return Result(math.inf, math.inf, 0.0, math.inf, math.inf, 0.0, 0.0, 0, [], None, [violation])
    measured: list[Outcome] = []
    makespan = 0.0
    for phase in scenario.phases:
        served = [outcomes[each.number] for each in phase.requests]
        if phase.load != WARM_UP:
            measured += served
        if phase.load not in (WARM_UP, QUIET):
            makespan += max(each.request.seconds + each.latency for each in served) - phase.start
    engines = simulation.cluster.engines.values()
    violations = [f"{each.name} still holds KV or a slot" for each in engines if each.num_used_tokens or each.num_running]
    if scenario.dispatch is Dispatch.SGLANG and (simulation.num_moves or not all(each.is_local for each in outcomes.values())):
        violations.append("KV was handed off between plain servers")
    is_pool = scenario.cluster.num_pooled == len(engines)  # A fixed role idles beside the other role's queue by design.
    return Result(
        makespan=makespan,
        latency=fmean(each.latency for each in measured),
        goodput=_measure_goodput(measured, scenario.objectives),
        ttft=fmean(each.ttft for each in measured),
        tpot=fmean([each.tpot for each in measured if each.request.num_output_tokens > 1] or [0.0]),
        local=fmean(each.is_local for each in measured),
        hit_ratio=sum(each.num_cached_tokens for each in measured) / sum(each.request.num_prompt_tokens for each in measured),
        num_preemptions=sum(each.num_preemptions for each in engines),
        num_tokens=[sum(gap.num_tokens for gap in each.gaps) for each in engines],
        idling=find_idling(simulation.cluster, list(outcomes.values())) if is_pool else None,
        violations=violations,
    )


def _jitter(requests: Sequence[Request], rng: Random) -> list[Request]:
    """Delay the arrivals a little, and keep their order."""
    times = sorted(each.seconds + rng.uniform(0, _JITTER_SECONDS) for each in requests)
    return [replace(each, seconds=seconds) for each, seconds in zip(requests, times, strict=True)]


def _measure_goodput(outcomes: Sequence[Outcome], objectives: Objectives) -> float:
    timely = [each for each in outcomes if each.ttft <= objectives.scale_ttft(each.request.num_prompt_tokens)]
    return sum(each.tpot <= objectives.tpot for each in timely) / len(outcomes)


def _find_deadline(scenario: Scenario) -> float:
    """Return a time well after one slow instance would have served the requests one by one."""
    engine = scenario.cluster.engine
    requests = scenario.requests
    seconds = 0.0
    for each in requests:
        seconds += each.think_seconds + time_lone_prefill(engine, each) + each.num_output_tokens * time_lone_token(engine, each)
    factor = max((each.factor for each in scenario.cluster.slowdowns), default=1.0)
    return requests[-1].seconds + factor * seconds + 1000
