"""Measures link monitoring on soft-RoCE. docs/contributing/benchmarks.md#hand-offs-on-a-full-link has the method."""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from itertools import chain
from pathlib import Path

from tests.system.links.roce.fleet import is_named, start_fleet
from tests.system.links.roce.network import Port

LINE_RATE = 12.5e6  # bytes per second
PAIRS = [(1, 3), (2, 4), (1, 4), (2, 3)]  # Two prefill and two decode instances.
FAULTS = {
    "lossy": lambda network, port: network.impair(port, loss=0.05),
    "slow": lambda network, port: network.impair(port, fraction=0.1),
    "dead": lambda network, port: network.impair(port, loss=1.0),
    "unplugged": lambda network, port: network.unplug(port),
}
CAUSES = {"lossy": {"loss"}, "slow": {"unknown"}, "dead": {"unreachable"}, "unplugged": {"flapping", "unreachable"}}
_MAX_DELAY_SECONDS = 30
_WARM_UP_SECONDS = 4


async def measure_detection(fleet, kinds):
    """Plant each fault in turn, at senders and receivers alternately. Return whether exactly those were reported."""
    is_right = True
    await fleet.learn_baselines()
    for index, kind in enumerate(kinds):
        await fleet.settle()
        await asyncio.sleep(_WARM_UP_SECONDS)
        port = Port((1, 3, 2, 4)[index % 4])
        started = time.monotonic()
        with FAULTS[kind](fleet.network, port):
            delay = await fleet.wait_until_named(port, _MAX_DELAY_SECONDS)
        print(f"{kind} {port.device}: " + ("missed" if delay is None else f"named after {delay:.1f} s"), flush=True)
        is_right &= delay is not None
        for incident in fleet.list_incidents(started)[0]:
            is_accurate = is_named(port, incident) and incident.cause in CAUSES[kind]
            print(f"  {'' if is_accurate else 'WRONG: '}{incident.summary}", flush=True)
            is_right &= is_accurate
    return is_right


async def count_false_incidents(fleet, minutes):
    await asyncio.sleep(60 * minutes)
    found = fleet.list_incidents()
    print(f"incidents of each router in {minutes:g} minutes: {[len(each) for each in found]}")
    for incident in chain(*found):
        print(f"  {incident.summary}: {' | '.join(incident.evidence)}")
    return not any(found)


async def run(options, folder):
    line_rate = 0 if options.healthy_minutes else LINE_RATE
    async with start_fleet(folder, (options.rails,) * 4, line_rate) as fleet, fleet.handing_off(PAIRS, options.period):
        if options.healthy_minutes:
            is_right = await count_false_incidents(fleet, options.healthy_minutes)
        else:
            is_right = await measure_detection(fleet, options.faults)
    print(f"hand-offs: {dict(fleet.outcomes)}")
    return is_right


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=["lossy", "slow", "dead"])
    parser.add_argument("--healthy-minutes", type=float, default=0, help="plant nothing, and count the incidents in this time")
    parser.add_argument("--period", type=float, default=2.0, help="seconds between the hand-offs of each of the four pairs")
    parser.add_argument("--rails", type=int, default=1, help="RDMA ports of each host")
    options = parser.parse_args()
    if launcher := os.environ.get("KVFERRY_RDMA_VM"):
        from tests.rdma.guests import GUEST_VARIABLES, ROOT

        variables = [f"--env={each}" for each in (*GUEST_VARIABLES, f"PYTHONPATH={ROOT}", "KVFERRY_RDMA_VM=")]
        # A guest that spans several CPUs spends much of its time on wake-ups between them.
        os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
        seconds = round(60 * options.healthy_minutes + 200 * (1 + len(options.faults)))
        command = [sys.executable, "-m", __spec__.name, *sys.argv[1:]]
        guest = [launcher, "--net=netns", f"--timeout={seconds}", "--mem=3000", "--cpus=1", *variables]
        return subprocess.call([*guest, "--", *command])
    with tempfile.TemporaryDirectory() as folder:
        return 0 if asyncio.run(run(options, Path(folder))) else 1


if __name__ == "__main__":
    sys.exit(main())
