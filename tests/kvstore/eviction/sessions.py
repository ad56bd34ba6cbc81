"""Generates sessions and replays them against a block pool."""

import random

from kvferry.keys import BlockKey
from kvferry.kvstore.eviction import policy_of
from kvferry.sim.traces import TraceRequest
from tests.benchmarks.eviction.replay import pool_hits

NUM_BLOCKS = 400


def make_keys(name, length):
    return tuple(BlockKey(f"{name}/{place}".encode().ljust(16)) for place in range(length))


def generate_sessions(seed, start, seconds, lasting, once):
    """One session starts per second. Those of ``lasting`` blocks return three times after about 12 s, and others never do."""
    rng = random.Random(seed)
    trace = []
    for number in range(seconds):
        now = start + number + rng.random()
        length = lasting if rng.random() < 0.3 else once
        for turn in range(4 if length == lasting else 1):
            trace.append(TraceRequest(now, make_keys(f"{seed}.{number}", length + turn)))
            now += rng.uniform(10, 14)
    return trace


def count_hits(trace, eviction, num_blocks=NUM_BLOCKS):
    return pool_hits(sorted(trace, key=lambda request: request.seconds), num_blocks, policy_of(eviction, num_blocks, 0))


def serve(pool, keys, now, owner="r", after=None, **options):
    acquired = pool.acquire(owner, keys, len(keys), None, now, **options)
    pool.seal(owner, acquired.blocks, keys, after)
    pool.release(owner)
    return acquired.cached_blocks
