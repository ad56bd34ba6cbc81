"""Runs one round: injects the planned faults into a cluster under load, then checks that it has recovered."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.chaos.faults import act
from tests.system.e2e.chaos.handoffs import HandoffCounts, Sample, take_sample
from tests.system.e2e.chaos.plan import Fault, Kind, adapt_to_vllm, plan
from tests.system.e2e.chaos.vllm_cluster import VllmClusterProcess
from tests.system.e2e.cluster_process import ClusterProcess, children, command_line, started
from tests.system.e2e.load import LONGEST_ASK, Load, Tally, make_asks, put_under_load
from tests.vllm.support.engines import ENVIRONMENT

CLIENTS = 12
"""Three of four hold a stream open all the time."""

NODES = ("prefill-0", "prefill-1", "decode-0", "decode-1")
DEADLINE = 12.0
_CALM_SECONDS = 2.0
_SAMPLE_SECONDS = 1.0
_LONGEST_ROUND_SECONDS = 300.0
_SHM = Path("/dev/shm")
# More than a calm cluster has: channels to nodes that came back, pools of threads that grow to their bound; not one a request.
_SPARE = 24
_VLLM_ARGS = "--enforce-eager --block-size=32 --max-num-batched-tokens=128 --max-num-seqs=16"
_BLOCKS = (("--prefill-block-tokens=16", "--decode-block-tokens=32"), ("--prefill-block-tokens=32", "--decode-block-tokens=16"))


@dataclass(frozen=True, slots=True)
class Round:
    """``seed`` draws the model, the prompts and the plan; ``path`` is the transfer path; ``vllm_python`` selects vLLM."""

    seed: str
    seconds: float
    path: str
    vllm_python: str = ""


@dataclass(slots=True)
class Result:
    """Counts of faults, request outcomes and vLLM's hand-offs. ``tally.wrong`` lists the violations."""

    faults: Counter[str] = field(default_factory=Counter)
    tally: Tally = field(default_factory=Tally)
    handoffs: Counter[str] = field(default_factory=Counter)
    possible: Counter[str] = field(default_factory=Counter)

    def add(self, other: Result) -> None:
        self.faults += other.faults
        self.handoffs += other.handoffs
        self.possible += other.possible
        self.tally.ends += other.tally.ends
        self.tally.wrong += other.tally.wrong
        self.tally.lateness = max(self.tally.lateness, other.tally.lateness)

    def check_faults_injected(self) -> None:
        """Record a failure unless at least half of the planned faults, and at least one, hit their target."""
        num_planned = self.faults.total()
        num_injected = num_planned - self.faults["missed"]
        self.tally.check(num_injected >= max(1, num_planned / 2), f"only {num_injected} of {num_planned} faults were injected")

    def describe_handoffs(self) -> str:
        total = f"{self.handoffs['received']} received, {self.handoffs['lost']} lost and recomputed"
        return f"{total}; {self.possible['received']} for the {self.possible['prompts']} prompts that could have one"

    def __str__(self) -> str:
        done = ", ".join(f"{count} {name}" for name, count in sorted(self.faults.items()))
        ends = ", ".join(f"{count} {name}" for name, count in self.tally.ends.most_common())
        if self.handoffs:
            ends += f"\nhand-offs: {self.describe_handoffs()}"
        lateness = f"the slowest client finished {-self.tally.lateness:.2f} s before its deadline"
        if self.tally.lateness > 0:
            lateness = f"the slowest client finished {self.tally.lateness:.2f} s after its deadline"
        return f"faults: {done}\nrequests: {ends}\n{lateness}\n{len(self.tally.wrong)} violations"


def rounds(seed: int, seconds: float, vllm_python: str = "") -> list[Round]:
    """Rounds of at most five minutes, by shared memory and by TCP in turn."""
    count = -(-int(seconds) // int(_LONGEST_ROUND_SECONDS)) or 1
    first = random.Random(seed).randrange(2)
    return [
        Round(f"{seed}-{number}", seconds / count, ("shm", "tcp")[(first + number) % 2], vllm_python) for number in range(count)
    ]


def play(round_: Round, folder: Path) -> Result:
    """Run a round and print its faults as they happen. The logs stay in ``folder``."""
    rng = random.Random(round_.seed)
    faults = list(plan(rng, round_.seconds, NODES))
    before = set(_SHM.iterdir())
    model = tiny_llama(folder / "model", seed=rng.randrange(1000), head_dim=32 if round_.vllm_python else 16)
    load = Load(make_asks(model, rng, 60), CLIENTS, DEADLINE, round_.seed)
    result = Result(tally=Tally(has_faults=True))
    options = {}
    settings = ["--prefill=2", "--decode=2", f"--path={round_.path}", f"--request-timeout={DEADLINE}"]
    if round_.vllm_python:
        faults = list(adapt_to_vllm(faults))
        settings += ["--engine=vllm", "--pool-bytes=4MiB", "--store-bytes=8MiB", f"--vllm-args={_VLLM_ARGS}"]
        env = {name: value for name, value in ENVIRONMENT.items() if name != "VLLM_CPU_KVCACHE_SPACE"}
        options = {"python": round_.vllm_python, "cls": VllmClusterProcess, "env": env}
    else:
        settings += ["--chunk-tokens=64", "--pool-bytes=512KiB", f"--context={LONGEST_ASK + 20}", *rng.choice(_BLOCKS)]
    print(f"round {round_.seed}: {round_.seconds:g} s, {len(faults)} faults, {' '.join(settings)}", flush=True)
    with started(model, folder / "run", *settings, **options) as cluster:
        cluster.wait_whole(len(NODES))
        if isinstance(cluster, VllmClusterProcess):
            load = replace(load, asks=[cluster.answer_alone(NODES[0], ask) for ask in load.asks])
        _check_calm(cluster, load, result.tally, "before the faults")
        usual = cluster.resources()
        asyncio.run(_run_load(cluster, load, faults, round_.seconds, result))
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


async def _run_load(cluster: ClusterProcess, load: Load, faults: Sequence[Fault], seconds: float, result: Result) -> None:
    begun = time.monotonic()
    tally = result.tally
    is_vllm = isinstance(cluster, VllmClusterProcess)
    acting: set[Fault] = set()
    recent: set[Fault] = set()  # Those that have acted since the last samples.

    async def hit(fault: Fault) -> None:
        await asyncio.sleep(begun + fault.at - time.monotonic())
        if fault.process == "router":
            tally.router_killed = time.monotonic()
        elif is_vllm and fault.kind is Kind.KILL and fault.process.endswith("worker"):
            tally.vllm_killed = time.monotonic()
        acting.add(fault)
        recent.add(fault)
        injected = await act(cluster, fault)
        acting.remove(fault)
        result.faults[fault.kind.value if injected else "missed"] += 1
        print(fault, "" if injected else "missed", flush=True)

    async def take_samples() -> dict[str, Sample]:
        return {node: await asyncio.to_thread(take_sample, cluster, node) for node in NODES if is_vllm}

    counts = HandoffCounts(await take_samples())
    async with asyncio.TaskGroup() as group:
        running = {group.create_task(hit(fault)) for fault in faults}
        running.add(group.create_task(put_under_load(cluster, load, seconds, tally)))
        while running:
            _, running = await asyncio.wait(running, timeout=_SAMPLE_SECONDS)
            samples = await take_samples()
            counts.add(samples, {fault.process.rpartition("-")[0] for fault in recent})
            recent.intersection_update(acting)
    result.handoffs += counts.total
    result.possible += counts.possible
    # A decode instance recomputes what it does not receive, so equal tokens alone prove no transfer.
    if is_vllm and faults:
        tally.check(counts.reaches_floor(CLIENTS), f"too few hand-offs: {result.describe_handoffs()}")
    elif is_vllm:
        num_received = counts.total["received"]
        tally.check(num_received >= tally.ends["whole"], f"only {num_received} hand-offs for {tally.ends['whole']} responses")


def _check_calm(cluster: ClusterProcess, load: Load, tally: Tally, when: str) -> None:
    """Check that no request fails without faults."""
    calm = Result()
    asyncio.run(_run_load(cluster, load, (), _CALM_SECONDS, calm))
    ends = calm.tally.ends
    calm.tally.check(set(ends) <= {"whole", "left", "429"} and ends["whole"] > 0, str(ends))
    tally.wrong += [f"{when}: {each}" for each in calm.tally.wrong]


def _check_end(cluster: ClusterProcess, load: Load, usual: dict[str, tuple[int, int]], tally: Tally) -> None:
    """Check that all nodes serve again, that no blocks, descriptors or threads have leaked, and that no log shows a defect."""
    try:
        cluster.wait_whole(len(NODES))
        cluster.wait_quiet(DEADLINE + 10)
        _check_calm(cluster, load, tally, "after the faults")
        cluster.wait_quiet(DEADLINE + 10)
    except AssertionError as error:
        tally.wrong.append(str(error))
        return
    finally:
        tally.wrong += cluster.defects()
    pools = [node["pool"] for node in cluster.state()["nodes"]]
    tally.check(len(pools) >= len(NODES) and all(pool["free"] == pool["total"] for pool in pools), f"pools: {pools}")
    for kind, (descriptors, threads) in cluster.resources().items():
        few = descriptors <= usual[kind][0] + _SPARE and threads <= usual[kind][1] + _SPARE
        tally.check(few, f"a {kind} has {descriptors} descriptors and {threads} threads, {usual[kind]} before")
