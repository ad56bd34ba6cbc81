"""The eviction order of each policy. Each letter of a prompt is a block."""

from itertools import count

import pytest

from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Eviction
from tests.kvstore.eviction.adaptive.prompts import make_keys


class Rig:
    def __init__(self, eviction, num_blocks):
        self.pool = BlockPool(num_blocks, policy_of(eviction, num_blocks, ttl=10))
        self.now = 0
        self.numbers = count()

    def serve(self, *prompts):
        for prompt in prompts:
            self.now += 1
            keys = make_keys(prompt)
            self.pool.seal("o", self.pool.acquire("o", keys, len(keys), None, self.now).blocks, keys)
            self.pool.release("o")

    def list_cached(self):
        return {key.decode().strip()[-1] for key in self.pool.stored()}

    def evict_all(self):
        """Allocate one block at a time until none is available, and return the evicted letters in order."""
        evicted = []
        while self.pool.available:
            before = self.list_cached()
            self.pool.acquire(f"filler-{next(self.numbers)}", (), 1, None, self.now)
            evicted += before - self.list_cached()
        return "".join(evicted)


@pytest.mark.parametrize("eviction", [Eviction.LRU, Eviction.S3FIFO, Eviction.ADAPTIVE])
def test_equally_used_prompts_are_evicted_oldest_first_starting_from_their_last_block(eviction):
    rig = Rig(eviction, 16)
    rig.serve("abc", "def", "ghi")
    assert rig.evict_all() == "cbafedihg"


@pytest.mark.parametrize("eviction", Eviction)
@pytest.mark.parametrize("num_held", [1, 3, 5])
def test_blocks_in_use_are_evictable_only_after_their_release(eviction, num_held):
    rig = Rig(eviction, 8)
    rig.serve("abcde")
    rig.pool.acquire("reader", make_keys("abcde"[:num_held]), num_held, None, rig.now)
    assert len(rig.pool.policy) == 5 - num_held
    assert rig.evict_all() == "edcba"[: 5 - num_held]
    rig.pool.release("reader")
    assert rig.evict_all() == "edcba"[5 - num_held :]


@pytest.mark.parametrize("eviction", Eviction)
def test_shared_prefix_is_evicted_after_all_prompts_that_extend_it(eviction):
    rig = Rig(eviction, 16)
    rig.serve("abc", "ade", "x", "afg", "y")
    evicted = rig.evict_all()
    assert evicted.index("a") > max(map(evicted.index, "bcdefg"))


def test_ttl_expires_each_block_when_its_time_is_up():
    rig = Rig(Eviction.TTL, 4)
    rig.serve("a", "b")
    for now, cached in ((10.9, "ab"), (11, "b"), (12, "")):
        rig.pool.pass_time(now)
        assert rig.list_cached() == set(cached)
    assert rig.pool.next_deadline() is None


def test_s3fifo_evicts_never_reused_blocks_first_only_while_they_fill_over_half_of_the_pool():
    rig = Rig(Eviction.S3FIFO, 5)
    rig.serve("u", "u", "abcd")
    assert rig.evict_all() == "dcuba"


def test_s3fifo_keeps_a_block_longer_the_more_often_it_was_used():
    rig = Rig(Eviction.S3FIFO, 8)
    rig.serve(*"aaaabbbcc")
    assert rig.evict_all() == "cba"


@pytest.mark.parametrize(("num_others", "uses"), [(4, 1), (12, 0)])
def test_s3fifo_promotes_a_recently_evicted_block(num_others, uses):
    rig = Rig(Eviction.S3FIFO, 4)
    rig.serve("a", *"bcdefghijklm"[:num_others], "a")
    assert rig.pool.stored()[make_keys("a")[0]].uses == uses
