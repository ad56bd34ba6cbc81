"""Stored blocks as people see them: prompts, each with what it has in common with others."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import InvalidRequestError
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.holds import Block
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.prompts import evictable, named, pin_prompt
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


def test_a_key_can_be_given_by_a_unique_prefix_of_its_digits() -> None:
    blocks = stored("ab", "cd")
    assert named(blocks, b"ab".hex()) == b"ab"
    assert named(blocks, "ff") is None
    with pytest.raises(InvalidRequestError, match="2 stored blocks"):
        named(blocks, b"a".hex())


@given(st.sets(st.text("ab", min_size=1, max_size=6), min_size=1, max_size=6), st.data())
def test_eviction_starts_at_the_first_block_that_a_prompt_shares_with_no_other(prompts: set[str], data: st.DataObject) -> None:
    def pad(short):
        return short and short.ljust(KEY_BYTES, b".")

    short_blocks = stored(*prompts)
    blocks = {pad(short): replace(block, parent=pad(block.parent)) for short, block in short_blocks.items()}
    chosen = data.draw(st.sampled_from(sorted(short.decode() for short in short_blocks)))
    chosen_key = pad(key(chosen))
    others = [text for text in prompts if not text.startswith(chosen) and not chosen.startswith(text)]
    shared = max((sum(other.startswith(chosen[:end]) for end in range(1, 7)) for other in others), default=0)
    num_children = Counter(block.parent for block in blocks.values())
    assert evictable(blocks, chosen_key.hex(), num_children.__getitem__) == pad(key(chosen[: shared + 1]))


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
    assert pool.evict((evictable(pool.stored(), b"a".hex(), lambda _: 1),))
    pool.check_invariants()
