"""Stored blocks as people see them: prompts, each with what it has in common with others."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.prompts import evict_prompt, list_prompts, named, pin_prompt, stem
from kvferry.types import BlockId, OwnerId, Pin


def key(text: str) -> BlockKey:
    return BlockKey(text.encode())


def stored(*prompts: str) -> dict[BlockKey, Block]:
    """Each letter a block; the later a prompt is named, the later it was used."""
    found: dict[BlockKey, Block] = {}
    for when, prompt in enumerate(prompts):
        for end in range(1, len(prompt) + 1):
            block = found.setdefault(key(prompt[:end]), Block(BlockId(len(found))))
            block.key = key(prompt[:end])
            block.parent = key(prompt[: end - 1]) if end > 1 else None
            block.used_at = float(when)
    return found


def test_prompts_are_listed_by_their_last_use_and_found_by_any_of_their_keys() -> None:
    blocks = stored("abcd", "xy", "abq")
    found = list_prompts(blocks, "", 2, now=10.0)
    assert [(prompt.key, prompt.blocks, prompt.idle_seconds) for prompt in found.prompts] == [(b"abq", 3, 8.0), (b"xy", 2, 9.0)]
    assert found.total == 3
    assert {prompt.key for prompt in list_prompts(blocks, b"ab".hex(), 9, 10.0).prompts} == {b"abcd", b"abq"}
    assert [prompt.key for prompt in list_prompts(blocks, b"abc".hex(), 9, 10.0).prompts] == [b"abcd"]


def test_listing_omits_prompts_whose_first_block_is_missing_and_takes_linear_time() -> None:
    class Counting(dict[BlockKey, Block]):
        lookups = 0

        def get(self, key: BlockKey, default: Any = None) -> Any:
            self.lookups += 1
            return super().get(key, default)

    blocks = Counting(stored("a" * 200, "xy"))
    del blocks[key("a")]
    assert [prompt.key for prompt in list_prompts(blocks, "", 9, 10.0).prompts] == [b"xy"]
    assert blocks.lookups <= 2 * len(blocks)


def test_a_key_can_be_given_by_a_unique_prefix_of_its_digits() -> None:
    blocks = stored("ab", "cd")
    assert named(blocks, b"ab".hex()) == b"ab"
    assert named(blocks, "ff") is None
    with pytest.raises(InvalidRequestError, match="2 stored blocks"):
        named(blocks, b"a".hex())


@given(st.sets(st.text("ab", min_size=1, max_size=6), min_size=1, max_size=6), st.data())
def test_stem_returns_the_first_block_that_a_prompt_shares_with_no_other(prompts: set[str], data: st.DataObject) -> None:
    blocks = stored(*prompts)
    chosen = data.draw(st.sampled_from(sorted(block.decode() for block in blocks)))
    others = [text for text in prompts if not text.startswith(chosen) and not chosen.startswith(text)]
    shared = max((sum(other.startswith(chosen[:end]) for end in range(1, 7)) for other in others), default=0)
    assert stem(blocks, key(chosen), lambda block: True) == key(chosen[: shared + 1])


def pool_with(*parents: tuple[str, str | None]) -> BlockPool:
    """A block each for these keys, which continue others."""
    pool = BlockPool(2 * len(parents))
    owner = OwnerId("writer")
    for text, parent in parents:
        blocks = pool.acquire(owner, (), 1, None, 0).blocks
        pool.seal(owner, blocks, (key(text),), None if parent is None else key(parent))
        pool.release(owner)
    return pool


@pytest.mark.parametrize("pin", Pin)
def test_unpinning_a_prompt_keeps_the_pins_of_a_shorter_pinned_one(pin: Pin) -> None:
    pool = pool_with(("a", None), ("b", "a"), ("c", "b"), ("d", "c"))
    for end in (b"b", b"d"):
        pin_prompt(pool, end.hex(), pin)
    assert pin_prompt(pool, b"d".hex(), None) == 2
    assert {text for text, block in pool.stored().items() if block.pin} == {b"a", b"b"}
    assert pin_prompt(pool, b"b".hex(), None) == 2
    pool.check_invariants()


def test_unpinning_a_prompt_keeps_the_pins_that_a_longer_one_needs() -> None:
    pool = pool_with(("a", None), ("b", "a"), ("c", "b"))
    for end in (b"b", b"c"):
        pin_prompt(pool, end.hex(), Pin.HARD)
    assert [pin_prompt(pool, b"b".hex(), None) for _ in range(2)] == [2, 0]
    assert all(block.pin for block in pool.stored().values())
    assert pin_prompt(pool, b"c".hex(), None) == 3, "nobody else pins its beginning any more"
    pool.check_invariants()


def test_cyclic_keys_do_not_hang_an_eviction() -> None:
    """An engine may say so of its keys."""
    pool = pool_with(("a", "b"), ("b", "a"))
    assert evict_prompt(pool, b"a".hex())
    pool.check_invariants()
