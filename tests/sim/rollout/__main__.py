"""``python -m tests.sim.rollout`` runs many new seeds, or replays one with its trace."""

from __future__ import annotations

import argparse
import gc
import os
import re
import sys
from collections import Counter

if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    # Tokens are hashes, and the router iterates over sets of names. A replay must repeat both.
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

from tests.sim.rollout.fatal_plans import add_crashes
from tests.sim.rollout.plain_servers import add_plain_servers
from tests.sim.rollout.plan import draw_plan
from tests.sim.rollout.planted import PLANTED, plant
from tests.sim.rollout.stalled_links import add_stalled_link
from tests.sim.rollout.training_plans import add_trainer
from tests.sim.rollout.world import World
from tests.sim.seeds import new_seeds


def main():
    parser = argparse.ArgumentParser(prog="make sim-rollout", description="Simulate rollouts.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--plant", choices=PLANTED, help="plant this bug, and stop at the first seed that finds it")
    parser.add_argument("--trainers", type=float, default=0.25, help="the share of the seeds that have a trainer")
    parser.add_argument("--plain", type=float, default=0.3, help="the share of SGLang's seeds that have plain servers")
    options = parser.parse_args()
    seeds = new_seeds(options.seeds) if options.first is None else range(options.first, options.first + options.seeds)
    if options.plant:
        plant(options.plant)
    gc.disable()
    gc.freeze()
    if options.seed is not None:
        return _replay(_draw(options.seed, options))
    if options.plant:
        return _find_planted(seeds, options, PLANTED[options.plant].symptom)
    return _run_all(seeds, options)


def _draw(seed, options):
    plan = add_plain_servers(draw_plan(seed), options.plain)
    return add_trainer(plan, options.trainers) or add_crashes(add_stalled_link(plan))


def _run(seed, options):
    gc.collect()  # Only between runs, so that no finalizer of one runs in another.
    return World(_draw(seed, options)).run()


def _replay(plan):
    world = World(plan, is_traced=True).run()
    shape = {name: value for name, value in vars(plan).items() if name not in ("slots", "requests", "events")}
    print(shape, *plan.requests, *world.trace, sep="\n")
    return 1 if world.violations else 0


def _find_planted(seeds, options, symptom):
    for seed in seeds:
        for violation in _run(seed, options).violations:
            if re.match(symptom, violation):
                print(f"seed {seed} finds the planted bug: {violation}")
                return 1
    print(f"the seeds {seeds.start} to {seeds.stop - 1} miss the planted bug")
    return 0


def _run_all(seeds, options):
    num_broken = 0
    totals = Counter()
    for seed in seeds:
        world = _run(seed, options)
        totals += world.totals
        if world.violations:
            num_broken += 1
            print(f"seed {seed} ({world.plan.engine}): {world.violations[0]}", flush=True)
    print(f"{num_broken} of the seeds {seeds.start} to {seeds.stop - 1} violate an invariant")
    print(", ".join(f"{number} {name}" for name, number in totals.most_common()))
    return 1 if num_broken else 0


if __name__ == "__main__":
    sys.exit(main())
