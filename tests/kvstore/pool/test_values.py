"""Finding values in a pool. The native core must agree with the Python code, which hashes every key."""

import hashlib
from random import Random

import numpy as np
import pytest

from kvferry import errors
from kvferry.kvstore import native_pool
from kvferry.kvstore.eviction.lru import Lru
from kvferry.kvstore.order.changes import FROM_PEER, ChangeLog
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.values import ValueQuery
from kvferry.kvstore.value_batches import DEFERRED, MISSING
from kvferry.kvstore.value_heads import HEAD_MAGIC, NEW_HEADER, Header
from kvferry.workers.client.store.value_blocks import scatter_values
from kvferry.workers.client.store.value_format import hash_keys

BLOCK = 128
NUM_BLOCKS = 40
needs_core = pytest.mark.skipif(not native_pool.IS_AVAILABLE, reason="the native core is not in use")


class Pool:
    def __init__(self, *, is_native=True):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(native_pool, "IS_AVAILABLE", is_native and native_pool.IS_AVAILABLE)
            self.blocks = BlockPool(NUM_BLOCKS, Lru())
        self.memory = np.zeros(NUM_BLOCKS * BLOCK, np.uint8).data

    def put(self, head, nbytes, nonce, stamp=1, alias=b""):
        """Store a value, and return its keys."""
        self.blocks.evict([head])
        keys = Header(nbytes, nonce).list_keys(head, BLOCK)
        blocks = self.blocks.acquire("put", (), len(keys), None, 0.0).blocks
        self.blocks.seal_chains("put", {0: keys})
        self.blocks.release("put")
        self.write_header(head, nbytes, nonce, stamp, alias)
        assert self.blocks.find(keys) == blocks
        return keys

    def write_header(self, head, nbytes, nonce, stamp=1, alias=b""):
        start = self.blocks.find([head])[0] * BLOCK
        NEW_HEADER.pack_into(self.memory, start, HEAD_MAGIC, nbytes, nonce, alias, 0)
        self.memory[start + 32 : start + 40] = stamp.to_bytes(8, "little")

    def find(self, heads, max_blocks=NUM_BLOCKS, min_stamp=0, logs=(), skipped=()):
        indexes = [log.get_index() for log in logs]
        return self.blocks.find_values(ValueQuery(heads, self.memory, BLOCK, max_blocks, min_stamp, indexes, skipped))

    def describe(self):
        return {key: (block.id, block.hits, block.retained_until, block.namespace) for key, block in self.blocks.stored().items()}


@needs_core
def test_native_and_python_pools_find_and_retain_the_same_values(run_seed):
    random = Random(run_seed)
    heads = [random.randbytes(16) for _ in range(16)]
    pools = [Pool(), Pool(is_native=False)]
    for step in range(300):
        value = random.choice(heads), random.randrange(6 * BLOCK), random.randbytes(16)
        wanted = random.sample(heads, random.randint(1, 8))
        options = {"max_blocks": random.randint(1, 20), "skipped": random.sample(heads, 2)}
        retention = random.choice((0.0, 3.5))
        results = []
        for pool in pools:
            pool.blocks.pass_time(step)
            pool.put(*value)
            found = pool.find(wanted, **options)
            pool.blocks.use_values(found, "tenant", retention)
            pool.blocks.check_invariants()
            results.append((found.sizes, found.whole, found.num_blocks, found.absent, found.partial, pool.describe()))
        assert results[0] == results[1]


@pytest.mark.parametrize("is_native", [True, False])
def test_value_is_whole_only_with_all_blocks_of_its_own_put(is_native):
    pool = Pool(is_native=is_native)
    head, absent = b"h" * 16, b"a" * 16
    keys = pool.put(head, 4 * BLOCK, b"1" * 16)
    assert pool.find([absent, head]).sizes == [MISSING, 4 * BLOCK]
    for nbytes, nonce in ((4 * BLOCK, b"2" * 16), (5 * BLOCK, b"1" * 16), (2**64 - 1, b"1" * 16)):
        pool.write_header(head, nbytes, nonce)
        assert (pool.find([head]).sizes, pool.find([head]).partial) == ([DEFERRED], [head])
    with pytest.raises(errors.ProtocolError, match="unknown format"):
        pool.find([keys[1]])


@needs_core
def test_suspects_are_the_values_that_are_older_than_the_limit_or_than_a_change():
    pool = Pool()
    old, replaced, renamed, current, alias = (bytes([250 + number]) * 16 for number in range(5))
    log = ChangeLog(7)
    for head, stamp, other in ((old, 4, b""), (replaced, 5, b""), (renamed, 6, alias), (current, 7, alias)):
        pool.put(head, 1, bytes(16), stamp, other)
        log.append(head, stamp, FROM_PEER)
    later = ChangeLog(2)
    later.append(replaced, 6, FROM_PEER)
    later.append(alias, 7, FROM_PEER)
    assert pool.find([old, replaced, renamed, current], min_stamp=5, logs=[log, later]).suspects == [old, replaced, renamed]


@pytest.mark.parametrize("is_native", [True, False])
def test_keys_are_hashed_with_blake2b(is_native, monkeypatch):
    monkeypatch.setattr(native_pool, "IS_AVAILABLE", is_native and native_pool.IS_AVAILABLE)
    seed = bytes(range(32))
    names = ["é", "\ud800", *("x" * length for length in (300, 225, 224, 97, 96, 95, 0, 1, 2, 3, 4, 5, 6))]
    encoded = [name.encode(errors="surrogatepass") for name in names]
    digests = [hashlib.blake2b(seed + name, digest_size=16).digest() for name in encoded]
    assert hash_keys(seed, iter(names)) == hash_keys(seed, list(map(bytearray, encoded))) == digests
    assert hash_keys(seed, encoded, b"mark") == [each[:8] + b"mark" + each[12:] for each in digests]
    with pytest.raises(errors.InvalidRequestError, match="string or bytes"):
        hash_keys(seed, ["key", 1])


@pytest.mark.parametrize("is_native", [True, False])
@pytest.mark.parametrize("block_bytes", [64, 128 << 10])
def test_values_are_scattered_from_any_blocks_to_any_buffers(is_native, block_bytes, monkeypatch):
    monkeypatch.setattr(native_pool, "IS_AVAILABLE", is_native and native_pool.IS_AVAILABLE)
    pool = np.random.default_rng(0).integers(1, 256, (8, block_bytes), np.uint8)
    blocks = [7, 2, 3, 0, 5]
    sizes = {0: 0, 1: 3 * block_bytes - 63}
    outs = {first: np.zeros(nbytes + 9, np.uint8) for first, nbytes in sizes.items()}
    targets = [(first, nbytes, np.split(outs[first], [3, 3, 70])) for first, nbytes in sizes.items()]
    scatter_values(pool.ravel(), block_bytes, blocks, targets)
    for first, nbytes in sizes.items():
        assert outs[first].tobytes() == pool[blocks[first:]].tobytes()[64 : 64 + nbytes] + bytes(9)


@needs_core
def test_native_copy_stays_within_the_pool_and_the_buffers():
    pool = np.zeros(2 * BLOCK, np.uint8)
    out = np.zeros(BLOCK, np.uint8)
    for blocks, first, nbytes in (([2], 0, 1), ([0], 1, 0), ([0], 0, BLOCK - 63), ([0, 1], 0, BLOCK + 1)):
        with pytest.raises(ValueError, match=r"outside the pool|too few blocks|too short"):
            scatter_values(pool, BLOCK, blocks, [(first, nbytes, [out])])
