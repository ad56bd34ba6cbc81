"""``python -m tests.sim.load`` runs many new seeds, or replays one with its trace."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import re
import sys
from collections import Counter
from functools import partial

if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    # The router iterates over sets of names, and a replay must repeat their order.
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

from tests.sim.load.plan import draw_plan, get_load
from tests.sim.load.planted import LIKELY_LOADS, PLANTED, plant
from tests.sim.load.world import World
from tests.sim.seeds import new_seeds

# aiohttp's caches keep the routers of past runs alive, so a worker exits instead of collecting garbage.
_SEEDS_PER_WORKER = 25


def main():
    parser = argparse.ArgumentParser(prog="make sim-load", description="Simulate routers under load.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="the number of worker processes")
    parser.add_argument("--plant", choices=[*PLANTED, "each"], help="plant this bug, and fail unless a seed finds it")
    parser.add_argument("--plain", type=float, default=0.4, help="the share of SGLang's seeds that have plain servers")
    options = parser.parse_args()
    if options.seed is not None and options.plant == "each":
        parser.error("--seed replays only one planted bug")
    seeds = new_seeds(options.seeds) if options.first is None else range(options.first, options.first + options.seeds)
    gc.disable()
    if options.seed is not None:
        return _replay(options.seed, options)
    if options.plant:
        names = PLANTED if options.plant == "each" else [options.plant]
        results = [_find_planted(name, seeds, options) for name in names]
        return 0 if all(results) else 1
    return _run_all(seeds, options)


def _run(plain_share, seed):
    world = World(draw_plan(seed, plain_share)).run()
    first_by_kind = {}
    for violation in world.violations:
        first_by_kind.setdefault(violation.partition(":")[0], violation)
    return seed, list(first_by_kind.values()), world.totals


def _start_workers(num_jobs):
    return multiprocessing.get_context("fork").Pool(num_jobs, maxtasksperchild=_SEEDS_PER_WORKER)


def _replay(seed, options):
    if options.plant:
        plant(options.plant)
    plan = draw_plan(seed, options.plain)
    world = World(plan, is_traced=True).run()
    print(plan, *plan.models, *world.trace, sep="\n")
    return 1 if world.violations else 0


def _find_planted(name, seeds, options):
    ordered = sorted(seeds, key=lambda seed: get_load(seed) != LIKELY_LOADS[name])
    with plant(name), _start_workers(options.jobs) as workers:
        for seed, violations, _ in workers.imap(partial(_run, options.plain), ordered):
            for violation in violations:
                if re.match(PLANTED[name].symptom, violation):
                    print(f"seed {seed} finds {name}: {violation}", flush=True)
                    return True
    print(f"the seeds {seeds.start} to {seeds.stop - 1} miss {name}", flush=True)
    return False


def _run_all(seeds, options):
    num_broken = 0
    totals = Counter()
    with _start_workers(options.jobs) as workers:
        for seed, violations, counts in workers.imap(partial(_run, options.plain), seeds):
            totals += counts
            num_broken += bool(violations)
            for violation in violations:
                print(f"seed {seed}: {violation}", flush=True)
    print(f"{num_broken} of the seeds {seeds.start} to {seeds.stop - 1} violate an invariant")
    print(", ".join(f"{number} {name}" for name, number in totals.most_common()))
    return 1 if num_broken else 0


if __name__ == "__main__":
    sys.exit(main())
