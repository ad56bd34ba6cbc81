"""``python -m tests.sim.placement`` compares many new seeds, or describes one seed or a named scenario."""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import sys
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from random import SystemRandom

if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    # The router iterates over sets of names, and a replay must repeat their order.
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

from kvferry.sim.balancer import LEAST_REQUESTS
from tests.sim.placement.compare import DEFAULT_POLICY, MAX_RUNS, Comparison, compare
from tests.sim.placement.draw import TRAITS
from tests.sim.placement.mix import Mix
from tests.sim.placement.named import NAMED
from tests.sim.placement.report import print_comparison, print_summary
from tests.sim.placement.scenario import Scenario


def main() -> int:
    options = _parse_options()
    gc.freeze()
    is_replay = bool(options.seed or options.named)
    comparisons = []
    with options.json.open("w") as lines:
        for each in _replay(options) if is_replay else _compare_all(options):
            comparisons.append(each)
            print(json.dumps(asdict(each) | each.ratios), file=lines, flush=True)
            for violation in each.violations:
                print(f"VIOLATION in {each.name}: {violation}", flush=True)
    if not is_replay:
        print_summary(comparisons)
    has_failed = any(each.violations or min(each.throughput, each.goodput) < options.min_ratio for each in comparisons)
    return 1 if has_failed else 0


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make sim-placement", description="Compare the default pool with least-requests.")
    add = parser.add_argument
    mix = Mix()
    add("--seeds", type=int, default=200, help="the number of seeds")
    add("--first", type=int, default=SystemRandom().randrange(10**9), help="the first seed; by default a random one")
    add("--seed", type=int, nargs="+", default=[], help="describe and replay these seeds")
    add("--named", choices=[*NAMED, "each"], nargs="+", default=[], help="describe and run these scenarios")
    add("--without", choices=TRAITS, nargs="+", default=[], help="turn off these traits, to find the cause of a loss")
    add("--plain", type=float, default=mix.plain, help="the share of the seeds whose instances are plain SGLang servers")
    add("--working-sets", type=float, default=mix.working_sets, help="the share of the seeds in which agents fill the caches")
    add("--fixed-roles", type=float, default=mix.fixed_roles, help="the share of the remaining seeds that have fixed roles")
    add("--policy", default=DEFAULT_POLICY, help="the pool's placement policy")
    add("--control", dest="policy", action="store_const", const=LEAST_REQUESTS, help="compare the balancer with itself")
    add("--max-runs", type=int, default=MAX_RUNS, help="how often the pool may run where noise leaves a loss in doubt")
    add("--min-ratio", type=float, default=0.0, help="fail if a ratio of throughput or goodput is lower")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="the number of worker processes")
    add("--json", type=Path, default=Path(os.devnull), metavar="FILE", help="write a line of JSON for each scenario")
    options = parser.parse_args()
    if min(options.seeds, options.jobs, options.max_runs) < 1:
        parser.error("--seeds, --jobs and --max-runs must be at least 1")
    return options


def _draw(options: argparse.Namespace, seed: int) -> Scenario:
    return Mix(options.working_sets, options.plain, options.fixed_roles).draw(seed, options.without)


def _replay(options: argparse.Namespace) -> Iterator[Comparison]:
    names = NAMED if "each" in options.named else options.named
    scenarios = [_draw(options, seed) for seed in options.seed]
    scenarios += [NAMED[name]() for name in names]
    for scenario in scenarios:
        print(scenario.describe(), flush=True)
        comparison = compare(scenario, options.policy, options.max_runs)
        print_comparison(comparison)
        yield comparison


def _compare_all(options: argparse.Namespace) -> Iterator[Comparison]:
    seeds = range(options.first, options.first + options.seeds)
    print(f"Comparing the seeds {seeds[0]} to {seeds[-1]}.", flush=True)
    run = partial(_compare_seed, options)
    if options.jobs == 1:
        yield from map(run, seeds)
        return
    with multiprocessing.get_context("fork").Pool(options.jobs) as workers:
        yield from workers.imap(run, seeds)


def _compare_seed(options: argparse.Namespace, seed: int) -> Comparison:
    try:
        return compare(_draw(options, seed), options.policy, options.max_runs)
    except Exception as error:
        error.add_note(f"Replay this with `make sim-placement SEED={seed}`.")
        raise


if __name__ == "__main__":
    sys.exit(main())
