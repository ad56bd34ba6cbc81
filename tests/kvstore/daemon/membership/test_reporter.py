"""What a daemon tells of its pool, to a directory that is down, forgets, or does not list the node yet."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import PeerUnavailableError
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.membership import announcer as reporter_module
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.directory import EmbeddedDirectory, InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.directory.coverage import Coverage
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.pool.journal import Stored
from kvferry.types import OwnerId
from tests.kvstore.directory.announcements import node

NODE = node("a")
ONE, OTHER = (block_keys(Namespace(name), Fingerprint("m", "r", "float32"), 1, range(5)) for name in "ab")


class Watched(EmbeddedDirectory):
    """Fails while ``down``, and keeps what was reported."""

    def __init__(self) -> None:
        super().__init__(ManualClock())
        self.down = False
        self.reports: list[InventoryReport] = []
        self.called = asyncio.Event()

    async def report(self, report: InventoryReport) -> InventoryDigest:
        self.called.set()
        if self.down:
            raise PeerUnavailableError("the directory is down")
        self.reports.append(report)
        return await super().report(report)


class Running:
    """A reporter of a pool that can be taken away for another."""

    def __init__(self) -> None:
        self.directory = Watched()
        self.pool = BlockPool(8)
        self.task = asyncio.create_task(Reporter(self.directory, NODE.address, lambda: self.pool).run())

    def store(self, keys: list[BlockKey]) -> None:
        got = self.pool.acquire(OwnerId("o"), keys, len(keys), None, 0.0)
        self.pool.seal(OwnerId("o"), got.blocks[got.cached_blocks :], keys[got.cached_blocks :])
        self.pool.release(OwnerId("o"))

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                self.directory.called.clear()
                await self.directory.called.wait()

    async def located(self, keys: list[BlockKey]) -> int:
        found = await self.directory.locate(keys)
        assert found in ((), (Replica(NODE.address, found[0].blocks if found else 0),))
        return found[0].blocks if found else 0


@pytest.fixture(autouse=True)
def reports_every_key(monkeypatch):
    """This is the mode with the most reports. tests/kvstore/directory/test_sparse.py covers the other."""
    monkeypatch.setattr(Coverage, "is_sparse", lambda *_: False)


@pytest.fixture
async def running(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    monkeypatch.setattr(reporter_module, "_REPORT_SECONDS", 0.01)
    monkeypatch.setattr(reporter_module, "CHECK_SECONDS", 0.05)
    made = Running()
    yield made
    made.task.cancel()
    await asyncio.gather(made.task, return_exceptions=True)


async def test_only_stored_and_removed_blocks_are_reported_to_the_directory_after_the_first_report(running: Running) -> None:
    directory = running.directory
    await directory.announce(NODE, 60)
    running.store(ONE)
    await running.until(lambda: sum(len(one.stored) for one in directory.reports) == 5)
    running.store(OTHER)  # for which blocks of the first chain have to go
    await running.until(lambda: sum(len(one.removed) for one in directory.reports) == 2)
    before = len(directory.reports)
    await running.until(lambda: len(directory.reports) == before + 3)
    told = [one for one in directory.reports if one.stored or one.removed]
    assert [(len(one.stored), len(one.removed), one.anew) for one in told[1:]] == [(5, 2, False)]
    assert all(not one.anew for one in directory.reports[-3:])
    assert (await running.located(ONE), await running.located(OTHER)) == (3, 5)


async def test_node_that_appears_late_in_the_directory_reports_its_blocks_promptly(running: Running) -> None:
    running.store(ONE)
    await running.until(lambda: len(running.directory.reports) > 4)
    assert await running.located(ONE) == 0
    await running.directory.announce(NODE, 60)
    before = len(running.directory.reports)
    await running.until(lambda: len(running.directory.reports) > before + 1)
    assert await running.located(ONE) == 5


async def test_directory_outage_is_logged_once_and_an_emptied_directory_gets_a_full_report(
    running: Running, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    directory = running.directory
    await directory.announce(NODE, 60)
    running.store(ONE)
    await running.until(lambda: any(one.stored for one in directory.reports))
    directory.down = True
    running.store(OTHER)
    for _ in range(3):
        directory.called.clear()
        await directory.called.wait()
    await directory.withdraw(NODE.address)
    await directory.announce(NODE, 60)
    directory.down = False
    before = len(directory.reports)
    await running.until(lambda: len(directory.reports) > before + 2)
    assert (await running.located(ONE), await running.located(OTHER)) == (3, 5)
    assert [record.message[:13] for record in caplog.records] == ["cannot report", "inventory rep"]


async def test_directory_lists_only_the_new_blocks_after_a_sidecars_pool_is_replaced(running: Running) -> None:
    await running.directory.announce(NODE, 60)
    running.store(ONE)
    await running.until(lambda: any(one.stored for one in running.directory.reports))
    running.pool = BlockPool(8)
    running.store(OTHER)
    await running.until(lambda: OTHER[0] in running.directory.reports[-1].stored)
    await asyncio.sleep(0)
    assert (await running.located(ONE), await running.located(OTHER)) == (0, 5)


async def test_disk_blocks_are_reported_without_pauses_and_the_most_recently_used_prefix_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
    prefixes = [block_keys(Namespace(str(index)), Fingerprint("m", "r", "float32"), 1, range(500)) for index in range(12)]
    disk = DiskIndex(6000)
    for depth in range(500):  # Conversations grow side by side, so each is spread over the disk.
        for keys in prefixes:
            disk.place(Stored(keys[depth], keys[depth - 1] if depth else None), 0)
    disk.find(prefixes[3])
    tiers = Tiers(BlockPool(8), disk)
    directory = Watched()
    await directory.announce(NODE, 60)
    task = asyncio.create_task(Reporter(directory, NODE.address, lambda: tiers).run())
    for _ in range(100):
        await asyncio.sleep(0)
    task.cancel()
    listed = [key for report in directory.reports for key in report.stored]
    assert len(listed) == len(set(listed)) == len(disk)
    assert set(listed[:500]) == set(prefixes[3])


async def test_large_pool_reports_its_blocks_to_the_directory_only_once_another_pool_can_read_them(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporter_module, "_MAX_BLOCKS_WITHOUT_READER", 4)
    directory = Watched()
    await directory.announce(NODE, 60)
    running.store(ONE)
    reporter = Reporter(directory, NODE.address, lambda: running.pool)
    await reporter._work()
    assert not directory.reports
    await directory.announce(node("b"), 60)
    await reporter._work()
    assert await directory.locate(ONE) == (Replica(NODE.address, 5),)


async def test_node_with_a_large_disk_does_not_resync_in_a_loop_while_the_directory_does_not_list_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 0.0)
    disk = DiskIndex(40_000)  # Ranking it takes two steps, so the first report is empty.
    disk.place(Stored(ONE[0], None), 0)
    tiers = Tiers(BlockPool(8), disk)
    directory = Watched()
    reporter = Reporter(directory, NODE.address, lambda: tiers)
    for _ in range(20):
        await reporter._work()
    assert len(directory.reports) == 4


@pytest.mark.parametrize(("lookup_seconds", "num_reports"), [(0.0, 2), (0.7, 1)], ids=["starved sidecar", "busy directory"])
async def test_slow_report_delays_the_next_only_if_lookups_are_slow_too(monkeypatch, lookup_seconds, num_reports):
    clock = ManualClock()
    monkeypatch.setattr(asyncio.get_running_loop(), "time", clock.now)

    class Slow(Watched):
        async def report(self, report):
            clock.advance(0.7)
            return await super().report(report)

        async def locate(self, keys):
            clock.advance(lookup_seconds)
            return await super().locate(keys)

    directory = Slow()
    await directory.announce(NODE, 60)
    pool = BlockPool(1024)
    reporter = Reporter(directory, NODE.address, lambda: pool)
    await reporter._work()
    directory.reports.clear()
    keys = [BlockKey(number.to_bytes(16)) for number in range(1024)]
    pool.seal(OwnerId("o"), pool.acquire(OwnerId("o"), (), len(keys), None, 0.0).blocks, keys)
    for _ in range(4):
        clock.advance(await reporter._work())
    assert len(directory.reports) == num_reports
