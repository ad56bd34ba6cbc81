"""``python -m tests.sim.placement.ablate`` measures what each term of the cost contributes, by placing without it."""

from __future__ import annotations

import argparse
import gc
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from kvferry.config import Placement
from kvferry.router.scheduling.least_cost import LeastCost
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.scheduling.terms import Terms
from kvferry.sim.config import Admission
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.results import Objectives
from kvferry.sim.router import Simulation
from kvferry.sim.routing import Routing
from kvferry.sim.traces import load_timed_trace
from kvferry.sim.workload import convert_trace, set_rate
from tests.sim.placement.compare import DEFAULT_POLICY, Result, compare_goodputs, measure
from tests.sim.placement.deployments import estimate_deployment
from tests.sim.placement.mix import Mix
from tests.sim.placement.scenario import Phase, Scenario

_MOVES = "moves"
_RECALLS = "recalls"
_PARTS = (*Terms._fields, _MOVES, _RECALLS)
_DEPLOYMENT = "llama-70b-4xh100"
_BLOCK_TOKENS = 512


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    parser.add_argument("--without", choices=_PARTS, nargs="+", default=_PARTS, help="what to remove, one at a time")
    parser.add_argument("--trace", nargs=2, action="append", default=[], metavar=("FILE", "RATE"), help="also replay a trace")
    options = parser.parse_args()
    scenarios = [Mix().draw(seed) for seed in range(options.first, options.first + options.seeds)]
    traces = [_load_scenario(Path(path), float(rate)) for path, rate in options.trace]
    gc.freeze()
    whole = [_run_without("", each) for each in scenarios]
    print("without, mean ratios of throughput, latency and goodput, goodput on each trace")
    for name in "nothing", *options.without:
        results = whole if name == "nothing" else [_run_without(name, each) for each in scenarios]
        ratios = map(_compare, results, whole)
        means = [f"{fmean(column):6.3f}" for column in zip(*ratios, strict=True)]
        goodputs = [f"{_run_without(name, each).goodput:6.2f}" for each in traces]
        print(f"{name:10}", *means, *goodputs, flush=True)


def _compare(after: Result, before: Result) -> tuple[float, float, float]:
    return before.makespan / after.makespan, before.latency / after.latency, compare_goodputs(after.goodput, before.goodput)


def _load_scenario(path: Path, rate: float) -> Scenario:
    """Return the start of a trace, at ``rate`` requests per second on eight instances without stores."""
    engine = replace(estimate_deployment(_DEPLOYMENT), block_tokens=_BLOCK_TOKENS)
    cluster = ClusterSpec(engine=engine, num_prefills=0, num_decodes=0, num_pooled=8, nic_bandwidth=400e9 / 8, store_tokens=0)
    trace, _ = load_timed_trace(path, block_tokens=_BLOCK_TOKENS, max_requests=1500)
    requests = set_rate(convert_trace(trace, _BLOCK_TOKENS), rate)
    return Scenario(path.name, _DEPLOYMENT, cluster, [Phase("steady", requests)], Objectives(2.0, 4096, 0.05))


def _run_without(name: str, scenario: Scenario) -> Result:
    policy = create_policy(Placement.AUTO)
    assert isinstance(policy, LeastCost)
    policy.weights = Terms._make(float(each != name) for each in Terms._fields)
    routing = Routing(
        DEFAULT_POLICY,
        scenario.objectives,
        dispatch=scenario.dispatch,
        admission=Admission.QUEUE,
        num_routers=scenario.num_routers,
        has_objective=False,
        has_moves=name != _MOVES,
        has_recalls=name != _RECALLS,
    )
    return measure(scenario, Simulation(scenario.cluster, routing, policy))


if __name__ == "__main__":
    main()
