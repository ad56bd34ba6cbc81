"""The order in which a drain migrates prefixes, and the work of finding it."""

import asyncio

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.replication import drain_order
from kvferry.kvstore.pool import BlockPool
from kvferry.types import OwnerId


def cache(pool, keys, now=0.0):
    owner = OwnerId("writer")
    pool.seal(owner, pool.acquire(owner, keys, len(keys), None, now).blocks, keys)
    pool.release(owner)


def key(number):
    return BlockKey((number + 1).to_bytes(16, "little"))


async def test_each_scan_yields_often_and_finds_the_newest_prefixes_that_are_not_done(monkeypatch):
    monkeypatch.setattr(drain_order, "MAX_ENDS", 1000)
    pool = BlockPool(5000)
    for number in range(5000):
        cache(pool, [key(number)])
    done = set()
    visits = [0]

    def is_done(end):
        visits[-1] += 1
        return end in done

    order = []
    while True:
        ranking = asyncio.create_task(drain_order.rank_ends(pool, is_done))
        while not ranking.done():
            visits.append(0)
            await asyncio.sleep(0)
        if not ranking.result():
            break
        assert len(ranking.result()) == 1000
        order += ranking.result()
        done.update(order)
    assert order == [key(number) for number in reversed(range(5000))]
    assert max(visits) <= 1024


async def test_prefix_in_use_is_cut_back_to_its_idle_blocks():
    pool = BlockPool(8)
    cache(pool, [key(0), key(1)])
    reader = OwnerId("reader")
    pool.seal(reader, pool.acquire(reader, (), 1, None, 0.0).blocks, [key(2)], after=key(1))
    assert await drain_order.rank_ends(pool, lambda _: False) == [key(1)]
