"""GreedyDual-Size-Frequency in a pool, against the paper's formula and a search for the least."""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction.gdsf import Gdsf
from kvferry.kvstore.pool import BlockPool
from kvferry.types import OwnerId

SIZE = 8
A = OwnerId("a")


@dataclass
class Entry:
    worth: float = 0.0
    uses: int = 1
    turn: int = 0


class Reference:
    """Prompts of letters, each beginning a block, one at a time; with 30,000 tokens each costs 1 more than the last."""

    def __init__(self) -> None:
        self.stored: dict[str, Entry] = {}
        self.clock = 0.0
        self.turn = 0

    def serve(self, prompt: str) -> int:
        """How many of its blocks were there."""
        beginnings = [prompt[:end] for end in range(1, len(prompt) + 1)]
        there = [text for text in beginnings if text in self.stored]
        for text in there:
            self.stored[text].uses = min(4, self.stored[text].uses + 1)
        while len(self.stored.keys() | set(beginnings)) > SIZE:
            worth, _, text = min((entry.worth, entry.turn, text) for text, entry in self.stored.items() if text not in there)
            self.clock = worth
            del self.stored[text]
        worth = 0.0
        for text in reversed(beginnings):
            entry = self.stored.setdefault(text, Entry())
            self.turn += 1
            worth = max(worth, entry.worth, self.clock + entry.uses * len(text))
            entry.worth = worth
            entry.turn = self.turn
        return len(there)


@given(st.lists(st.text("xyz", min_size=1, max_size=5), max_size=60))
def test_least_valuable_block_is_evicted_first(prompts: list[str]) -> None:
    pool = BlockPool(SIZE, Gdsf(30_000))
    reference = Reference()
    for now, prompt in enumerate(prompts):
        keys = [BlockKey(prompt[:end].encode()) for end in range(1, len(prompt) + 1)]
        held = pool.acquire(A, keys, len(keys), None, now)
        assert held.cached_blocks == reference.serve(prompt)
        pool.seal(A, held.blocks, keys)
        pool.release(A)
        assert {key.decode() for key in pool.stored()} == reference.stored.keys()


def test_gdsf_evicts_newer_short_prompts_before_a_long_one_but_eventually_evicts_the_long_one_too() -> None:
    pool = BlockPool(SIZE, Gdsf(30_000))

    def serve(prompt: str) -> int:
        keys = [BlockKey(prompt[:end].encode()) for end in range(1, len(prompt) + 1)]
        held = pool.acquire(A, keys, len(keys), None, 0)
        pool.seal(A, held.blocks, keys)
        pool.release(A)
        return held.cached_blocks

    for prompt in ("abcde", "x", "y", "z", "u", "v"):
        assert serve(prompt) == 0
    assert len([key for key in pool.stored() if key.startswith(b"a")]) == 5, "x and y went, which cost less"
    for number in range(200):
        serve(chr(1000 + number))
    assert not [key for key in pool.stored() if key.startswith(b"a")]


def test_deleted_prefix_that_is_stored_again_does_not_inherit_from_its_deleted_children():
    pool = BlockPool(2, Gdsf(30_000))

    def store(*keys):
        pool.seal(A, pool.acquire(A, keys, len(keys), None, 0).blocks, keys)
        pool.release(A)

    store(b"a", b"ab")
    pool.evict([b"a"])
    for key in (b"a", b"x", b"y"):
        store(key)
    assert set(pool.stored()) == {b"x", b"y"}
