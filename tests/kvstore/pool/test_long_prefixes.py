"""The pure-Python table's shortcuts for long prefixes change neither what a pool finds nor what it evicts."""

from random import Random
from unittest import mock

import pytest

from kvferry.errors import OutOfBlocksError, ProtocolError
from kvferry.keys import Fingerprint, block_keys
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.eviction.adaptive.runs import Runs
from kvferry.kvstore.pool import BlockPool, prefixes
from kvferry.types import Eviction, Pin

NUM_BLOCKS = 90


@pytest.fixture(autouse=True)
def without_the_core(monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.native_pool.IS_AVAILABLE", False)


def make_keys(tokens):
    return tuple(block_keys("", Fingerprint("m", "r", "float32"), 1, tokens))


def store(pool, keys):
    pool.seal("writer", pool.acquire("writer", keys, len(keys), None, 0.0).blocks, keys)
    pool.release("writer")


def replay(seed, eviction, *, takes_over_leases):
    """Run overlapping turns of branching conversations, and return all that the pool did."""
    random = Random(seed)
    pool = BlockPool(NUM_BLOCKS, policy_of(eviction, NUM_BLOCKS, ttl=30.0))
    conversations = [[0] * 5]
    running = []
    trace = []
    for now in range(120):
        earlier = random.choice(conversations[-6:])
        num_kept = random.choice((len(earlier), len(earlier), len(earlier) - 2, 5, 0))
        conversations.append(earlier[:num_kept] + [now // 2] * random.randint(1, 9))
        keys = make_keys(conversations[-1])
        pool.count_lookup(keys)
        pool.lease("lease", keys[: random.randint(0, 2 * len(keys))], now + 1, now, counts=False)
        try:
            acquired = pool.acquire(str(now), keys, len(keys), None, now, **{"replaces": "lease"} if takes_over_leases else {})
        except OutOfBlocksError:
            acquired = None
        else:
            running.append((str(now), acquired.blocks, keys))
        pool.release("lease")
        while len(running) > random.choice((0, 0, 3)):
            turn = running.pop(random.randrange(len(running)))
            pool.seal(*turn)
            pool.retain(turn[0], random.choice([0] * 9 + [5]))
            pool.release(turn[0])
        if now % 17 == 0:
            pool.evict([random.choice(keys)])
        if now % 29 == 0:
            pool.unpin(list(pool.pinned))
            pool.pin([random.choice(keys)], Pin.SOFT)
        pool.check_invariants()
        blocks = [(block.key, block.state, block.hits, block.used_at) for block in pool.slots]
        trace.append((acquired, blocks, pool.predictor.predict()))
    return trace


@pytest.mark.parametrize("eviction", [Eviction.S3FIFO, Eviction.ADAPTIVE])
def test_long_prefix_fast_paths_give_the_same_results_as_block_by_block_lookup(eviction, run_seed, request):
    seed = f"{run_seed} {request.node.name}"
    with mock.patch.object(prefixes, "_SEGMENT_BLOCKS", 3):
        fast = replay(seed, eviction, takes_over_leases=True)
    with mock.patch.object(prefixes, "_SEGMENT_BLOCKS", 1000), mock.patch.object(Runs, "_remove_leading", return_value=0):
        assert replay(seed, eviction, takes_over_leases=False) == fast
    assert sum(acquired.cached_blocks for acquired, *_ in fast if acquired) > 300


@pytest.mark.parametrize("repeated", [slice(0, 64), slice(70, 71), slice(1, 65)])
@pytest.mark.parametrize("num_missing", [0, 1])
def test_lease_that_repeats_a_block_key_of_a_long_cached_prefix_is_refused(repeated, num_missing):
    pool = BlockPool(400)
    keys = make_keys(range(129))
    store(pool, keys[:128])
    assert pool.count_prefix(keys) == 128
    with pytest.raises(ProtocolError, match="twice"):
        pool.lease("reader", keys[: 128 + num_missing] + keys[repeated], 1.0, 0.0)


def test_lookup_finds_the_whole_prefix_of_a_conversation_that_shares_its_start_with_another():
    pool = BlockPool(2000)
    chains = [make_keys([0] * 100 + [number] * 540) for number in (1, 2)]
    for keys in chains * 2:
        store(pool, keys)
    with mock.patch.object(prefixes, "stored_prefix", wraps=prefixes.stored_prefix) as searched:
        assert pool.count_prefix(chains[0]) == 640
    assert searched.call_count == 1


def test_read_lease_on_one_cached_prefix_cannot_be_extended_to_a_different_prefix():
    pool = BlockPool(10)
    one = make_keys([0, 1])
    other = make_keys([0, 2])
    store(pool, one)
    store(pool, other)
    leased = pool.lease("lease", one, 1.0, 0.0)
    pool.acquire("request", other, 3, None, 0.0, replaces="lease")
    with pytest.raises(ProtocolError, match="holds blocks already"):
        pool.lease("lease", other, 1.0, 0.0, extends=True)
    assert pool.blocks_of("lease") == leased
    pool.check_invariants()
