"""A node's inventory, followed from the journals of a real pool and its disk into a directory that forgets, errs and is mute."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.directory import contents as contents_module
from kvferry.kvstore.directory import inventory as inventory_module
from kvferry.kvstore.directory.contents import Contents
from kvferry.kvstore.directory.placements import InventoryReport, Placements
from kvferry.kvstore.disk import listing
from kvferry.kvstore.disk import tiers as tiers_module
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool import journal as journal_module
from kvferry.kvstore.pool.journal import Stored
from kvferry.types import Incarnation, NodeAddress, NodeId, OwnerId

NODE = NodeAddress(NodeId("n"), Incarnation("0" * 16))
CHAINS = [block_keys(Namespace(name), Fingerprint("m", "r", "float32"), 1, range(6)) for name in "abcd"]


class InventoryMachine(RuleBasedStateMachine):
    @initialize(step=st.integers(1, 4), events=st.integers(2, 40), found=st.integers(0, 6))
    def start(self, step: int, events: int, found: int) -> None:
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(inventory_module, "_MAX_KEYS", step)
        self.patch.setattr(journal_module, "_MAX_EVENTS", events)
        self.patch.setattr(tiers_module, "_MAX_LISTED", step)
        self.patch.setattr(contents_module, "_KEYS_PER_STEP", step)
        self.patch.setattr(listing, "_MAX_RANKED_PREFIXES", step)
        self.pool = BlockPool(10)
        self.disk = DiskIndex(12)
        for key in CHAINS[0][:found]:
            self.disk.place(Stored(key, None), 0)
        self.placements = Placements()
        self.resync()

    def resync(self) -> None:
        self.contents = Contents(NODE, self.pool, self.disk)
        self.inventory = self.contents.inventory

    def teardown(self) -> None:
        self.patch.undo()

    @rule(chain=st.sampled_from(CHAINS), blocks=st.integers(1, 6))
    def store(self, chain: list[BlockKey], blocks: int) -> None:
        owner = OwnerId("o")
        got = self.pool.acquire(owner, chain[:blocks], blocks, None, 0.0)
        self.pool.seal(owner, got.blocks[got.cached_blocks :], chain[got.cached_blocks : blocks])
        self.pool.release(owner)

    @rule(chain=st.sampled_from(CHAINS), blocks=st.integers(1, 6))
    def write(self, chain: list[BlockKey], blocks: int) -> None:
        for key in chain[:blocks]:
            if key not in self.disk:
                self.disk.place(Stored(key, None), 0)

    @rule(key=st.sampled_from([key for chain in CHAINS for key in chain]))
    def damage(self, key: BlockKey) -> None:
        self.disk.forget(key)

    @rule()
    def follow(self) -> None:
        if self.contents.has_work:
            self.contents.step()

    @rule(reaches=st.booleans(), answers=st.booleans())
    def tell(self, reaches: bool, answers: bool) -> None:
        report = self.inventory.report()
        if reaches and not self.contents.is_in_doubt:
            digest = self.placements.report(report)
            if answers and not self.inventory.confirm(report, digest):
                self.resync()

    @rule()
    def directory_is_lost(self) -> None:
        self.placements = Placements()

    @rule(key=st.sampled_from([key for chain in CHAINS for key in chain]), there=st.booleans())
    def directory_errs(self, key: BlockKey, there: bool) -> None:
        self.placements.report(InventoryReport(NODE, *(((key,), ()) if there else ((), (key,)))))

    @rule()
    def all_is_known_after_a_while(self) -> None:
        for _ in range(2):  # A resync in the first pass makes the feed list the disk again.
            for _ in range(1 + 12):  # one part at a time of what was on disk before
                self.follow()
            reports = 0
            while reports == 0 or not self.inventory.is_reported or self.contents.has_work:
                self.follow()
                self.tell(reaches=True, answers=True)
                reports += 1
                assert reports < 200
        assert not any(key in self.disk for key in self.disk.reported.unmarked), "keys on disk take no memory"
        stored = {event.key for event in self.pool.changes(-1).events} | set(self.disk.keys())
        for chain in CHAINS:
            listed = [key for holder in self.placements.locate_each(chain) for key in holder.keys]
            assert listed == [key for key in chain if key in stored]
        assert self.placements.report(InventoryReport(NODE)).blocks == len(stored)

    @invariant()
    def nothing_is_told_twice(self) -> None:
        if hasattr(self, "inventory"):
            report = self.inventory.report()
            assert not any(key in self.disk.reported for key in report.stored)
            assert all(key in self.disk.reported for key in report.removed)


TestInventory = InventoryMachine.TestCase
