"""One round: a cluster under load, hit as planned, and what must hold when all is over."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.chaos.faults import act
from tests.e2e.chaos.plan import Fault, plan
from tests.e2e.cluster_process import ClusterProcess, children, command_line, started
from tests.e2e.load import LONGEST_ASK, Load, Tally, make_asks, put_under_load
from tests.tiny_models import tiny_llama

__all__ = ["CLIENTS", "Result", "Round", "play", "rounds"]

CLIENTS = 12
"""Three of four hold a stream open all the time."""

NODES = ("prefill-0", "prefill-1", "decode-0", "decode-1")
DEADLINE = 12.0
_CALM_SECONDS = 2.0
_LONGEST_ROUND_SECONDS = 300.0
_SHM = Path("/dev/shm")
# More than a calm cluster has: channels to nodes that came back, pools of threads that grow to their bound; not one a request.
_SPARE = 24
_BLOCKS = (("--prefill-block-tokens=16", "--decode-block-tokens=32"), ("--prefill-block-tokens=32", "--decode-block-tokens=16"))


@dataclass(frozen=True, slots=True)
class Round:
    """``seed`` draws the model, the prompts and the plan; ``path`` is the cluster's."""

    seed: str
    seconds: float
    path: str


@dataclass(slots=True)
class Result:
    """What was done and how requests ended; ``tally.wrong`` is empty where every promise was kept."""

    faults: Counter[str] = field(default_factory=Counter)
    tally: Tally = field(default_factory=Tally)

    def add(self, other: Result) -> None:
        self.faults += other.faults
        self.tally.ends += other.tally.ends
        self.tally.wrong += other.tally.wrong
        self.tally.lateness = max(self.tally.lateness, other.tally.lateness)

    def check_faults_injected(self) -> None:
        """Record a failure unless at least half of the planned faults, and at least one, hit their target."""
        num_planned = self.faults.total()
        num_injected = num_planned - self.faults["missed"]
        self.tally.check(num_injected >= max(1, num_planned / 2), f"only {num_injected} of {num_planned} faults were injected")

    def __str__(self) -> str:
        done = ", ".join(f"{count} {name}" for name, count in sorted(self.faults.items()))
        ends = ", ".join(f"{count} {name}" for name, count in self.tally.ends.most_common())
        lateness = f"the slowest client finished {-self.tally.lateness:.2f} s before its deadline"
        if self.tally.lateness > 0:
            lateness = f"the slowest client finished {self.tally.lateness:.2f} s after its deadline"
        return f"faults: {done}\nrequests: {ends}\n{lateness}\n{len(self.tally.wrong)} violations"


def rounds(seed: int, seconds: float) -> list[Round]:
    """Rounds of at most five minutes, by shared memory and by TCP in turn."""
    count = -(-int(seconds) // int(_LONGEST_ROUND_SECONDS)) or 1
    first = random.Random(seed).randrange(2)
    return [Round(f"{seed}-{number}", seconds / count, ("shm", "tcp")[(first + number) % 2]) for number in range(count)]


def play(round_: Round, folder: Path) -> Result:
    """The whole round, printed as it goes. Nothing of it is left, but its logs in ``folder``."""
    rng = random.Random(round_.seed)
    faults = list(plan(rng, round_.seconds, NODES))
    before = set(_SHM.iterdir())
    model = tiny_llama(folder / "model", seed=rng.randrange(1000))
    load = Load(make_asks(model, rng, 60), CLIENTS, DEADLINE, round_.seed)
    result = Result()
    settings = (
        *("--prefill=2", "--decode=2", "--chunk-tokens=64", "--pool-bytes=512KiB", f"--context={LONGEST_ASK + 20}"),
        *(f"--path={round_.path}", f"--request-timeout={DEADLINE}", *rng.choice(_BLOCKS)),
    )
    print(f"round {round_.seed}: {round_.seconds:g} s, {len(faults)} faults, {' '.join(settings)}", flush=True)
    with started(model, folder / "run", *settings) as cluster:
        cluster.wait_whole(len(NODES))
        calm = asyncio.run(put_under_load(cluster, load, _CALM_SECONDS))
        usual = cluster.resources()
        result.tally = asyncio.run(_storm(cluster, load, faults, round_.seconds, result.faults))
        result.tally.wrong += calm.wrong
        result.check_faults_injected()
        _check_end(cluster, load, usual, result.tally)
        processes = children(cluster.process.pid)
        status = cluster.stop()
    result.tally.check(status == 0, f"kvferry up ended with status {status}")
    left = [command_line(pid) for pid in processes if command_line(pid)]
    left += [[str(path)] for path in (folder / "run").rglob("*") if path.is_socket()]
    left += [[str(path)] for path in set(_SHM.iterdir()) - before if "kvferry" in path.name]
    result.tally.check(not left, f"left behind: {left}")
    return result


async def _storm(cluster: ClusterProcess, load: Load, faults: Sequence[Fault], seconds: float, done: Counter[str]) -> Tally:
    begun, tally = time.monotonic(), Tally()

    async def hit(fault: Fault) -> None:
        await asyncio.sleep(begun + fault.at - time.monotonic())
        if fault.process == "router":
            tally.router_killed = time.monotonic()
        injected = await act(cluster, fault)
        done[fault.kind.value if injected else "missed"] += 1
        print(fault, "" if injected else "missed", flush=True)

    async with asyncio.TaskGroup() as group:
        group.create_task(put_under_load(cluster, load, seconds, tally))
        for fault in faults:
            group.create_task(hit(fault))
    return tally


def _check_end(cluster: ClusterProcess, load: Load, usual: dict[str, tuple[int, int]], tally: Tally) -> None:
    """All nodes serve again, all blocks are free, nothing has grown, nobody speaks of a defect."""
    try:
        cluster.wait_whole(len(NODES))
        cluster.wait_quiet(DEADLINE + 10)
        after = asyncio.run(put_under_load(cluster, load, _CALM_SECONDS))
        cluster.wait_quiet(DEADLINE + 10)
    except AssertionError as error:
        tally.wrong.append(str(error))
        return
    tally.wrong += after.wrong
    tally.check(set(after.ends) <= {"whole", "left", "429"}, f"after the storm: {after.ends}")
    tally.check(after.ends["whole"] > 0, f"after the storm: {after.ends}")
    pools = [node["pool"] for node in cluster.state()["nodes"]]
    tally.check(len(pools) == len(NODES) and all(pool["free"] == pool["total"] for pool in pools), f"pools: {pools}")
    for kind, (descriptors, threads) in cluster.resources().items():
        few = descriptors <= usual[kind][0] + _SPARE and threads <= usual[kind][1] + _SPARE
        tally.check(few, f"a {kind} has {descriptors} descriptors and {threads} threads, {usual[kind]} before")
    tally.wrong += cluster.defects()
