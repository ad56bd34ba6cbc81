"""``kvferry sim --gpus``: finds the highest rate without disaggregation, with the best fixed split and with one pool."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache

from kvferry.errors import ConfigError
from kvferry.sim.arrangements import CHUNK_SIZES, Arrangement, Kind, Split, find_best, list_splits
from kvferry.sim.assumptions import list_assumptions
from kvferry.sim.balancer import LEAST_REQUESTS
from kvferry.sim.commands.output import print_assumptions, print_json, print_progress, print_table
from kvferry.sim.config import PlanConfig
from kvferry.sim.estimate import estimate_prefill_engine, find_known_error, resolve_shape
from kvferry.sim.inputs import build_cluster, build_routing, set_prefill_engine
from kvferry.sim.model.spec import ClusterSpec
from kvferry.sim.results import Summary, summarize
from kvferry.sim.router import Simulation
from kvferry.sim.traffic import Traffic, load_traffic

# Queueing keeps the highest rate about this far below that of full batches.
_TYPICAL_UTILIZATION = 0.85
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
    splits = list_splits(num_gpus, config.num_prefill_gpus, config.gpus_per_instance)
    every = _search(config, spec, traffic, num_instances, splits)
    balancer, *results = every  # Its tuned form is among the arrangements without disaggregation.
    leaders = _find_leaders(results, find_known_error(config).median)
    chosen = _choose(leaders)
    warnings = list(_find_warnings(config, spec, traffic, num_gpus, chosen))
    if config.json:
        assumptions = list_assumptions(config, spec, traffic.workload)
        tied = [each.arrangement.kind for each in leaders] if len(leaders) > 1 else []
        print_json(
            instances=num_instances,
            assumptions=assumptions,
            arrangements=results,
            balancer=balancer,
            best=chosen,
            tied=tied,
            warnings=warnings,
        )
    else:
        print(f"{num_instances} instances on {num_gpus} GPUs. {traffic.describe()}")
        print_assumptions(config, spec, build_routing(config, "auto", 0).objectives, traffic.workload)
        rates = {_name(each.arrangement): each.rate for each in every}
        rows = [(_name(each.arrangement), [each.summary] if each.summary else []) for each in every]
        print_table("arrangement", rows, rates=rates)
        print(*(f"{_name(each.arrangement)}: {_list_flags(each.arrangement, config)}" for each in results), sep="\n")
        print(_conclude(config, leaders), *warnings, sep="\nWarning: ")
    return 0 if chosen else 1


def _search(
    config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_instances: int, splits: Sequence[Split]
) -> list[_Result]:
    routing = build_routing(config, "auto", config.seed)
    prefill_engine = estimate_prefill_engine(config)

    @cache
    def simulate(arrangement: Arrangement, rate: float) -> Summary:
        cluster = set_prefill_engine(arrangement.build_cluster(spec), prefill_engine)
        simulation = Simulation(cluster, arrangement.build_routing(routing))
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
    for first in _list_starts(config, spec, traffic, num_instances, splits):
        arrangement, rate = find_best(first, lambda *run: simulate(*run).goodput >= config.goodput, guess, splits)
        results.append(_Result(arrangement, rate, simulate(arrangement, rate) if rate else None))
        guess = rate or guess
    return results[::-1]


def _list_starts(
    config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_instances: int, splits: Sequence[Split]
) -> Iterator[Arrangement]:
    """Yield the likely best arrangement of each kind. The pool and the balancer get no tuning."""
    engine = spec.engine
    plain = Arrangement(kind=Kind.POOL, num_instances=num_instances, max_batched_tokens=config.max_num_batched_tokens)
    if num_instances > 1:
        yield replace(plain, has_objective=config.tpot_objective != PlanConfig().tpot_objective)
    if splits:
        num_prefill_gpus = num_instances * config.gpus_per_instance * traffic.cost.prefill / traffic.cost.total
        split = min(splits, key=lambda each: abs(each.num_prefills * config.num_prefill_gpus - num_prefill_gpus))
        yield replace(plain.resize(split), kind=Kind.SPLIT, has_objective=True)
    is_mostly_decode = traffic.cost.decode > traffic.cost.prefill
    max_seconds = config.tpot_objective * engine.tokens_per_step
    sizes = [size for size in CHUNK_SIZES if engine.time_step(0, 0, engine.num_ranks * size) <= max_seconds]
    chunk_tokens = max(sizes, default=CHUNK_SIZES[0])
    yield replace(plain, kind=Kind.AGGREGATED, max_batched_tokens=plain.max_batched_tokens if is_mostly_decode else chunk_tokens)
    yield replace(plain, kind=Kind.BALANCER, placement=LEAST_REQUESTS)


def _find_leaders(results: Sequence[_Result], error: float) -> list[_Result]:
    """Return the results whose rate is within the model's error of the highest."""
    max_rate = max(each.rate for each in results)
    return [each for each in results if each.rate and each.rate >= (1 - error) * max_rate]


def _choose(leaders: Sequence[_Result]) -> _Result | None:
    """Return the JSON's ``best``. A tie goes to one pool, which also follows a mix that changes."""
    return max(leaders, key=lambda each: (each.arrangement.kind is Kind.POOL, each.rate), default=None)


def _name(arrangement: Arrangement) -> str:
    if arrangement.kind is Kind.SPLIT:
        return f"{arrangement.num_prefills} prefill, {arrangement.num_instances - arrangement.num_prefills} decode"
    return {Kind.POOL: "one pool", Kind.AGGREGATED: "no disaggregation", Kind.BALANCER: "plain balancer"}[arrangement.kind]


def _list_flags(arrangement: Arrangement, config: PlanConfig) -> str:
    flags = [f"--max-num-batched-tokens {arrangement.max_batched_tokens}"]
    if arrangement.placement == LEAST_REQUESTS:
        flags.append("a least-requests balancer in place of the router")
    elif arrangement.placement != "auto":
        flags.append(f"the router's --placement {arrangement.placement}")
    if arrangement.has_objective:
        flags.append(f"the router's --tpot-objective {1e3 * config.tpot_objective:g}ms")
    return " and ".join(flags)


def _conclude(config: PlanConfig, leaders: Sequence[_Result]) -> str:
    if not leaders:
        return f"No arrangement reaches a goodput of {config.goodput:g} at any rate. Relax the objectives or add hardware."
    if len(leaders) > 1:
        rates = "; ".join(f"{_name(each.arrangement)} at {each.rate:.3g}" for each in leaders)
        error = find_known_error(config).median
        return f"No winner within the model's error of {error:.0%}: {rates} requests per second. Deploy what is easiest to run."
    [chosen] = leaders
    arrangement = chosen.arrangement
    advice = {
        Kind.POOL: f"one pool of {arrangement.num_instances} instances of role both",
        Kind.SPLIT: f"{_name(arrangement)} instances",
        Kind.AGGREGATED: "the instances without disaggregation",
    }
    text = f"Deploy {advice[arrangement.kind]}, for {chosen.rate:.3g} requests per second at a goodput of {config.goodput:g}."
    if arrangement.max_batched_tokens != config.max_num_batched_tokens:
        text += (
            "\nOnly that row has a tuned chunk size. "
            f"Run again with --max-num-batched-tokens {arrangement.max_batched_tokens} to compare at equal settings."
        )
    return text


def _find_warnings(
    config: PlanConfig, spec: ClusterSpec, traffic: Traffic, num_gpus: int, chosen: _Result | None
) -> Iterator[str]:
    num_prefills = chosen.arrangement.num_prefills if chosen else 0
    if num_unused := (num_gpus - num_prefills * config.num_prefill_gpus) % config.gpus_per_instance:
        yield f"{num_unused} of the GPUs stay unused, because an instance takes {config.gpus_per_instance}."
    num_heads = resolve_shape(config).heads
    for size in sorted({config.gpus_per_instance // config.attention_dp, config.num_prefill_gpus // config.num_prefill_ranks}):
        if num_heads % size:
            yield f"Tensor parallelism cannot divide {num_heads} attention heads among {size} GPUs."
    has_split = num_gpus >= config.num_prefill_gpus + config.gpus_per_instance
    prefill_engine = estimate_prefill_engine(config) if has_split else None
    yield from traffic.find_warnings(spec.engine, prefill_engine, chosen.rate if chosen else 0.0)
