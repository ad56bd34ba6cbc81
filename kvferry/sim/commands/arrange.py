"""``kvferry sim --gpus``: finds the highest rate without disaggregation, with the best fixed split and with one pool."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache

from kvferry.errors import ConfigError
from kvferry.sim.arrangements import CHUNK_SIZES, Arrangement, Kind, find_best
from kvferry.sim.assumptions import list_assumptions
from kvferry.sim.commands.output import print_assumptions, print_json, print_progress, print_table
from kvferry.sim.config import Dispatch, PlanConfig
from kvferry.sim.estimate import resolve_shape
from kvferry.sim.inputs import build_cluster, build_routing
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.results import Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.traffic import Traffic, load_traffic

# Queueing keeps the highest rate about this far below that of full batches.
_TYPICAL_UTILIZATION = 0.85
# One pool also follows a mix that changes, so another arrangement must be this much faster to be worth deploying.
_MIN_ADVANTAGE = 1.05
# Requests that arrive within this time and within the TTFT objective could all wait in a queue, at any rate.
_MAX_BURST_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class _Result:
    """The best arrangement of a kind. ``summary`` is that of its highest rate, and None if no rate meets the objectives."""

    arrangement: Arrangement
    rate: float
    summary: Summary | None


def run(config: PlanConfig, num_gpus: int) -> int:
    """Compare the arrangements, and return exit status 0 if one meets the objectives, or else 1.

    Raises:
        ConfigError: An option is invalid.
        InvalidRequestError: The trace is malformed.
    """
    num_instances = num_gpus // config.gpus_per_instance
    if not num_instances:
        why = f"an instance takes {config.gpus_per_instance}"
        raise ConfigError(f"--gpus {num_gpus} is too few", why=why, hint="Lower --gpus-per-instance.")
    spec = build_cluster(config, num_instances, 0, config.store_bytes)
    spec = replace(spec, rack_layout=config.rack_layout, oversubscription=config.oversubscription, has_decode_stores=True)
    traffic = load_traffic(config, spec, num_instances)
    results = _search(config, spec, traffic, num_instances)
    chosen = _choose(results)
    warnings = list(_find_warnings(config, spec, traffic, num_gpus, chosen))
    if config.json:
        assumptions = list_assumptions(config, spec, traffic.workload)
        print_json(instances=num_instances, assumptions=assumptions, arrangements=results, best=chosen, warnings=warnings)
    else:
        print(f"{num_instances} instances on {num_gpus} GPUs. {traffic.describe()}")
        print_assumptions(config, spec, build_routing(config, "auto", 0).objectives, traffic.workload)
        rates = {_name(each.arrangement): each.rate for each in results}
        rows = [(_name(each.arrangement), [each.summary] if each.summary else []) for each in results]
        print_table("arrangement", rows, rates=rates)
        print(*(f"{_name(each.arrangement)}: {_list_flags(each.arrangement, config)}" for each in results), sep="\n")
        print(_conclude(config, chosen), *warnings, sep="\nWarning: ")
    return 0 if chosen else 1


def _search(config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_instances: int) -> list[_Result]:
    routing = build_routing(config, "auto", config.seed)

    @cache
    def simulate(arrangement: Arrangement, rate: float) -> Summary:
        simulation = Simulation(arrangement.build_cluster(spec), arrangement.build_routing(routing))
        requests = traffic.pace(rate)
        summary = summarize(simulation.run(requests, config.goodput), routing.objectives, simulation.gaps)
        if summary.goodput >= config.goodput and requests[-1].seconds < min(config.ttft_objective, _MAX_BURST_SECONDS):
            why = "the instances meet the objectives even if all arrive in one burst"
            raise ConfigError(
                f"{len(requests):,} requests are too few to find a sustained rate", why=why, hint="Raise --requests."
            )
        verdict = "sustains" if summary.goodput >= config.goodput else "does not sustain"
        print_progress(f"{_name(arrangement)} {verdict} {rate:.3g} requests/s with {_list_flags(arrangement, config)}")
        return summary

    results = []
    guess = _TYPICAL_UTILIZATION * num_instances / traffic.cost.total
    for first in _list_starts(config, spec, traffic, num_instances):
        arrangement, rate = find_best(first, lambda *run: simulate(*run).goodput >= config.goodput, guess)
        results.append(_Result(arrangement, rate, simulate(arrangement, rate) if rate else None))
        guess = rate or guess
    return results[::-1]


def _list_starts(config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_instances: int) -> Iterator[Arrangement]:
    """Yield the likely best arrangement of each kind. The pool gets no tuning, and SGLang's roles are always fixed."""
    engine = spec.engine
    plain = Arrangement(kind=Kind.POOL, num_instances=num_instances, max_batched_tokens=engine.max_batched_tokens)
    if num_instances > 1 and config.dispatch is not Dispatch.SGLANG:
        yield replace(plain, has_objective=config.tpot_objective != PlanConfig().tpot_objective)
    if num_instances > 1:
        num_prefills = round(num_instances * traffic.cost.prefill / traffic.cost.total)
        yield replace(plain, kind=Kind.SPLIT, num_prefills=max(1, min(num_prefills, num_instances - 1)), has_objective=True)
    is_mostly_decode = traffic.cost.decode > traffic.cost.prefill
    max_tokens = (config.tpot_objective - engine.step_seconds) / engine.token_seconds
    chunk_tokens = max((size for size in CHUNK_SIZES if size <= max_tokens), default=CHUNK_SIZES[0])
    yield replace(plain, kind=Kind.AGGREGATED, max_batched_tokens=engine.max_batched_tokens if is_mostly_decode else chunk_tokens)


def _choose(results: Sequence[_Result]) -> _Result | None:
    best = max(results, key=lambda each: each.rate * (_MIN_ADVANTAGE if each.arrangement.kind is Kind.POOL else 1))
    return best if best.rate else None


def _name(arrangement: Arrangement) -> str:
    if arrangement.kind is Kind.SPLIT:
        return f"{arrangement.num_prefills} prefill, {arrangement.num_instances - arrangement.num_prefills} decode"
    return "one pool" if arrangement.kind is Kind.POOL else "no disaggregation"


def _list_flags(arrangement: Arrangement, config: PlanConfig) -> str:
    flags = [f"--max-num-batched-tokens {arrangement.max_batched_tokens}"]
    if arrangement.placement != "auto":
        flags.append(f"the router's --placement {arrangement.placement}")
    if arrangement.has_objective:
        flags.append(f"the router's --tpot-objective {1e3 * config.tpot_objective:g}ms")
    return " and ".join(flags)


def _conclude(config: PlanConfig, chosen: _Result | None) -> str:
    if chosen is None:
        return f"No arrangement reaches a goodput of {config.goodput:g} at any rate. Relax the objectives or add hardware."
    arrangement = chosen.arrangement
    advice = {
        Kind.POOL: f"one pool of {arrangement.num_instances} instances of role both",
        Kind.SPLIT: f"{_name(arrangement)} instances",
        Kind.AGGREGATED: "the instances without disaggregation",
    }
    return f"Deploy {advice[arrangement.kind]}, for {chosen.rate:.3g} requests per second at a goodput of {config.goodput:g}."


def _find_warnings(
    config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_gpus: int, chosen: _Result | None
) -> Iterator[str]:
    if num_unused := num_gpus % config.gpus_per_instance:
        yield f"{num_unused} of the GPUs stay unused, because an instance takes {config.gpus_per_instance}."
    num_heads = resolve_shape(config).heads
    if num_heads % config.gpus_per_instance:
        yield f"Tensor parallelism cannot divide {num_heads} attention heads among {config.gpus_per_instance} GPUs."
    yield from traffic.find_warnings(spec, chosen.rate if chosen else 0.0)
