"""Whatever goes wrong in a cluster, its invariants hold; and the simulation that says so finds what is planted."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvferry.config import Placement, RouterConfig
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.replication import peer_reader
from kvferry.kvstore.daemon.replication.peers import Stripe, plan_stripes
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Role
from tests.sim.faults import parse, without
from tests.sim.many import find_violation
from tests.sim.nodes import Place
from tests.sim.planted import PLANTED, planted
from tests.sim.shrink import replay_line, shrunk
from tests.sim.world import Plan, World, plan_of, run

SEED_SPACING = 300
NUM_SHARDS = 20
MOST_SEEDS = 300
TRIED_FIRST = {
    "source_freed_while_read": 8,
    "preempted_kv_counts": 4,
    "lease_too_short": 1,
    "lease_never_ends": 1,
    "fingerprint_not_checked": 14,
    "retried_after_a_token": 40,
}
"""Seeds that showed a fault when last looked for, where few do: searching takes minutes."""
ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("shard", range(NUM_SHARDS))
def test_invariants_hold_under_random_faults(shard: int, run_seed: int, pytestconfig: pytest.Config) -> None:
    """A failing seed is shrunk, and the message gives the command that replays it. ``make sim`` explores new seeds."""
    first = run_seed * SEED_SPACING
    seeds = range(first, first + pytestconfig.getoption("--simulated-clusters"))[shard::NUM_SHARDS]
    if not seeds:
        pytest.skip("--simulated-clusters leaves no seed for this shard")
    broken = [result for result in map(find_violation, seeds) if result is not None]
    smaller = [shrunk(result) for result in broken[:2]]
    assert not broken, "\n".join(f"{result.violations[0]}\n{replay_line(result.plan)}" for result in smaller)


def test_prefill_that_is_sent_again_after_a_reset_is_not_the_clients_error():
    faults = parse("delay=0.1 lose=0.02 resets=3 skew=0.01")
    assert not run(replace(plan_of(117084902), requests=13, faults=faults)).violations


def _plan_sharing(seed: int, *, num_prefills: int, num_requests: int) -> Plan:
    """Return a seed's faults for nodes on separate machines that can use each other's blocks. Requests ignore where those are."""
    roles = [*[Role.PREFILL] * num_prefills, Role.DECODE]
    places = [Place(f"{role.value}-{number}", role, machine=f"machine-{number}") for number, role in enumerate(roles)]
    router = RouterConfig(placement=Placement.LOAD, request_timeout=30.0)
    return Plan(seed, without(plan_of(seed).faults, "misfit"), tuple(places), num_requests, (router,))


def test_blocks_are_read_from_several_peers_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """By nodes on machines of their own that have the same blocks, as those that a seed draws seldom do."""
    divided = []

    def spied(*arguments: Any) -> tuple[Stripe, ...]:
        found = plan_stripes(*arguments)
        divided.append(len(found) > 1)
        return found

    monkeypatch.setattr(peer_reader, "plan_stripes", spied)
    for seed in range(20):
        assert not run(_plan_sharing(seed, num_prefills=2, num_requests=14)).violations, f"seed {seed}"
        if any(divided):
            break
    assert any(divided)


@pytest.mark.extended
def test_cluster_simulation_replays_a_seed_exactly() -> None:
    code = "import sys; from tests.sim.world import plan_of, run; print(*run(plan_of(int(sys.argv[1]))).trace, sep='\\n')"
    for seed in (1, 2):
        traces = []
        for hashing in ("1", "2"):
            environ = {**os.environ, "PYTHONHASHSEED": hashing}
            command = [sys.executable, "-c", code, str(seed)]
            traces.append(subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, check=True, timeout=60).stdout)
        assert len(traces[0]) > 1000
        assert hashlib.sha256(traces[0]).digest() == hashlib.sha256(traces[1]).digest()


def found_by(name: str) -> Plan | None:
    """The first plan that shows this fault as what it is, None for none of them. Which ones are tried does not matter."""
    said = re.compile(PLANTED[name].violation)
    seeds = sorted(range(MOST_SEEDS), key=lambda seed: seed != TRIED_FIRST.get(name))
    plans = (replace(plan_of(seed), faults=parse(PLANTED[name].faults)) for seed in seeds)
    with planted(name):
        return next((plan for plan in plans if any(map(said.search, run(plan).violations))), None)


@pytest.mark.extended
@pytest.mark.timeout(900)  # the search takes minutes if the seed in TRIED_FIRST no longer shows the fault
@pytest.mark.parametrize("name", PLANTED)
def test_cluster_simulation_finds_an_injected_fault(name: str) -> None:
    found = found_by(name)
    assert found is not None, f"{PLANTED[name].violation!r} is said of none of {MOST_SEEDS} seeds"
    assert not run(found).violations, f"seed {found.seed} breaks without it too"


def test_hot_prefixes_are_replicated_between_nodes_under_random_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes that compute prompts, and can use each other's blocks: few seeds draw that. Some pools are warm by then."""
    copies = 0
    worlds = []
    replaced = list[bool]()
    evict_matching = BlockPool.evict_matching

    def noted(pool: BlockPool, count: int, may_go: Callable[[Block], bool]) -> bool:
        replaced.append(evict_matching(pool, count, may_go))
        return replaced[-1]

    monkeypatch.setattr(BlockPool, "evict_matching", noted)

    def kept(plan: Plan) -> World:
        worlds.append(World(plan))
        return worlds[-1]

    for seed in range(10):
        assert not run(_plan_sharing(seed, num_prefills=3, num_requests=30), kept).violations, f"seed {seed}"
        for host in worlds.pop().hosts.values():
            pools = host.sidecar.sidecar._nodes.values()
            copies += sum(pool.reads.num_replicas for pool in pools if isinstance(pool, CachePool))
        if copies and any(replaced):
            break
    assert copies
    assert any(replaced)
