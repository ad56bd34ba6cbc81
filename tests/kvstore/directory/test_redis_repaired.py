"""How long Redis says what is not so after it was lost: one report interval, by a clock that only the test moves."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.membership import announcer as announcer_module
from kvferry.kvstore.daemon.membership.announcer import ANNOUNCE_SECONDS, CHECK_SECONDS, Announcer, Reporter
from kvferry.kvstore.directory import InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.node import NodeInfo
from kvferry.types import OwnerId
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.redis_rig import Process, SingleRig

OLD, SHARED, NEW = (block_keys(Namespace(name), Fingerprint("m", "r", "float32"), 1, range(20)) for name in "abc")
STEP = 0.5
"""Seconds by which time moves; the nodes' usual times are some of these."""
DEAD_LISTED_SECONDS = 1.0


class Watched(RedisDirectory):
    """Knows how many calls wait for an answer."""

    waiting = 0

    async def announce(self, node: NodeInfo, ttl_seconds: float) -> None:
        with self._waits():
            await super().announce(node, ttl_seconds)

    async def report(self, report: InventoryReport) -> InventoryDigest:
        with self._waits():
            return await super().report(report)

    @contextmanager
    def _waits(self) -> Iterator[None]:
        self.waiting += 1
        try:
            yield
        finally:
            self.waiting -= 1


class LiveNode:
    """What a daemon tells the directory, at its usual times."""

    def __init__(self, name: str, incarnation: str, url: str) -> None:
        self.info = node(name, incarnation)
        self.pool = BlockPool(40)
        self.directory = Watched(url)
        self._tasks = [
            asyncio.create_task(Announcer(self.directory, lambda: self.info).run()),
            asyncio.create_task(Reporter(self.directory, self.info.address, lambda: self.pool).run()),
        ]

    def store(self, keys: list[BlockKey]) -> None:
        owner = OwnerId("o")
        self.pool.seal(owner, self.pool.acquire(owner, keys, len(keys), None, 0.0).blocks, keys)
        self.pool.release(owner)

    async def die(self) -> None:
        """Say nothing more."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.directory.close()


class World:
    """A Redis, the nodes that live, and their time."""

    def __init__(self, server: Process, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.server = server
        self.url = url
        self.nodes: list[LiveNode] = []
        self.router = RedisDirectory(url)
        self._now = float(int(time.monotonic()))
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self._now)

    def start(self, name: str, incarnation: str) -> LiveNode:
        self.nodes.append(LiveNode(name, incarnation, self.url))
        return self.nodes[-1]

    async def let_pass(self, seconds: float) -> None:
        """All that nodes do in this time has been done then."""
        for _ in range(round(seconds / STEP)):
            self._now += STEP
            await self._rest()

    async def _rest(self) -> None:
        """Until all nodes sleep: whoever is awake calls the directory within a few turns of the event loop."""
        calm = 0
        while calm < 10:
            await asyncio.sleep(0)
            calm = 0 if any(each.directory.waiting for each in self.nodes) else calm + 1

    async def located(self, keys: list[BlockKey]) -> set[Replica]:
        return set(await self.router.locate(keys))


def let_the_server_age(seconds: float) -> None:
    """Its clock is not ours to move."""
    time.sleep(seconds)


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    # The server's clock is its own, and a machine that stalls is no node that dies.
    monkeypatch.setattr(announcer_module, "TTL_SECONDS", 600.0)
    with ExitStack() as stack:
        rig = SingleRig(tmp_path, stack)
        made = World(rig.data[0], rig.url, monkeypatch)
        yield made
        for each in made.nodes:
            await each.die()
        await made.router.close()


@pytest.mark.parametrize("comes_back", ["empty", "old"])
@pytest.mark.parametrize(
    ("away", "repaired"),
    [
        pytest.param(0.0, CHECK_SECONDS, id="unnoticed"),
        pytest.param(CHECK_SECONDS + 2.0, ANNOUNCE_SECONDS + 1.0, id="noticed"),
    ],
)
async def test_directory_entries_are_correct_within_a_report_interval_after_redis_returns(
    world: World, comes_back: str, away: float, repaired: float
) -> None:
    """It is lost when each node has just told it something, and will ask the latest whether it still knows that."""
    former = world.start("a", "1" * 16)
    stays = world.start("b", "2" * 16)
    former.store(OLD)
    stays.store(OLD)
    stays.store(SHARED)
    await world.let_pass(ANNOUNCE_SECONDS)
    both = {Replica(former.info.address, 20), Replica(stays.info.address, 20)}
    assert await world.located(OLD) == both
    if comes_back == "old":
        # As it would have been listed: a snapshot is older than what it says of the dead.
        await world.router.announce(former.info, DEAD_LISTED_SECONDS)
        world.server.ask("SAVE")
    await former.die()
    world.nodes.remove(former)
    successor = world.start("a", "3" * 16)
    await world.let_pass(ANNOUNCE_SECONDS)
    successor.store(SHARED)
    stays.store(NEW)  # for which the old ones have to go
    await world.let_pass(1.0)
    assert await world.located(NEW) == {Replica(stays.info.address, 20)}

    world.server.kill()
    with pytest.raises(PeerUnavailableError):
        await world.located(NEW)
    await world.let_pass(away)
    world.server.start()
    if comes_back == "old":
        assert Replica(stays.info.address, 20) in await world.located(OLD)
        let_the_server_age(DEAD_LISTED_SECONDS)
    else:
        assert not await world.router.nodes()
    await world.let_pass(ANNOUNCE_SECONDS + 1.0 if comes_back == "empty" else repaired)

    assert await world.router.nodes() == (successor.info, stays.info)
    assert await world.located(OLD) == set()
    assert await world.located(SHARED) == {Replica(successor.info.address, 20), Replica(stays.info.address, 20)}
    assert await world.located(NEW) == {Replica(stays.info.address, 20)}
