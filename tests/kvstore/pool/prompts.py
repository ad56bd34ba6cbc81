"""Random prompts, and a request that stores one in a pool."""

import struct
from random import Random


def make_keys(seed, num_keys):
    return struct.unpack("16s" * num_keys, Random(seed).randbytes(16 * num_keys))


def serve(pool, keys, now):
    pool.count_lookup(keys)
    acquired = pool.acquire("o", keys, len(keys), None, now, "tenant")
    pool.seal("o", acquired.blocks[acquired.cached_blocks :], keys[acquired.cached_blocks :])
    pool.holdings(now)
    pool.release("o")
    return acquired.cached_blocks
