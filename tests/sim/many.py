"""Many seeds on all cores."""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor

from tests.sim.world import Result, World, plan_of, run


def simulate(seeds: Iterable[int], advance: Callable[[], None] = lambda: None) -> list[Result]:
    """The results that violate something, without their traces; ``advance`` is told of each seed."""
    with cores() as pool:
        broken = []
        for result in pool.map(find_violation, seeds, chunksize=5):
            advance()
            if result is not None:
                broken.append(result)
        return broken


def cores() -> ProcessPoolExecutor:
    """A process for each core."""
    return ProcessPoolExecutor(os.cpu_count(), multiprocessing.get_context("spawn"), _leave_modules_alone)


def _leave_modules_alone() -> None:
    """Garbage is collected before each seed, and was looked for in all that is imported."""
    gc.disable()
    gc.collect()
    gc.freeze()


class _Untold(World):
    """Without a trace, which nobody would read."""

    is_traced = False


def find_violation(seed: int) -> Result | None:
    result = run(plan_of(seed), _Untold)
    return Result(result.plan, result.violations, (), result.answered, result.failed) if result.violations else None
