"""Times puts and deletes of single values through real sidecars, in turns with other checkouts.

    python -m tests.workers.client.store.bench_changes [--disk] [CHECKOUT ...]

Each checkout needs its compiled core. The CPU time is that of the client, the sidecars and the router together.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import kvferry
from tests.support.value_fleet import ValueFleet

_ROOT = Path(__file__).parents[4]
_VALUE = bytes(1024)
_NUM_KEYS = 200
_SETTLE_SECONDS = 0.3  # The background work of a case counts toward its CPU time.

_Times = dict[str, tuple[float, float]]  # The median and the CPU time of a call in microseconds, by case.


class _Cases:
    def __init__(self, fleet: ValueFleet, *, has_disk: bool) -> None:
        for name in "abc":
            fleet.start(name, has_disk=has_disk)
        fleet.start("alone", has_disk=has_disk, has_directory=False)
        self._fleet = fleet
        self._author = fleet.connect("a")
        self._holder = fleet.connect("b")
        self._alone = fleet.connect("alone")
        self._numbers = count()
        fleet.connect("c").put_value("bystander", _VALUE)

    def run(self) -> _Times:
        times = {}
        for label, client, has_copies in (
            ("no directory", self._alone, False),
            ("no copy", self._author, False),
            ("one copy", self._author, True),
        ):
            keys = [str(next(self._numbers)) for _ in range(_NUM_KEYS)]

            def put(key: str, client: kvferry.Client = client) -> None:
                client.put_value(key, _VALUE)

            times[f"first put, {label}"] = self._time(put, keys)
            for name, call in (("replacing put", put), ("delete", client.delete_value)):
                while has_copies and None in self._holder.get_values(keys):
                    time.sleep(0.05)
                times[f"{name}, {label}"] = self._time(call, keys)
        del times["first put, one copy"]
        return times

    def _time(self, call: Callable[[str], object], keys: list[str]) -> tuple[float, float]:
        cpu_seconds = self._measure_cpu()
        seconds = []
        for key in keys:
            started = time.perf_counter()
            call(key)
            seconds.append(time.perf_counter() - started)
        time.sleep(_SETTLE_SECONDS)
        cpu_seconds = self._measure_cpu() - cpu_seconds
        return 1e6 * statistics.median(seconds), 1e6 * cpu_seconds / len(keys)

    def _measure_cpu(self) -> float:
        seconds = time.process_time()
        for each in (self._fleet.router, *self._fleet.sidecars.values()):
            seconds += time.clock_gettime(~each.process.pid << 3 | 2)  # This is the ID of that process's CPU clock.
        return seconds


def _serve_rounds(*, has_disk: bool) -> None:
    with tempfile.TemporaryDirectory() as folder, ValueFleet(Path(folder)) as fleet:
        cases = _Cases(fleet, has_disk=has_disk)
        for _ in sys.stdin:
            print(json.dumps(cases.run()), flush=True)


def _compare(checkouts: list[Path], num_rounds: int, *, has_disk: bool) -> None:
    samples: dict[str, dict[Path, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))
    command = [sys.executable, __file__, "--serve", *["--disk"] * has_disk]
    with ExitStack() as stack:
        children = {}
        for checkout in checkouts:
            env = os.environ | {"PYTHONPATH": f"{checkout}:{_ROOT}"}
            child = subprocess.Popen(command, cwd=checkout, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            children[checkout] = stack.enter_context(child)
        for number in range(1 + num_rounds):
            for checkout in checkouts if number % 2 else reversed(checkouts):
                print(file=children[checkout].stdin, flush=True)
                for case, times in json.loads(children[checkout].stdout.readline()).items():
                    if number:  # The first round is a warm-up.
                        samples[case][checkout].append(times)
    print(f"{'us per call (CPU)':30}", *(f"{checkout.name:>20}" for checkout in checkouts))
    for case, by_checkout in samples.items():
        cells = []
        for checkout in checkouts:
            wall, cpu = map(statistics.median, zip(*by_checkout[checkout], strict=True))
            cells.append(f"{wall:.0f} ({cpu:.0f})".rjust(20))
        print(f"{case:30}", *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", nargs="*", type=Path, help="other checkouts to compare with")
    parser.add_argument("--disk", action="store_true", help="give the sidecars disk tiers")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        _serve_rounds(has_disk=options.disk)
    else:
        _compare([_ROOT, *(each.resolve() for each in options.checkouts)], options.rounds, has_disk=options.disk)


if __name__ == "__main__":
    main()
