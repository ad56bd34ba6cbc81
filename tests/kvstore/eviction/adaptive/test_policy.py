"""How the adaptive policy applies its model. Each letter of a prompt is a block."""

import pytest

from kvferry.kvstore.eviction.adaptive.policy import Adaptive
from kvferry.kvstore.pool import BlockPool
from tests.kvstore.eviction.adaptive.prompts import make_keys


class Rig:
    """A pool whose model is fixed. It values old blocks most, so it evicts in the opposite order to LRU."""

    def __init__(self):
        self.policy = Adaptive(4)
        self.pool = BlockPool(4, self.policy)
        self.history = self.policy._history
        self.reuse_ages = []
        model = self.history.model
        model.refit = lambda now: None
        model.values[:] = range(1, model.values.shape[1] + 1)
        model.add_reuse = lambda release, fraction, age: self.reuse_ages.append(age)
        self.now = 0

    def trust_model(self):
        self.history.guard.count_replaced(1)

    def serve(self, *prompts):
        """Serve the prompts 10 s apart, and return the letters that are cached afterwards."""
        for prompt in prompts:
            self.now += 10
            keys = make_keys(prompt)
            acquired = self.pool.acquire("owner", keys, len(keys), None, self.now)
            self.pool.seal("owner", acquired.blocks, keys)
            self.pool.release("owner")
        return "".join(sorted(key.decode().strip()[-1] for key in self.pool.stored()))


@pytest.fixture
def rig():
    return Rig()


def test_blocks_are_evicted_in_lru_order_until_the_reuse_model_is_trusted(rig):
    assert rig.serve(*"abcde") == "bcde"
    rig.trust_model()
    assert rig.serve(*"fg") == "bcdg"


def test_new_block_is_protected_from_eviction_until_a_set_number_of_others_have_been_evicted(rig):
    rig.trust_model()
    rig.policy.spare_latest(2)
    assert rig.serve(*"abcdef") == "cdef"
    assert rig.serve(*"ghijkl") == "cjkl", "j has just outlasted the evictions for k and l"


@pytest.mark.parametrize(("has_values", "cached"), [(False, "abcy"), (True, "abxy")])
def test_remaining_blocks_of_a_partly_evicted_multi_block_value_are_evicted_first(rig, has_values, cached):
    rig.trust_model()
    if has_values:
        rig.policy.expect_values()
    assert rig.serve("abcd", "x", "y") == cached


def test_reuse_model_is_given_the_time_since_last_use_for_both_hits_and_misses(rig):
    rig.serve("a", "b", "a", "wxyz")
    rig.policy.count_miss(make_keys("a"), 0)
    assert rig.reuse_ages == pytest.approx([20, 10], abs=0.1)


def test_simulated_lru_baseline_has_the_capacity_of_the_currently_evictable_blocks(rig):
    rig.serve("a", "bc")
    assert rig.history.guard.num_cached == 3


def test_each_value_of_a_batch_counts_its_own_blocks_when_it_is_missed(rig):
    chains = {0: make_keys("ab"), 2: make_keys("xy")}
    missed = []
    rig.history.guard.count_missed = missed.append
    rig.pool.acquire("batch", (), 4, None, 1.0)
    rig.pool.seal_chains("batch", chains)
    rig.pool.release("batch")
    rig.pool.check_invariants()
    assert rig.history._visits.latest == 1
    assert rig.serve("klmn") == "klmn"
    rig.pool.count_value_misses([keys[0] for keys in chains.values()] * 2)
    assert missed == [2, 2]
