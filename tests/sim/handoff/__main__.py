"""``python -m tests.sim.handoff`` runs many new seeds, or replays one with its trace."""

from __future__ import annotations

import argparse
import sys
from contextlib import nullcontext

from tests.sim.handoff.planted import PLANTED, plant
from tests.sim.handoff.scenarios import SCENARIOS
from tests.sim.handoff.world import World
from tests.sim.seeds import new_seeds


def main():
    parser = argparse.ArgumentParser(prog="make sim-handoff", description="Simulate the hand-off engine.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds")
    parser.add_argument("--first", type=int, help="the first seed; by default a random one")
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--scenario", choices=SCENARIOS, default="mixed", help="the plans to draw from")
    parser.add_argument("--plant", choices=PLANTED, help="plant this bug")
    options = parser.parse_args()
    seeds = new_seeds(options.seeds) if options.first is None else range(options.first, options.first + options.seeds)
    seeds = seeds if options.seed is None else range(options.seed, options.seed + 1)
    num_broken = 0
    with plant(options.plant) if options.plant else nullcontext():
        for seed in seeds:
            world = World(SCENARIOS[options.scenario](seed), is_traced=options.seed is not None).run()
            if options.seed is not None:
                print(*world.trace, world.plan, *world.violations, sep="\n")
            elif world.violations:
                print(f"seed {seed}: {world.violations[0]}", flush=True)
            num_broken += bool(world.violations)
    print(f"{num_broken} of the seeds {seeds.start} to {seeds.stop - 1} violate an invariant")
    return 1 if num_broken else 0


if __name__ == "__main__":
    sys.exit(main())
