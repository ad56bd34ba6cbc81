"""Placements against the obvious: a set of keys a node, and a loop over the chain."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvferry.clock import ManualClock
from kvferry.errors import OverloadedError
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.directory import EmbeddedDirectory, InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.directory import placements as placements_module
from kvferry.kvstore.directory.placements import Placements
from kvferry.types import Incarnation, NodeAddress, NodeId
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.oracle import digest, located

KEYS = block_keys(Namespace(""), Fingerprint("m", "r", "float32"), 1, range(12))
NODES = [NodeAddress(NodeId(name), Incarnation(f"{life:016x}")) for name in "ab" for life in range(2)]

some_keys = st.lists(st.sampled_from(KEYS), max_size=12, unique=True)


class PlacementsMachine(RuleBasedStateMachine):
    @initialize(step=st.integers(1, 3))
    def start(self, step: int) -> None:
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(placements_module, "_RECLAIM_BATCH", step)
        self.placements = Placements()
        self.stored: dict[NodeAddress, set[BlockKey]] = {}

    def teardown(self) -> None:
        self.patch.undo()

    @rule(address=st.sampled_from(NODES), stored=some_keys, removed=some_keys, anew=st.booleans())
    def report(self, address: NodeAddress, stored: list[BlockKey], removed: list[BlockKey], anew: bool) -> None:
        removed = [key for key in removed if key not in stored]
        said = self.placements.report(InventoryReport(address, tuple(stored), tuple(removed), anew))
        before = set() if anew else self.stored.get(address, set())
        self.stored[address] = (before | set(stored)) - set(removed)
        assert said == digest(self.stored[address])

    @rule(address=st.sampled_from(NODES))
    def forget(self, address: NodeAddress) -> None:
        self.placements.forget(address)
        self.stored.pop(address, None)

    @rule()
    def give_back(self) -> None:
        self.placements.give_back()

    @rule(chain=some_keys)
    def locate(self, chain: list[BlockKey]) -> None:
        found = self.placements.locate(chain)
        assert set(found) == located(self.stored, chain)
        assert [one.blocks for one in found] == sorted((one.blocks for one in found), reverse=True)

    @rule()
    def all_void_memory_is_given_back(self) -> None:
        for _ in range(100):
            self.placements.give_back()
        assert len(self.placements) == sum(map(len, self.stored.values()))

    @invariant()
    def whole(self) -> None:
        if hasattr(self, "placements"):
            self.placements.check_invariants()


TestPlacements = PlacementsMachine.TestCase


def test_block_report_beyond_the_directorys_entry_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placements_module, "_MAX_PLACEMENTS", 3)
    placements = Placements()
    placements.report(InventoryReport(NODES[0], tuple(KEYS[:3])))
    with pytest.raises(OverloadedError, match="3 placements"):
        placements.report(InventoryReport(NODES[1], tuple(KEYS[:1])))
    assert placements.locate(KEYS) == (Replica(NODES[0], 3),)


def test_block_directory_at_its_entry_limit_rejects_new_blocks_but_still_applies_removals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(placements_module, "_MAX_PLACEMENTS", 3)
    placements = Placements()
    placements.report(InventoryReport(NODES[0], tuple(KEYS[:3])))
    with pytest.raises(OverloadedError, match="2 placements"):
        placements.report(InventoryReport(NODES[0], tuple(KEYS[3:5]), tuple(KEYS[2:3])))
    assert placements.locate(KEYS) == (Replica(NODES[0], 2),)
    placements.report(InventoryReport(NODES[0], tuple(KEYS[2:3])))
    assert placements.locate(KEYS) == (Replica(NODES[0], 3),)


async def test_prefix_lookup_omits_unregistered_expired_and_withdrawn_nodes() -> None:
    clock = ManualClock()
    directory = EmbeddedDirectory(clock)
    one = node("a")
    other = node("b")
    report = InventoryReport(one.address, tuple(KEYS[:5]))
    assert await directory.report(report) == InventoryDigest(0, 0)
    assert await directory.locate(KEYS) == ()
    await directory.announce(one, 1)
    await directory.announce(other, 5)
    assert await directory.report(report) == digest(set(KEYS[:5]))
    await directory.report(InventoryReport(other.address, tuple(KEYS)))
    assert await directory.locate(KEYS) == (Replica(other.address, 12), Replica(one.address, 5))
    clock.advance(1)
    assert await directory.locate(KEYS) == (Replica(other.address, 12),)
    await directory.announce(one, 1)
    assert await directory.locate(KEYS) == (Replica(other.address, 12),)
    await directory.withdraw(other.address)
    assert await directory.locate(KEYS) == ()
