"""An idle pool reports a write at once, and a busy one batches its writes. The event loop runs on virtual time."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from kvferry.clock import ManualClock
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.directory.coverage import Coverage
from tests.kvstore.directory.holders import Holder, draw_keys


class RemoteDirectory:
    def __init__(self):
        self._directory = EmbeddedDirectory(ManualClock())
        self.announce = self._directory.announce
        self.locate = self._directory.locate
        self.num_reports = 0
        self.num_entries = 0

    async def report(self, report):
        self.num_reports += 1
        digest = await self._directory.report(report)
        self.num_entries = digest.blocks
        return digest


class Writer(Holder):
    def __init__(self):
        self.directory = RemoteDirectory()
        super().__init__("a", self.directory, 4096)
        self.writes = PendingWrites(self.pool.count_prefix)
        self.reporter = Reporter(self.directory, self.address, lambda: self.pool, self.writes)

    async def pass_time(self, seconds=0.0):
        self.clock.advance(seconds)
        for _ in range(12):
            await asyncio.sleep(0)

    async def count_listed(self, keys):
        await self.pass_time()
        return sum(replica.blocks for replica in await self.directory.locate(keys))


@asynccontextmanager
async def reporting(*, is_sparse):
    writer = await Writer().join()
    with (
        patch.object(asyncio.get_running_loop(), "time", writer.clock.now),
        patch.object(Coverage, "is_sparse", lambda *_: is_sparse),
    ):
        task = asyncio.create_task(writer.reporter.run())
        try:
            await writer.pass_time()
            yield writer
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("is_sparse", [True, False])
async def test_write_is_listed_during_its_copy_and_withdrawn_if_it_fails(is_sparse):
    async with reporting(is_sparse=is_sparse) as writer:
        keys = draw_keys(0, 40)
        writer.writes.begin("prompt", keys[:30], 0, is_computed=False)
        assert await writer.count_listed(keys) == 0
        writer.store(keys[:30])
        writer.writes.note_sealed()
        writer.writes.end("prompt")
        assert await writer.count_listed(keys) == 30

        writer.writes.begin("output", keys, 30, is_computed=True)
        assert await writer.count_listed(keys) == 40
        num_reports = writer.directory.num_reports
        writer.store(keys)
        writer.writes.end("output")
        assert await writer.count_listed(keys) == 40
        assert writer.directory.num_reports == num_reports

        num_entries = writer.directory.num_entries
        failing = draw_keys(1, 600)
        writer.writes.begin("put", failing, 0, is_computed=True)
        assert await writer.count_listed(failing) == 600
        writer.writes.end("put")
        assert await writer.count_listed(failing) == 0
        writer.writes.begin("malformed", [b"short"], 0, is_computed=True)
        await writer.pass_time()
        assert writer.directory.num_entries == num_entries


async def test_busy_pool_batches_its_writes():
    async with reporting(is_sparse=True) as writer:
        for seed in range(500):
            writer.store(draw_keys(seed, 2))
            writer.writes.note_sealed()
            await writer.pass_time(0.01)
        assert writer.directory.num_reports <= 20 + 5 * 10 + 2  # a burst, and ten a second
        await writer.pass_time(0.1)
        assert await writer.count_listed(draw_keys(499, 2)) == 2


async def use_up_burst(writer):
    for seed in range(30):
        writer.store(draw_keys(seed, 2))
        writer.writes.note_sealed()
        await writer.pass_time()
    assert await writer.count_listed(draw_keys(29, 2)) == 0


@pytest.mark.parametrize("is_sealed", [True, False])
async def test_busy_pool_reports_a_prompt_as_soon_as_its_request_ends(is_sealed):
    async with reporting(is_sparse=True) as writer:
        await use_up_burst(writer)
        keys = draw_keys("prompt", 30)
        writer.writes.begin("prompt", keys, 0, is_computed=False)
        if is_sealed:
            writer.store(keys)
            writer.writes.note_sealed("prompt")
        assert await writer.count_listed(keys) == 0
        (writer.writes.end if is_sealed else writer.writes.note_computed)("prompt")
        assert await writer.count_listed(keys) == 30


async def test_long_response_costs_a_busy_pool_no_extra_report():
    async with reporting(is_sparse=True) as writer:
        await use_up_burst(writer)
        keys = draw_keys("turn", 40)
        writer.writes.begin("prompt", keys[:30], 0, is_computed=False)
        writer.store(keys[:30])
        writer.writes.note_sealed("prompt")
        await writer.pass_time(0.11)
        assert await writer.count_listed(keys) == 30
        num_reports = writer.directory.num_reports
        writer.writes.begin("output", keys, 30, is_computed=True)
        writer.writes.end("prompt")
        writer.store(keys)
        writer.writes.note_sealed("output")
        writer.writes.end("output")
        await writer.pass_time()
        assert writer.directory.num_reports == num_reports
