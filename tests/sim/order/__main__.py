"""``python -m tests.sim.order`` runs many seeds. A seed that fails does so again when it is run alone."""

import argparse
import logging
import sys
from contextlib import nullcontext
from random import SystemRandom

from tests.sim.order.planted import PLANTED, plant
from tests.sim.order.world import World, draw_plan


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.order", description="Simulate the exchange of changes and floors.")
    parser.add_argument("--seeds", type=int, default=100, help="the number of seeds")
    parser.add_argument("--first", type=int, default=SystemRandom().randrange(10**9), help="the first seed")
    parser.add_argument("--plant", choices=PLANTED, help="plant a bug, and stop at the first seed that fails")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    num_failed = 0
    with plant(options.plant) if options.plant else nullcontext():
        for seed in range(options.first, options.first + options.seeds):
            world = World(draw_plan(seed)).run()
            if world.violations:
                num_failed += 1
                print(world.plan, *world.violations[:3], sep="\n  ")
                if options.plant:
                    break
    print(f"{num_failed} of the seeds from {options.first} on violate an invariant")
    return bool(num_failed)


if __name__ == "__main__":
    sys.exit(main())
