"""A peer waits for blocks only while they are being copied into the store."""

import asyncio

import pytest

from kvferry.kvstore.daemon.blocks import pending_writes
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from tests.kvstore.directory.holders import draw_keys

KEYS = tuple(draw_keys(0, 6))


class Pool:
    def __init__(self):
        self.stored = set(KEYS[:2])
        self.writes = PendingWrites(self.count_prefix)

    def count_prefix(self, keys):
        return next((index for index, key in enumerate(keys) if key not in self.stored), len(keys))

    def seal(self, keys):
        self.stored.update(keys)
        self.writes.note_sealed()


async def is_waiting(task):
    for _ in range(5):
        await asyncio.sleep(0)
    return not task.done()


def test_only_a_computed_write_of_the_first_missing_block_is_waited_for():
    writes = Pool().writes
    writes.begin("prompt", KEYS[:4], 2, is_computed=False)
    assert not writes.is_coming(KEYS)
    writes.note_computed("prompt")
    assert writes.is_coming(KEYS)
    assert writes.is_coming(KEYS[3:])
    assert not writes.is_coming(KEYS[:2])
    assert not writes.is_coming(KEYS[4:])
    assert not writes.is_coming([*KEYS[:2], *draw_keys(1, 2)])


@pytest.mark.parametrize("ending", ["seal", "release", "detach"])
async def test_reader_waits_until_the_write_ends(monkeypatch, ending):
    monkeypatch.setattr(pending_writes, "_MAX_WAIT_SECONDS", 3600)
    pool = Pool()
    pool.writes.begin("output", KEYS[:4], 2, is_computed=True)
    readers = [asyncio.create_task(pool.writes.wait_for(KEYS)) for _ in range(2)]
    assert await is_waiting(readers[0])
    pool.seal(KEYS[2:3])
    assert await is_waiting(readers[0])
    if ending == "seal":
        pool.seal(KEYS[3:4])
    elif ending == "release":
        pool.writes.end("output")
    else:
        pool.writes.worker_left()
    assert [await is_waiting(each) for each in readers] == [False, False]


async def test_stalled_write_does_not_hold_up_its_reader(monkeypatch):
    monkeypatch.setattr(pending_writes, "_MAX_WAIT_SECONDS", 0.001)
    writes = Pool().writes
    writes.begin("output", KEYS, 2, is_computed=True)
    await writes.wait_for(KEYS)
    assert writes.is_coming(KEYS)
