"""What a daemon tells its worker of blocks that are gone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

import pytest

from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache import evictions as evictions_module
from kvferry.kvstore.daemon.cache.evictions import EvictionFeed
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool import journal as journal_module
from kvferry.kvstore.pool.journal import Stored
from kvferry.types import OwnerId

ONE, OTHER, THIRD = (block_keys(Namespace(name), Fingerprint("m", "r", "float32"), 1, range(5)) for name in "abc")


class Content:
    """What a node has stored, and somebody who is told what of it is gone."""

    def __init__(self) -> None:
        self.pool = BlockPool(8)
        self.stored: BlockPool | Tiers | None = self.pool
        self.store(ONE)
        self._is_followed = False
        self._told = EvictionFeed(lambda: cast("Store | Tiers | None", self.stored)).follow()

    def store(self, keys: list[BlockKey]) -> None:
        got = self.pool.acquire(OwnerId("o"), keys, len(keys), None, 0.0)
        self.pool.seal(OwnerId("o"), got.blocks[got.cached_blocks :], keys[got.cached_blocks :])
        self.pool.release(OwnerId("o"))

    async def told_after(self, change: Callable[[], None]) -> set[BlockKey] | None:
        """Of all that goes with it; None: nothing will be told any more."""
        if not self._is_followed:
            assert await anext(self._told) == (), "from now on"
            self._is_followed = True
        change()
        async with asyncio.timeout(10):
            keys = await anext(self._told, None)
        return None if keys is None else set(keys)


@pytest.fixture
def content(monkeypatch: pytest.MonkeyPatch) -> Content:
    monkeypatch.setattr(evictions_module, "_POLL_SECONDS", 0.0)
    return Content()


async def test_worker_is_notified_of_evicted_blocks_unless_they_were_stored_again(content: Content) -> None:
    assert await content.told_after(lambda: content.store(OTHER)) == set(ONE[3:])

    def store_and_bring_back() -> None:
        content.store(THIRD)
        content.store(ONE)

    gone = await content.told_after(store_and_bring_back)
    assert gone is not None
    assert not gone & {event.key for event in content.pool.changes(-1).events}, "what has come back is not gone"


async def test_block_that_is_still_on_disk_is_not_reported_as_evicted(content: Content) -> None:
    disk = DiskIndex(12)
    for key in ONE:
        disk.place(Stored(key, None), 0)
    content.stored = Tiers(content.pool, disk)

    def forget_one() -> None:
        content.store(OTHER)
        disk.forget(ONE[4])

    assert await content.told_after(forget_one) == {ONE[4]}


async def test_eviction_feed_ends_when_evictions_can_no_longer_be_tracked(
    content: Content, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change_pool() -> None:
        content.stored = BlockPool(8)

    assert await content.told_after(change_pool) is None
    assert [keys async for keys in EvictionFeed(lambda: None).follow()] == []
    monkeypatch.setattr(journal_module, "_MAX_EVENTS", 3)
    late = Content()
    assert await late.told_after(lambda: late.store(OTHER)) is None, "more has changed than the pool remembers"
