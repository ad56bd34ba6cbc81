"""Runs of blocks: which ones a pool owes an object store, and that nothing else is taken for one that is read."""

from __future__ import annotations

from dataclasses import replace

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from kvferry.keys import BlockKey
from kvferry.kvstore.objects.runs import RUN_BLOCKS, Run, RunBacklog, build_trailer, folder_of, is_intact
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.layout import DType
from kvferry.types import OwnerId
from tests.kvstore.objects.chains import CHAINS, LAYOUT, MODEL


class BacklogMachine(RuleBasedStateMachine):
    """Beside it, what is owed is made from all that the pool has."""

    def __init__(self) -> None:
        super().__init__()
        self.pool = BlockPool(5 * RUN_BLOCKS)
        self.backlog = RunBacklog()
        self.done: set[BlockKey] = set()  # last blocks of runs
        self.taken: tuple[Run, ...] = ()
        self.lost: set[BlockKey] = set()  # since then

    @rule(chain=st.sampled_from(CHAINS), blocks=st.integers(1, 3 * RUN_BLOCKS + 2))
    def store(self, chain: list[BlockKey], blocks: int) -> None:
        before = set(self.pool.stored())
        owner = OwnerId("r")
        got = self.pool.acquire(owner, chain[:blocks], blocks, 1.0, 0.0)
        self.pool.seal(owner, got.blocks[got.cached_blocks :], chain[got.cached_blocks : blocks])
        self.pool.release(owner)
        self.lose(before)

    @rule(key=st.sampled_from([key for chain in CHAINS for key in chain]))
    def evict(self, key: BlockKey) -> None:
        before = set(self.pool.stored())
        self.pool.evict([key])
        self.lose(before)

    @precondition(lambda self: self.taken)
    @rule(place=st.integers(0, RUN_BLOCKS - 1))
    def compute_again(self, place: int) -> None:
        run = [block.key for block in self.taken[0]]
        self.evict(run[place])
        self.store(next(chain for chain in CHAINS if run[0] in chain), 3 * RUN_BLOCKS)

    def lose(self, before: set[BlockKey]) -> None:
        gone = before - set(self.pool.stored())
        self.lost |= gone
        self.done -= gone

    @rule()
    def whole_runs_are_owed(self) -> None:
        self.backlog.follow(self.pool.changes(self.backlog.position))
        whole = {tuple(chain[at : at + RUN_BLOCKS]) for chain in CHAINS for at in range(0, 3 * RUN_BLOCKS, RUN_BLOCKS)}
        owed = {run for run in whole if run[-1] not in self.done and set(run) <= set(self.pool.stored())}
        assert {tuple(block.key for block in run) for run in self.backlog.next(100)} == owed

    @rule(most=st.integers(1, 3))
    def take(self, most: int) -> None:
        self.whole_runs_are_owed()
        self.taken = self.backlog.next(most)
        self.lost = set()

    @rule()
    def finish(self) -> None:
        self.backlog.follow(self.pool.changes(self.backlog.position))
        for run in self.taken:
            unchanged = self.backlog.unchanged(run)
            assert unchanged == self.lost.isdisjoint(block.key for block in run)
            if unchanged:
                self.backlog.done(run)
                self.done.add(run[-1].key)
        self.taken = ()


TestBacklog = pytest.mark.extended(pytest.mark.slow(BacklogMachine.TestCase))  # Only callers of earlier releases use the class.


def a_run() -> tuple[bytes, list[BlockKey]]:
    """An object, and the keys of its blocks."""
    keys = CHAINS[0][:RUN_BLOCKS]
    run = tuple(Stored(key, keys[place - 1] if place else None) for place, key in enumerate(keys))
    memory = np.random.default_rng(1).integers(0, 256, RUN_BLOCKS * LAYOUT.block_bytes, dtype=np.uint8)
    return memory.tobytes() + build_trailer(run, memory), keys


@given(data=st.data())
def test_object_fails_verification_after_any_change(data: st.DataObject) -> None:
    written, keys = a_run()
    assert is_intact(np.frombuffer(written, np.uint8), keys, LAYOUT.block_bytes)
    changed = bytearray(written)
    changed[data.draw(st.integers(0, len(written) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert not is_intact(np.frombuffer(changed, np.uint8), keys, LAYOUT.block_bytes)
    cut = written[: data.draw(st.integers(0, len(written) - 1))]
    assert not is_intact(np.frombuffer(cut, np.uint8), keys, LAYOUT.block_bytes)
    assert not is_intact(np.frombuffer(written, np.uint8), CHAINS[1][:RUN_BLOCKS], LAYOUT.block_bytes)


def test_other_models_and_formats_use_other_object_names() -> None:
    folder = folder_of(LAYOUT, MODEL)
    assert folder_of(replace(LAYOUT, blocks=7), MODEL) == folder
    others = [replace(LAYOUT, tp_size=2), replace(LAYOUT, dtype=DType.FLOAT16), replace(LAYOUT, first_layer=1)]
    assert folder not in {folder_of(other, MODEL) for other in others}
    assert folder_of(LAYOUT, replace(MODEL, revision="r2")) != folder
