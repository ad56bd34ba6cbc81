"""Prints comparisons."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from statistics import fmean, median

import numpy as np

from tests.sim.placement.compare import LOSS, RATIOS, Comparison, Result
from tests.sim.placement.working_sets import EXCESSIVE_RANGES, INDEPENDENT, RANGES

_PERCENTILES = {"min": 0, "p1": 1, "p5": 5, "p25": 25, "median": 50, "p75": 75, "p95": 95, "max": 100}
_HEAVY_LOSS = 0.85
_NUM_WORST = 8


def print_comparison(comparison: Comparison) -> None:
    _print_row("", ["makespan", "latency", "goodput", "TTFT", "TPOT ms", "local", "hits", "preempt"], "decoded by instance")
    for pool in comparison.pools:
        _print_result("pool", pool)
    for rival in comparison.rivals:
        _print_result("balancer", rival)
    _print_row("ratio", list(comparison.ratios.values()))
    print("Each row is a run. The balancer has extra runs, because their spread estimates the noise.")
    print("The ratios compare the means, and above 1 the pool is better. The throughput ratio stands under makespan.")
    if comparison.working_set:
        print(f"One cache of the total size would have {comparison.single_hit_ratio:.2f} hits.")
    if comparison.idling:
        print(comparison.idling)
    print()


def print_summary(comparisons: Sequence[Comparison]) -> None:
    cpu_seconds = fmean(each.cpu_seconds for each in comparisons)
    print(f"{len(comparisons)} seeds, {cpu_seconds:.2f} CPU seconds each. Above 1, the pool is better than the balancer.")
    _print_row("", [*_PERCENTILES, f"< {LOSS}", f"< {_HEAVY_LOSS}"])
    for name in RATIOS:
        ratios = [each.ratios[name] for each in comparisons]
        shares = [f"{fmean(each < bound for each in ratios):.1%}" for bound in (LOSS, _HEAVY_LOSS)]
        _print_row(name, [*np.percentile(ratios, list(_PERCENTILES.values())), *shares])
    _print_traits(comparisons)
    _print_working_sets(comparisons)
    for name in RATIOS:
        _print_worst(comparisons, name)
    _print_idling(comparisons)


def _print_traits(comparisons: Sequence[Comparison]) -> None:
    print(f"\nMedians by trait, and the seeds whose throughput or goodput is below {LOSS}:")
    _print_row("", [*RATIOS, "seeds", "below"])
    for trait in sorted({trait for each in comparisons for trait in each.traits}):
        group = [each for each in comparisons if trait in each.traits]
        medians = [median(each.ratios[name] for each in group) for name in RATIOS]
        num_losses = sum(min(each.throughput, each.goodput) < LOSS for each in group)
        _print_row(trait, [*medians, len(group), num_losses])


def _print_working_sets(comparisons: Sequence[Comparison]) -> None:
    if not any(each.working_set for each in comparisons):
        return
    print("\nMeans by what the working set fits into, with the hits of the pool, the balancer and one cache of the total size:")
    _print_row("", ["shared ", *RATIOS, "pool", "balancer", "one cache", "seeds"])
    for fit, is_shared in product(RANGES, (False, True)):
        group = [each for each in comparisons if each.working_set == (fit, is_shared)]
        _print_means(fit, "yes" if is_shared else "no", group)
    print("The same for all that do not fit, by whether the agents are independent clients:")
    excessive = [each for each in comparisons if each.working_set and each.working_set[0] in EXCESSIVE_RANGES]
    _print_means("independent", "any", [each for each in excessive if INDEPENDENT in each.traits])
    _print_means("in rotation", "any", [each for each in excessive if INDEPENDENT not in each.traits])


def _print_means(label: str, shared: str, group: Sequence[Comparison]) -> None:
    if not group:
        return
    ratios = [fmean(each.ratios[name] for each in group) for name in RATIOS]
    pool_hits = fmean(_average_hits(each.pools) for each in group)
    rival_hits = fmean(_average_hits(each.rivals) for each in group)
    single_hits = fmean(each.single_hit_ratio for each in group)
    _print_row(label, [shared, *ratios, pool_hits, rival_hits, single_hits, len(group)])


def _average_hits(results: Sequence[Result]) -> float:
    return fmean(each.hit_ratio for each in results)


def _print_worst(comparisons: Sequence[Comparison], name: str) -> None:
    print(f"\nThe worst seeds by {name}:")
    _print_row("", [*RATIOS, "instances"])
    for each in sorted(comparisons, key=lambda each: each.ratios[name])[:_NUM_WORST]:
        _print_row(each.name, [*each.ratios.values(), each.num_instances], " ".join(each.traits))


def _print_idling(comparisons: Sequence[Comparison]) -> None:
    cases = [(each.idling, each.name) for each in comparisons if each.idling]
    num_rivals = sum(each.rivals[0].idling is not None for each in comparisons)
    print(f"\nAn instance idles beside queued work in {len(cases)} seeds, and behind the balancer in {num_rivals}.")
    for idling, name in sorted(cases, reverse=True)[:_NUM_WORST]:
        print(f"{name}: {idling}")


def _print_result(label: str, result: Result) -> None:
    cells = [result.makespan, result.latency, result.goodput, result.ttft, 1000 * result.tpot, result.local, result.hit_ratio]
    total = sum(result.num_tokens) or 1
    _print_row(label, [*cells, result.num_preemptions], " ".join(f"{each / total:.0%}" for each in result.num_tokens))


def _print_row(label: str, cells: Sequence[float | str], note: str = "") -> None:
    texts = [f"{each:10.2f}" if isinstance(each, float) else f"{each:>10}" for each in cells]
    print(f"{label:12}{''.join(texts)}  {note}".rstrip())
