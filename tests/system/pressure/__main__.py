"""``python -m tests.system.pressure --minutes=5``: one thread, one core; a seed that is given draws the same load again."""

from __future__ import annotations

import argparse
import secrets
import time
from random import Random

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from kvferry.types import Eviction
from tests.system.pressure.load import Load

_STEPS_A_SAMPLE = 500


def main() -> int:
    parser = argparse.ArgumentParser(prog="make pressure", description="Check a block pool under twice the demand it can hold.")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--blocks", type=int, default=4000)
    parser.add_argument("--eviction", type=Eviction, choices=list(Eviction), default=Eviction.ADAPTIVE)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    given = parser.parse_args()
    if not given.minutes > 0:
        parser.error("--minutes must be positive")
    print(f"seed {given.seed}")
    load = Load(Random(given.seed), given.blocks, given.eviction)
    start = time.monotonic()
    columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        bar = progress.add_task("loading", total=given.minutes * 60)
        while (passed := time.monotonic() - start) < given.minutes * 60:
            for _ in range(_STEPS_A_SAMPLE):
                load.step()
            load.sample()
            progress.update(bar, completed=passed)
    print(load.figures)
    return 0


raise SystemExit(main())
