"""The eviction order of the pure-Python policies. tests/sim/pool compares the native core with them."""

import pytest

from kvferry.kvstore.eviction.adaptive.policy import Adaptive
from kvferry.kvstore.eviction.gdsf import Gdsf
from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.eviction.s3fifo import S3Fifo
from kvferry.kvstore.eviction.ttl import Ttl
from kvferry.kvstore.holds import Block

each_policy = pytest.mark.parametrize(
    "create", [Lru, lambda: Gdsf(16), lambda: S3Fifo(16), lambda: Adaptive(16)], ids=["lru", "gdsf", "s3fifo", "adaptive"]
)


def release(policy, letters, now=0.0, uses=0, after=None):
    """Release a new chain with one block per letter, and return its blocks, parents first."""
    blocks = []
    for letter in letters:
        block = Block(ord(letter), key=letter.encode().ljust(16), uses=uses)
        if after:
            block.parent = after.key
            block.place = after.place + 1
        blocks.append(block)
        after = block
    policy.add(reversed(blocks), now)
    return blocks


def spell(blocks):
    return "".join(chr(block.id) for block in blocks)


@each_policy
def test_equally_used_prompts_are_evicted_oldest_first_starting_from_their_last_block(create):
    policy = create()
    for now, letters in enumerate(("abc", "def", "ghi")):
        release(policy, letters, now)
    assert [spell(policy.evict(2)) for _ in range(2)] == ["cb", "af"]
    assert len(policy) == 5
    assert spell(policy.evict(9)) == "edihg"


@each_policy
@pytest.mark.parametrize("num_held", [1, 3, 5])
def test_blocks_in_use_are_evictable_only_after_their_release(create, num_held):
    policy = create()
    blocks = release(policy, "abcde")
    held = blocks[:num_held]
    for now in range(100):
        policy.remove(held)
        policy.add(reversed(held), now)
    policy.remove(held)
    assert len(policy) == 5 - num_held
    assert policy.evict(5) == blocks[num_held:][::-1]
    policy.add(reversed(held), 100)
    assert policy.evict(5) == held[::-1]


def test_ttl_expires_each_block_when_its_time_is_up():
    policy = Ttl(10)
    release(policy, "a", 1)
    release(policy, "b", 2)
    assert [spell(policy.expire(now)) for now in (10.9, 11, 12)] == ["", "a", "b"]
    assert policy.next_expiry() is None


def test_gdsf_keeps_often_used_and_costly_blocks_longer_but_eventually_evicts_them():
    policy = Gdsf(30_000)  # Each block costs 1 more than its parent.
    release(policy, "u", uses=3)
    release(policy, "ab")
    evicted = []
    for letter in "123456":
        release(policy, letter)
        evicted += policy.evict(1)
    assert spell(evicted + policy.evict(3)) == "1ba2345u6"


def test_gdsf_evicts_a_parent_block_after_all_its_children_even_if_it_became_evictable_last():
    policy = Gdsf(16)
    [parent] = release(policy, "p")
    policy.remove([parent])
    release(policy, "a", uses=3, after=parent)
    release(policy, "b", after=parent)
    policy.add([parent], 0)
    assert spell(policy.evict(3)) == "bap"


def test_gdsf_state_stays_bounded():
    policy = Gdsf(16)
    for number in range(1000, 1600, 2):
        blocks = release(policy, chr(number) + chr(number + 1))
        policy.evict(2)
    for _ in range(300):
        policy.add(reversed(blocks), 0)
        policy.remove(blocks)
    assert len(policy._child_priority) < 100
    assert len(policy._heap) < 100


def test_s3fifo_evicts_never_reused_blocks_first_only_while_they_fill_over_half_of_the_pool():
    policy = S3Fifo(4)
    release(policy, "u", uses=1)
    release(policy, "abcd")
    assert len(policy) == 5
    assert spell(policy.evict(5)) == "dcuba"


def test_s3fifo_keeps_a_block_longer_the_more_often_it_was_used():
    policy = S3Fifo(8)
    for letter, uses in (("a", 3), ("b", 2), ("c", 1)):
        release(policy, letter, uses=uses)
    assert spell(policy.evict(3)) == "cba"


@pytest.mark.parametrize(("others", "uses"), [("xyz", 1), ("wxyz", 0)])
def test_s3fifo_promotes_a_recently_evicted_block_and_its_parent(others, uses):
    policy = S3Fifo(4)
    release(policy, others + "a")
    policy.evict(5)
    assert [block.uses for block in release(policy, "pa")] == [uses, uses]


def test_adaptive_policy_evicts_a_shared_prefix_right_after_the_last_prompt_that_extends_it():
    policy = Adaptive(16)
    prefix = release(policy, "abc", 1)
    release(policy, "de", 2, after=prefix[0])
    release(policy, "x", 3)
    release(policy, "fg", 4, after=prefix[0])
    release(policy, "y", 5)
    assert spell(policy.evict(9)) == "cbedxgfay"


def test_adaptive_policy_evicts_blocks_whose_parent_links_form_a_cycle():
    policy = Adaptive(16)
    first, _, last = release(Lru(), "abc")
    release(policy, "a", 1, after=last)
    release(policy, "bc", 2, after=first)
    assert [len(policy.evict(2)) for _ in range(3)] == [2, 1, 0]


def test_adaptive_policy_evicts_unrelated_prompts_separately_even_if_they_were_cached_together():
    policy = Adaptive(16)
    [parent] = release(policy, "p", 1)
    blocks = release(Lru(), "ab") + release(Lru(), "cd", after=parent)
    policy.add(reversed(blocks), 2)
    assert spell(policy.evict(5)) == "badcp"
