"""Runs the transfer backend, both sides, under SGLang's own schedulers, pools and radix caches, without a model.

``make sim-sglang`` runs many new seeds or replays one with its trace.

A seed draws a ``plan``, which a ``world`` runs on a pair of ``instances`` with real sidecars and some features off.
The world decides when each scheduler takes its next step and what it receives then. The symbolic ``model`` checks every
position that a step reads, and ``planted`` has the bugs that the seeds must find. Transfers run on their real threads, so a
replay repeats the plan, but not the step in which a transfer ends.
"""

import argparse
import multiprocessing
import sys
import tempfile
from functools import partial
from itertools import count, groupby, islice
from pathlib import Path
from random import SystemRandom

from tests.sim.sglang import instances, planted
from tests.sim.sglang.plan import FAMILIES, NONE_OFF, draw_features_off, draw_plan
from tests.sim.sglang.world import World


def run_seed(world, family, seed):
    """Return the violations of a seed. With a store, its plan runs twice, so that the second run reads what the first stored."""
    plan = draw_plan(seed)
    return world.run(plan) or (world.run(plan) if FAMILIES[family].has_store else [])


def search(world, family, seeds):
    """Run ``seeds`` until one fails, after which the pair is in an unknown state. Return whether one did."""
    for seed in seeds:
        if violations := run_seed(world, family, seed):
            print(f"seed {seed} ({family}): {violations[0]}", flush=True)
            return True
    print(f"{family}: the seeds {seeds.start} to {seeds.stop - 1} passed, with {dict(sorted(world.counts.items()))}", flush=True)
    return False


def find_planted(world, family, seeds):
    """Plant each bug of this family in turn, and return whether one is not found."""
    has_missed = False
    for name, bug in planted.PLANTED.items():
        if bug.family == family:
            concerned = (seed for seed in count(seeds.start) if any(map(bug.concerns, draw_plan(seed).requests)))
            tried = islice(concerned, len(seeds))
            with planted.plant(name):
                found = next((seed for seed in tried if any(map(bug.symptom.search, run_seed(world, family, seed)))), None)
            print(f"{name}: {'not found' if found is None else f'found by seed {found}'}", flush=True)
            has_missed |= found is None
    return has_missed


def list_pairs(family, options):
    """Yield the seeds of each pair to start, and the features that it runs without."""
    seeds = range(options.first, options.first + options.seeds) if options.seed is None else [options.seed]
    if options.planted:  # Most of the bugs are in features.
        yield seeds, NONE_OFF
        return
    for off, group in groupby(seeds, partial(draw_features_off, family)):
        members = list(group)
        yield range(members[0], members[-1] + 1), off


def run_pair(family, seeds, off, options):
    for side, names in off.items():
        if names:
            print(f"{family}: {side} runs without {', '.join(sorted(names))}", flush=True)
    with tempfile.TemporaryDirectory() as directory, World(FAMILIES[family], Path(directory), off) as world:
        if options.seed is not None:
            violations = run_seed(world, family, options.seed)
            print(*world.trace, draw_plan(options.seed), *violations, sep="\n")
            sys.exit(bool(violations))
        sys.exit(search(world, family, seeds) or (options.planted and find_planted(world, family, seeds)))


def main():
    parser = argparse.ArgumentParser(prog="make sim-sglang", description="Simulate hand-offs under SGLang's schedulers.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds for each family")
    parser.add_argument("--first", type=int, default=SystemRandom().randrange(10**9), help="the first seed; by default random")
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--family", choices=FAMILIES, action="append", help="use only these kinds of pairs")
    parser.add_argument(
        "--planted", action="store_true", help="keep all features on, and check that the seeds find each planted bug"
    )
    options = parser.parse_args()
    has_failed = False
    instances.prepare()
    planted.install()
    for family in options.family or FAMILIES:  # Only a process without threads can fork the schedulers.
        for seeds, off in list_pairs(family, options):
            process = multiprocessing.get_context("fork").Process(target=run_pair, args=(family, seeds, off, options))
            process.start()
            process.join()
            has_failed |= bool(process.exitcode)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
