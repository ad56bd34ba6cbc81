"""Which cached blocks give way to a further copy of a prefix that is read often: those that nobody misses."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.pool import BlockPool, idle
from kvferry.kvstore.pool.journal import Removed
from kvferry.types import BlockState, OwnerId, Pin

OWNER = OwnerId("r/prefill")
TENANT = Namespace("t")
LATER = idle.IDLE_SECONDS


def chain(text: str) -> list[BlockKey]:
    return [BlockKey(text[:end].encode()) for end in range(1, len(text) + 1)]


def store(pool: BlockPool, text: str, now: float = 0.0, namespace: Namespace = NO_NAMESPACE, owner: OwnerId = OWNER) -> None:
    """Each letter a block."""
    pool.seal(owner, pool.acquire(owner, chain(text), len(text), None, now, namespace).blocks, chain(text))
    if owner == OWNER:
        pool.release(owner)


def stored(pool: BlockPool) -> set[str]:
    return {key.decode() for key in pool.stored()}


def test_idle_blocks_are_evicted_oldest_prompt_first_and_from_its_end() -> None:
    pool = BlockPool(12)
    store(pool, "abcd")
    store(pool, "pqrstuvw")
    position = pool.changes(-1).position
    assert idle.estimate_idle(pool, LATER) == 12
    assert idle.evict_idle(pool, 2, (), LATER)
    pool.check_invariants()
    assert pool.changes(position).events == tuple(Removed(key) for key in reversed(chain("abcd")[2:])), "the disk keeps them"
    assert pool.counts().free - pool.counts().cached == 2
    assert idle.evict_idle(pool, 2, chain("ab"), LATER)
    assert stored(pool) == {"a", "ab", *("pqrstuvw"[:end] for end in range(1, 7))}, "not what the copy itself begins with"


@pytest.mark.parametrize("kind", ["used again", "pinned", "held", "of a tenant with a quota"])
def test_idle_eviction_skips_blocks_that_are_in_use_reused_pinned_or_within_a_quota(kind: str) -> None:
    pool = BlockPool(12, quotas={TENANT: 9})
    store(pool, "abcd", namespace=TENANT if "quota" in kind else NO_NAMESPACE, owner=OwnerId("h") if kind == "held" else OWNER)
    if kind == "used again":
        store(pool, "abcd")
    elif kind == "pinned":
        pool.pin(chain("abcd"), Pin.SOFT)
    assert idle.estimate_idle(pool, LATER) == 0
    assert not idle.evict_idle(pool, 1, (), LATER)
    store(pool, "pqrs")
    assert idle.evict_idle(pool, 1, (), LATER)
    assert {"a", "ab", "abc", "abcd", "pqr"} <= stored(pool)


def test_recently_stored_blocks_are_not_idle() -> None:
    pool = BlockPool(12)
    store(pool, "abcdefgh", now=1.0)
    assert (idle.estimate_idle(pool, LATER), idle.estimate_idle(pool, LATER + 1.0)) == (0, 8)
    assert not idle.evict_idle(pool, 1, (), LATER)
    assert idle.evict_idle(pool, 1, (), LATER + 1.0)


def test_filtered_eviction_keeps_the_ancestors_of_a_block_that_the_filter_excludes() -> None:
    pool = BlockPool(12)
    store(pool, "abcd")
    store(pool, "abq")
    assert not pool.evict_matching(3, lambda block: block.key != b"abq")
    assert len(stored(pool)) == 5
    assert pool.evict_matching(2, lambda block: block.key != b"abq")
    assert stored(pool) == {"a", "ab", "abq"}


def test_making_room_for_a_replicated_prefix_evicts_at_most_a_quarter_of_the_idle_blocks() -> None:
    pool = BlockPool(12)
    store(pool, "abcdefghijk")
    assert not idle.evict_idle(pool, 3, (), LATER)
    assert len(stored(pool)) == 11
    assert idle.evict_idle(pool, 2, (), LATER)
    assert len(stored(pool)) == 9


KINDS = st.sampled_from(["", "t", "held", "pin"])


@given(st.lists(st.tuples(st.text("xy", min_size=1, max_size=5), st.floats(0, 40), KINDS), max_size=12), st.integers(1, 4))
def test_only_idle_blocks_are_evicted_and_none_before_its_descendants(stores: list[tuple[str, float, str]], blocks: int) -> None:
    pool = BlockPool(80, quotas={TENANT: 80})
    now = 0.0
    for number, (text, pause, kind) in enumerate(stores):
        now += pause
        store(pool, text, now, TENANT if kind == "t" else NO_NAMESPACE, OwnerId(f"h{number}") if kind == "held" else OWNER)
        if kind == "pin":
            pool.pin(chain(text), Pin.HARD)
    before = {
        key: block.uses or block.pin or block.namespace or block.state is not BlockState.FREE or now - block.used_at < LATER
        for key, block in pool.stored().items()
    }
    there = idle.estimate_idle(pool, now)
    assert there == sum(not worth for worth in before.values())
    done = idle.evict_idle(pool, blocks, (), now)
    pool.check_invariants()
    gone = before.keys() - pool.stored().keys()
    assert len(gone) == (blocks if done else 0)
    assert done == (there >= idle.ROOM * blocks)
    assert not any(before[key] for key in gone)
    assert all(key[:-1] in pool.stored() for key in pool.stored() if len(key) > 1)
