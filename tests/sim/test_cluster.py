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

from kvferry.config import PathPolicy, Placement
from kvferry.kvstore.daemon.replication import peer_reader
from kvferry.kvstore.daemon.replication.peers import Stripe, plan_stripes
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Role
from tests.sim.faults import without
from tests.sim.many import find_violation
from tests.sim.model import layout
from tests.sim.nodes import Place
from tests.sim.planted import PLANTED, planted
from tests.sim.shrink import replay_line, shrunk
from tests.sim.world import FINGERPRINTS, Plan, World, plan_of, run

SEED_SPACING = 300
NUM_SHARDS = 20
MOST_SEEDS = 500
TRIED_FIRST = {
    "fifo_expiry": 51,
    "lease_too_short": 13,
    "source_freed_while_read": 56,
    "blocks_for_who_let_go": 50,
    "epoch_not_compared": 14,
    "double_free": 40,
    "layout_not_checked": 19,
    "checksums_not_compared": 16,
    "fingerprint_not_checked": 11,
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


def test_blocks_are_read_from_several_peers_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """By nodes on machines of their own that have the same blocks, as those that a seed draws seldom do."""
    divided = []

    def spied(*arguments: Any) -> tuple[Stripe, ...]:
        found = plan_stripes(*arguments)
        divided.append(len(found) > 1)
        return found

    monkeypatch.setattr(peer_reader, "plan_stripes", spied)
    shape = layout(2).sized(40 * layout(2).block_bytes)
    for seed in range(200):
        if sum(divided) >= 5:
            break
        places = [
            Place(f"{role.value}-{number}", role, shape, FINGERPRINTS[0], f"machine-{number}", PathPolicy.TCP)
            for number, role in enumerate((Role.PREFILL, Role.PREFILL, Role.DECODE))
        ]
        drawn = plan_of(seed)
        faults = without(drawn.faults, "misfit")
        plan = replace(drawn, places=tuple(places), requests=14, faults=faults, placement=Placement.LOAD)
        assert not run(plan).violations, f"seed {seed}"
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


def found_by(name: str) -> int | None:
    """The first seed that shows this fault as what it is, None for none of them. Which ones are tried does not matter."""
    said = re.compile(PLANTED[name].violation)
    seeds = sorted(range(MOST_SEEDS), key=lambda seed: seed != TRIED_FIRST.get(name))
    with planted(name):
        return next((seed for seed in seeds if any(map(said.search, run(plan_of(seed)).violations))), None)


@pytest.mark.extended
@pytest.mark.timeout(900)  # the search takes minutes if the seed in TRIED_FIRST no longer shows the fault
@pytest.mark.parametrize("name", PLANTED)
def test_cluster_simulation_finds_an_injected_fault(name: str) -> None:
    found = found_by(name)
    assert found is not None, f"{PLANTED[name].violation!r} is said of none of {MOST_SEEDS} seeds"
    assert not run(plan_of(found)).violations, f"seed {found} breaks without it too"


def test_hot_prefixes_are_replicated_between_nodes_under_random_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes that compute prompts, and can use each other's blocks: few seeds draw that. Some pools are warm by then."""
    shape = layout(2)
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

    sized = shape.sized(120 * shape.block_bytes // shape.block_tokens)
    for seed in range(6):
        drawn = plan_of(seed)
        places = tuple(
            Place(f"{role.value}-{number}", role, sized, FINGERPRINTS[0], "here", drawn.places[0].paths)
            for number, role in enumerate((Role.PREFILL, Role.PREFILL, Role.PREFILL, Role.DECODE))
        )
        faults = without(drawn.faults, "misfit")
        result = run(replace(drawn, places=places, requests=50, faults=faults, placement=Placement.LOAD), kept)
        assert not result.violations, f"seed {seed}"
        copies += sum(host.node.reads.num_replicas for host in worlds.pop().hosts.values() if host.node is not None)
    assert copies
    assert any(replaced)
