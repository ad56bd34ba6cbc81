"""``python -m tests.sim``: many new seeds, or one again with all that was said and done."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from rich.console import Console
from rich.progress import MofNCompleteColumn, Progress, TimeElapsedColumn

from tests.sim.faults import parse
from tests.sim.many import simulate
from tests.sim.seeds import new_seeds
from tests.sim.shrink import replay_line, shrunk
from tests.sim.world import plan_of, run


def main() -> int:
    parser = argparse.ArgumentParser(prog="make sim", description="Simulate the cluster.")
    parser.add_argument("--seeds", type=int, default=200, help="how many new ones")
    parser.add_argument("--first", type=int, help="begin with this one instead of a new one")
    parser.add_argument("--seed", type=int, help="this one again, with its trace")
    parser.add_argument("--requests", type=int, help="of the one seed")
    parser.add_argument("--faults", help="of the one seed, for example 'delay=0.2 kills=1'")
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    return _replay(options) if options.seed is not None else _many(options)


def _replay(options: argparse.Namespace) -> int:
    plan = plan_of(options.seed)
    if options.faults is not None:
        plan = replace(plan, faults=parse(options.faults))
    if options.requests is not None:
        plan = replace(plan, requests=options.requests)
    result = run(plan)
    print(*result.trace, sep="\n")
    print(f"{plan.faults}\n{result.answered} requests answered, {result.failed} failed by a typed error")
    print(*(f"VIOLATED: {what}" for what in result.violations), sep="\n")
    return 1 if result.violations else 0


def _many(options: argparse.Namespace) -> int:
    seeds = new_seeds(options.seeds) if options.first is None else range(options.first, options.first + options.seeds)
    print(f"seeds {seeds.start} to {seeds.stop - 1}")
    with Progress(
        *Progress.get_default_columns(), MofNCompleteColumn(), TimeElapsedColumn(), console=Console(stderr=True)
    ) as bar:
        task = bar.add_task("simulating", total=len(seeds))
        broken = simulate(seeds, lambda: bar.advance(task))
    for result in broken:  # Shrinking takes minutes.
        print(f"seed {result.plan.seed}: {result.violations[0]}", flush=True)
    for result in broken[:3]:
        small = shrunk(result)
        print(f"VIOLATED: {small.violations[0]}\n  {replay_line(small.plan)}")
    print(f"{len(broken)} of {len(seeds)} seeds violate something")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
