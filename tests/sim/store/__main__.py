"""``python -m tests.sim.store`` runs many new seeds, or replays one with its trace."""

from __future__ import annotations

import argparse
import gc
import os
import re
import sys
import traceback
from dataclasses import replace
from functools import partial

if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    # The product iterates over sets of keys, whose order a replay must repeat.
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

from kvferry.common import open_files
from tests.sim.seeds import new_seeds
from tests.sim.store.fleet.plan import draw_fleet_plan
from tests.sim.store.fleet.world import FleetWorld
from tests.sim.store.hybrids import HybridWorld, draw_hybrid_plan
from tests.sim.store.plan import draw_plan
from tests.sim.store.planted import PLANTED, SCENARIO_OF_BUG, plant
from tests.sim.store.world import World

_SEEDS_PER_PROCESS = 40
_SCENARIOS = {
    "host": (World, draw_plan),
    "joint": (World, partial(draw_plan, is_joint=True)),
    "hybrid": (HybridWorld, draw_hybrid_plan),
    "fleet": (FleetWorld, draw_fleet_plan),
    "absence": (FleetWorld, partial(draw_fleet_plan, forced=("absence", "floods"))),
    "last_changes": (FleetWorld, partial(draw_fleet_plan, forced=("last_changes",))),
    "erase_crashes": (FleetWorld, partial(draw_fleet_plan, forced=("erase", "erase_crashes"))),
}


def main():
    parser = argparse.ArgumentParser(prog="make sim-store", description="Simulate the KV store.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--seed", type=int, nargs="+", help="replay these seeds and print their traces")
    parser.add_argument(
        "--plant", choices=PLANTED, nargs="+", help="plant each bug in turn, and stop at the first seed that finds it"
    )
    parser.add_argument(
        "--scenario", choices=_SCENARIOS, help="by default, every fourth seed is a host and the others are fleets"
    )
    options = parser.parse_args()
    seeds = new_seeds(options.seeds) if options.first is None else range(options.first, options.first + options.seeds)
    seeds = options.seed or seeds
    open_files.raise_limit()
    gc.disable()
    # The children inherit what this imports and caches.
    warm_up = FleetWorld(replace(draw_fleet_plan(1), num_rounds=1)).run()
    batches = [seeds[first : first + _SEEDS_PER_PROCESS] for first in range(0, len(seeds), _SEEDS_PER_PROCESS)]
    if options.plant:
        num_found = 0
        for bug in options.plant:
            with plant(bug):
                num_found += any(_run_in_child(batch, options, [warm_up], bug) for batch in batches)
        print(f"{num_found} of {len(options.plant)} planted bugs were found")
        return 1 if num_found else 0
    num_broken = sum(_run_in_child(batch, options, [warm_up]) for batch in batches)
    print(f"{num_broken} of the seeds {seeds[0]} to {seeds[-1]} violate an invariant")
    return 1 if num_broken else 0


def _run_in_child(seeds, options, worlds, bug=None):
    """Return the number of seeds that fail. A run leaves suspended tasks and threads behind, so ``worlds`` keeps it."""
    if child := os.fork():
        return abs(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    num_broken = 0
    for seed in seeds:
        default = SCENARIO_OF_BUG.get(bug, "fleet" if seed % 4 else "host")
        kind, draw = _SCENARIOS[options.scenario or default]
        world = kind(draw(seed), is_traced=options.seed is not None)
        worlds.append(world)
        try:
            world.run()
        except Exception:  # noqa: BLE001 - reported with its seed
            world.violations.append(traceback.format_exc())
        if options.seed is not None:
            print(*world.trace, world.plan, *world.violations, sep="\n", flush=True)
        elif world.violations:
            print(f"seed {seed}: {world.violations[0]}", flush=True)
        if bug is None:
            num_broken += bool(world.violations)
        elif any(re.match(PLANTED[bug].symptom, each) for each in world.violations):
            print(f"seed {seed} finds the planted bug {bug}", flush=True)
            os._exit(1)
    os._exit(num_broken)


if __name__ == "__main__":
    sys.exit(main())
