"""Runs the connector, both sides, under vLLM's own engine core, schedulers and cache managers, without a model.

``python -m tests.sim.vllm``, in vLLM's environment, runs many new seeds or replays one with its trace.

A seed draws a ``plan``, which a ``world`` runs and checks, with its ``clients`` and ``operators``. Each ``engine`` has a real
``sidecar``, and may have ``siblings`` in a MultiConnector. Its symbolic ``model`` checks every position that a step reads. Only
the ``edges`` are replaced: the ``worker``, the ``device``, the kernel for ``checksums``, the sockets and the ``threads``.
Each run ends with one of the agent ``turns``. ``scenarios`` are short fixed schedules, and ``planted`` has the bugs that the
seeds must find. ``lost_names`` runs a pair without each of vLLM's names.
"""

import argparse
import gc
import os
import sys
from collections import Counter
from contextlib import nullcontext
from random import SystemRandom

# Request IDs are iterated in sets, so a replay needs the same string hashes.
_ENVIRONMENT = {"PYTHONHASHSEED": "0", "VLLM_LOGGING_LEVEL": "ERROR", "VLLM_NO_USAGE_STATS": "1", "OMP_NUM_THREADS": "1"}
if not _ENVIRONMENT.items() <= os.environ.items():
    os.execve(sys.executable, sys.orig_argv, os.environ | _ENVIRONMENT)  # noqa: S606

from tests.sim.vllm import early_scenarios, lookahead_scenarios, lost_names, pause_scenarios  # noqa: E402, F401 - for SCENARIOS
from tests.sim.vllm.audits import runs as audited_runs  # noqa: E402
from tests.sim.vllm.plan import FAMILIES, draw_plan  # noqa: E402
from tests.sim.vllm.planted import EXPOSED_BY, PLANTED, plant  # noqa: E402
from tests.sim.vllm.scenarios import SCENARIOS  # noqa: E402
from tests.sim.vllm.turns import DISTURBANCES  # noqa: E402
from tests.sim.vllm.world import World  # noqa: E402

_MIN_SEEDS_FOR_COVERAGE = 120


def run(seed, family=None, early_sends=None):
    """Return what a seed violates. A collection during the run would end the tasks of dead processes at an arbitrary moment."""
    gc.disable()
    world = World(draw_plan(seed, family)).run()
    violations = world.violations
    if early_sends is not None:
        early_sends.update(world.early_sends)
    del world
    gc.collect(0)
    return violations


def search(seeds, family):
    """Run ``seeds``, and return the number that fail."""
    families = Counter()
    num_broken = 0
    early_sends = Counter()
    for seed in seeds:
        families[name := draw_plan(seed, family).engines[0].config.model] += 1
        if violations := run(seed, family, early_sends):
            print(f"seed {seed} ({name}): {violations[0]}", flush=True)
            num_broken += 1
        if seed % 200 == 0:
            gc.collect()
    print(", ".join(f"{name}: {count}" for name, count in sorted(families.items())))
    print("early sends followed by", ", ".join(f"{how}: {early_sends[how]}" for how in DISTURBANCES))
    print(f"{num_broken} of the seeds {seeds.start} to {seeds.stop - 1} violate an invariant")
    if seeds.start == 0 and len(seeds) >= _MIN_SEEDS_FOR_COVERAGE and not all(early_sends[how] for how in DISTURBANCES):
        print("these seeds no longer disturb an early send in every way")
        return num_broken + 1
    return num_broken


def find_planted(seeds):
    """Plant each bug in turn, and return the number that no seed finds. Those with a scenario are left to it."""
    num_missed = 0
    for name, bug in PLANTED.items():
        if name in EXPOSED_BY:
            continue
        with plant(name):
            found = next((seed for seed in seeds if any(map(bug.symptom.search, run(seed)))), None)
        print(f"{name}: {'not found' if found is None else f'found by seed {found}'}", flush=True)
        num_missed += found is None
    return num_missed


def play_scenarios():
    """Run each scenario, and return the number that fail. Those are printed with their traces."""
    num_broken = 0
    for name, (plan, script) in SCENARIOS.items():
        world = World(plan, is_traced=True).run(script)
        if violations := world.violations:
            print(*world.trace, sep="\n")
        print(f"{name}: {violations[0] if violations else 'passed'}", flush=True)
        num_broken += bool(violations)
    for bug, name in EXPOSED_BY.items():
        plan, script = SCENARIOS[name]
        with plant(bug):
            is_found = any(map(PLANTED[bug].symptom.search, World(plan).run(script).violations))
        print(f"{bug}: {'found' if is_found else 'not found'} by {name}", flush=True)
        num_broken += not is_found
    return num_broken


def main():
    parser = argparse.ArgumentParser(prog="make sim-vllm", description="Simulate the connector under vLLM's scheduler.")
    parser.add_argument("--seeds", type=int, default=200, help="the number of seeds")
    parser.add_argument(
        "--first", type=int, default=SystemRandom().randrange(10**9), help="the first seed; by default a random one"
    )
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--family", choices=FAMILIES, help="use only this kind of KV cache")
    parser.add_argument("--plant", choices=[*PLANTED, "each"], help="plant this bug, or check that the seeds find each")
    parser.add_argument("--scenarios", action="store_true", help="run the fixed scenarios before the seeds")
    parser.add_argument("--audited", type=int, default=0, help="also run this many seeds with audits and damaged copies")
    parser.add_argument("--lose-names", type=int, default=0, metavar="N", help="also rename every N-th name that is declared")
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.seeds)
    run(0)  # This imports the rest of vLLM, which the collector then need not visit again.
    gc.collect()
    gc.freeze()
    if options.plant == "each":
        return bool(find_planted(seeds))
    with plant(options.plant) if options.plant else nullcontext():
        if options.seed is None:
            num_broken = (play_scenarios() if options.scenarios else 0) + search(seeds, options.family)
            if options.audited:
                num_broken += audited_runs.search(range(options.first, options.first + options.audited))
            if options.lose_names:
                num_broken += lost_names.search(options.lose_names)
            return bool(num_broken)
        world = World(draw_plan(options.seed, options.family), is_traced=True).run()
        print(*world.trace, world.plan, *world.violations, sep="\n")
        return bool(world.violations)


if __name__ == "__main__":
    status = main()
    gc.unfreeze()  # Triton reports objects that outlive it.
    sys.exit(status)
