"""A pool whose blocks get their memory over time uses, counts and limits only those that have it."""

from random import Random

import pytest

from kvferry.errors import InternalError, OutOfBlocksError, ProtocolError
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.pool import BlockPool
from kvferry.types import Eviction, Pin, PoolCounts
from tests.kvstore.pool.prompts import make_keys, serve


def test_pool_allocates_only_its_usable_blocks_until_it_grows():
    pool = BlockPool(10, num_usable=0)
    with pytest.raises(OutOfBlocksError, match="only 0 of the pool's 10 have memory"):
        pool.acquire("a", (), 1, None, 0.0)
    pool.grow(4)
    assert pool.acquire("a", (), 3, None, 0.0).blocks == (0, 1, 2)
    assert (pool.counts(), pool.available, len(pool.slots)) == (PoolCounts(1, 3, 0, 0, 0), 1, 4)
    with pytest.raises(ProtocolError, match="outside the pool"):
        pool.claim("b", [4], 9.0, 0.0)
    pool.grow(8)
    pool.grow(5)
    assert pool.num_usable == 8
    assert pool.extend("a", 5) == (3, 4, 5, 6, 7)
    with pytest.raises(InternalError):
        pool.grow(11)
    pool.check_invariants()


def test_hard_pins_may_take_half_of_the_usable_blocks():
    pool = BlockPool(100, num_usable=10)
    keys = make_keys(0, 6)
    serve(pool, keys, 0.0)
    with pytest.raises(OutOfBlocksError, match="the limit is 5"):
        pool.pin(keys[-1:], Pin.HARD)
    pool.grow(12)
    assert pool.pin(keys[-1:], Pin.HARD) == 6


@pytest.mark.parametrize("eviction", [Eviction.S3FIFO, Eviction.ADAPTIVE])
def test_pool_that_has_stopped_growing_evicts_and_predicts_like_one_of_that_size(eviction):
    def replay(capacity):
        pool = BlockPool(capacity, policy_of(eviction, capacity, 0), num_usable=400)
        pool.spare_for_copies()
        random = Random(0)
        hits = [serve(pool, make_keys(int(60 * random.random() ** 2), 20), float(now)) for now in range(150)]
        return hits, pool.predictor.predict()

    assert replay(40_000) == replay(400)
