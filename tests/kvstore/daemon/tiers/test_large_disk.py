"""What the disk tier does for one request does not depend on how many other blocks the pool has."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random

import numpy as np

from kvferry.clock import ManualClock
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.tiers.disk_blocks import DiskBlocks
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.pool.deadlines import Deadlines
from kvferry.kvstore.pool.retention import RetainedPrefixes
from kvferry.types import OwnerId
from tests.kvstore.disk.block_files import FINGERPRINT, LAYOUT, opened

OWNER = OwnerId("r/prefill")
KEYS = [BlockKey(number.to_bytes(16)) for number in range(1, 10_001)]


def make_full_store(num_blocks):
    store = Store(
        replace(LAYOUT, blocks=num_blocks), FINGERPRINT, GrantNumbers(Random(1)), ManualClock(1.0), None, 0, lambda _: None
    )
    store.seal(OWNER, store.acquire(OWNER, (), num_blocks).blocks, KEYS[:num_blocks])
    store.release(OWNER)
    return store


async def test_writers_place_their_blocks_in_separate_turns_of_the_event_loop(tmp_path, monkeypatch):
    store = make_full_store(1024)
    files = opened(tmp_path, slots=1024)
    index = DiskIndex(files.slots)
    place = index.place
    turn = 0
    num_placed = Counter()

    def place_and_count(*arguments):
        num_placed[turn] += 1
        return place(*arguments)

    monkeypatch.setattr(index, "place", place_and_count)
    with ThreadPoolExecutor(1) as threads:
        blocks = DiskBlocks(store, np.zeros(store.layout.pool_bytes, np.uint8), files, index, threads, lambda: True)
        for _ in range(8):
            blocks.count_writes()
        writing = asyncio.gather(*(blocks.write() for _ in range(4)))
        while num_placed.total() < 1024 and not writing.done():
            turn += 1
            await asyncio.sleep(0)
        assert await writing == [256] * 4
    files.close()
    assert max(num_placed.values()) == 256


async def test_restore_does_not_wait_for_a_new_disk_to_list_a_full_pool(tmp_path, monkeypatch):
    store = make_full_store(len(KEYS))
    layout = store.layout
    read_changes = store.read_changes
    events = []

    def read_and_record(position, max_events):
        changes = read_changes(position, max_events)
        events.extend(changes.events)
        return changes

    monkeypatch.setattr(store, "read_changes", read_and_record)
    files = opened(tmp_path)
    with ThreadPoolExecutor(1) as threads:
        blocks = DiskBlocks(store, np.zeros(layout.pool_bytes, np.uint8), files, DiskIndex(files.slots), threads, lambda: True)
        assert await blocks.restore([BlockKey(bytes(16))], 0, OWNER) == 0
        assert len(events) <= 512
        store.evict(KEYS[-1000:])
        await blocks.restore([BlockKey(bytes(16))], 0, OWNER)
        assert {event.key for event in events} >= set(KEYS[-1000:]), "evictions are never left for later"
        assert len(events) <= 2048
        for _ in range(len(KEYS) // 128):
            blocks.count_writes()
    files.close()
    assert {event.key for event in events} == set(KEYS)


def test_retained_prefixes_that_do_not_change_are_not_visited(monkeypatch):
    retained = RetainedPrefixes()
    for deadline, key in enumerate(KEYS[:1000], 1):
        retained.add([key], Namespace(""), deadline)
    retained.drop_excess(0, 1000, {})
    assert retained.take_changed() == set(KEYS[:1000])
    first = Deadlines.first
    visits = []
    monkeypatch.setattr(Deadlines, "first", lambda queue: visits.append(queue) or first(queue))
    retained.add(KEYS[999:1002], Namespace(""), 5000)  # It replaces the last prefix, and takes two more blocks.
    retained.add(KEYS[2000:4000], Namespace(""), 6000)  # It can never fit.
    retained.drop_excess(1, 1000, {})
    assert retained.take_changed() == {KEYS[0], KEYS[1], KEYS[999], KEYS[1001]}
    assert [key in retained for key in KEYS[:3]] == [False, False, True]
    assert len(visits) == 3
