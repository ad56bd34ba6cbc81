"""``kvferry sim``: finds how many prefill and decode instances a load needs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace

from kvferry.common.charts import check_plot_file
from kvferry.errors import ConfigError
from kvferry.sim.assumptions import list_assumptions
from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.commands import arrange
from kvferry.sim.commands.output import print_assumptions, print_json, print_progress, print_table
from kvferry.sim.commands.plots import plot_plan
from kvferry.sim.config import PlanConfig
from kvferry.sim.estimate import estimate_prefill_engine, find_step_time
from kvferry.sim.inputs import Workload, build_cluster, build_routing, load_workload, set_prefill_engine
from kvferry.sim.model.spec import ClusterSpec, Request
from kvferry.sim.results import Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.search import find_smallest
from kvferry.sim.traffic import describe_oversized
from kvferry.sim.workload import find_prefill_capacity, measure_rate, set_rate

_CHAT_RATE = 10.0
_CHAT_SECONDS = 120.0
_MIN_REQUESTS = 2000
_MAX_REQUESTS = 20_000
# A workload must last this many mean request latencies. Otherwise it ends before an overloaded pool's queues have grown.
_MIN_LATENCIES = 10


def run(config: PlanConfig) -> int:
    """Run the search, and return exit status 0 if a cluster meets the objectives, or else 1.

    Raises:
        ConfigError: An option is invalid.
        InvalidRequestError: The trace is malformed.
    """
    if config.gpus:
        return arrange.run(config, config.gpus)
    if config.plot:
        check_plot_file(config.plot)
    spec = _build_largest(config)
    prefill_engine = estimate_prefill_engine(config)
    routing = build_routing(config, config.placement, config.seed)
    workload = _load_workload(config)
    [requests] = workload.windows
    results = dict[tuple[int, int], Summary]()
    rate = measure_rate(requests)

    def simulate(num_prefills: int, num_decodes: int) -> float:
        cluster = replace(spec, num_prefills=num_prefills, num_decodes=num_decodes)
        simulation = Simulation(set_prefill_engine(cluster, prefill_engine), routing)
        summary = results[num_prefills, num_decodes] = summarize(simulation.run(requests), routing.objectives, simulation.gaps)
        name = _name_cluster(routing.policy, num_prefills, num_decodes)
        print_progress(f"run {len(results)}: {name} has goodput {summary.goodput:.3f}")
        return summary.goodput

    print_progress(f"simulating {len(requests):,} requests per run")
    capacity = find_prefill_capacity(requests, replace(spec, engine=prefill_engine or spec.engine))
    guess = math.ceil(rate * spec.num_prefills / capacity)
    pools = range(config.prefill or 1, spec.num_prefills + 1), range(config.decode or 1, spec.num_decodes + 1)
    best = find_smallest(simulate, config.goodput, *pools, guess, (config.num_prefill_gpus, config.gpus_per_instance))
    warnings = list(_find_warnings(config, spec, requests, results[best] if best else Summary()))
    sizes = sorted(results, key=lambda size: (sum(size), size))
    if config.json:
        rows = {size: {"prefill": size[0], "decode": size[1], **asdict(results[size])} for size in sizes}
        inputs = {"requests": len(requests), "rate": rate, "engine": spec.engine, "routing": routing}
        assumptions = list_assumptions(config, spec, workload)
        print_json(**inputs, assumptions=assumptions, best=best and rows[best], rows=list(rows.values()), warnings=warnings)
    else:
        print(f"Workload: {len(requests):,} requests at {rate:.4g} per second, with --placement {routing.policy}.")
        print_assumptions(config, spec, routing.objectives, workload)
        print_table("cluster", ((_name_cluster(routing.policy, *size), [results[size]]) for size in sizes))
        print(_conclude(config, routing.policy, best), *warnings, sep="\nWarning: ")
    if config.plot:
        plot_plan(config.plot, results, config.goodput, best)
    return 0 if best else 1


def _build_largest(config: PlanConfig) -> ClusterSpec:
    spec = build_cluster(
        config, config.prefill or config.max_instances, config.decode or config.max_instances, config.store_bytes
    )
    if unknown := sorted(dict(config.slow_nic).keys() - spec.assign_racks().keys()):
        raise ConfigError(f"--slow-nic names the unknown instance {unknown[0]!r}", hint="Names start at prefill-0 and decode-0.")
    return replace(spec, rack_layout=config.rack_layout, oversubscription=config.oversubscription, slow_nics=config.slow_nic)


def _load_workload(config: PlanConfig) -> Workload:
    """Return one window of requests at the planned rate."""
    if config.trace:
        rate = config.rate
        max_requests = _MAX_REQUESTS
    else:
        rate = config.rate or _CHAT_RATE
        max_requests = int(max(_MIN_REQUESTS, min(rate * _CHAT_SECONDS, _MAX_REQUESTS)))
    workload = load_workload(config, 1, config.requests or max_requests)
    return replace(workload, windows=[set_rate(workload.windows[0], rate)]) if rate else workload


def _find_warnings(config: PlanConfig, spec: ClusterSpec, requests: Sequence[Request], best: Summary) -> Iterator[str]:
    yield from describe_oversized(requests, spec.engine, estimate_prefill_engine(config))
    if find_step_time(spec.engine) > config.tpot_objective:
        yield "One step of an idle instance exceeds --tpot-objective."
    if config.trace and not config.requests and len(requests) == _MAX_REQUESTS:
        yield f"Only the trace's first {_MAX_REQUESTS:,} requests were read. Raise --requests to include later peaks."
    if (seconds := requests[-1].seconds) < _MIN_LATENCIES * (best.latency_mean or 0):
        yield f"The workload lasts only {seconds:.3g} s, so a sustained load may need more instances. Simulate more requests."


def _name_cluster(policy: str, num_prefills: int, num_decodes: int) -> str:
    """Return a row's name. It keeps both counts for the balancer too, because the two groups can differ in stores and GPUs."""
    if policy == LEAST_REQUESTS:
        return f"{num_prefills}+{num_decodes}"
    return f"{num_prefills}P{num_decodes}D"


def _conclude(config: PlanConfig, policy: str, best: tuple[int, int] | None) -> str:
    if best is None:
        return f"No simulated cluster reaches a goodput of {config.goodput:g}. Relax the objectives or add hardware."
    num_gpus = best[0] * config.num_prefill_gpus + best[1] * config.gpus_per_instance
    if policy == LEAST_REQUESTS:
        return (
            f"{sum(best)} instances ({num_gpus} GPUs) behind a least-requests balancer reach a goodput of {config.goodput:g}. "
            "It ignores roles, so each instance prefills and decodes its own requests."
        )
    return f"{best[0]} prefill and {best[1]} decode instances ({num_gpus} GPUs) reach a goodput of {config.goodput:g}."
