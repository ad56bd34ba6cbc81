"""Redis killed, flushed, standing still, failing over, under load: nodes go on, and soon everything is known there again."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from random import Random

import pytest

from kvferry.errors import OverloadedError, PeerUnavailableError
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.membership import announcer as announcer_module
from kvferry.kvstore.daemon.membership import announcer as reporter_module
from kvferry.kvstore.daemon.membership.announcer import Announcer, Reporter
from kvferry.kvstore.directory import InventoryReport, Replica, redis_link
from kvferry.kvstore.directory import redis_placements as redis_placements_module
from kvferry.kvstore.directory.anchors import find_last_anchor
from kvferry.kvstore.pool import BlockPool
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.types import NodeAddress, OwnerId
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.redis_rig import ClusterRig, Rig, SentinelRig, SingleRig

CHAINS = [block_keys(Namespace(str(name)), Fingerprint("m", "r", "float32"), 1, range(40)) for name in range(30)]
POOL_BLOCKS = 400


class LoadedNode:
    """What a daemon does with the directory, over a pool that is used all the time and always full."""

    def __init__(self, name: str, url: str, random: Random) -> None:
        self.info = node(name, f"{random.getrandbits(64):016x}")
        self.pool = BlockPool(POOL_BLOCKS)
        self.directory = RedisDirectory(url)
        self._random = random
        self._tasks = [
            asyncio.create_task(work)
            for work in (
                Announcer(self.directory, lambda: self.info).run(),
                Reporter(self.directory, self.info.address, lambda: self.pool).run(),
            )
        ]
        self._load = asyncio.create_task(self._use())

    @property
    def address(self) -> NodeAddress:
        return self.info.address

    def stored(self, chain: list[BlockKey]) -> int:
        keys = {event.key for event in self.pool.changes(-1).events}
        return next((at for at, key in enumerate(chain) if key not in keys), len(chain))

    async def rest(self) -> None:
        """Store nothing more."""
        self._load.cancel()
        await asyncio.gather(self._load, return_exceptions=True)

    async def die(self) -> None:
        """Say nothing more."""
        await self.rest()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.directory.close()

    async def _use(self) -> None:
        owner = OwnerId("o")
        while True:
            chain = self._random.choice(CHAINS)
            blocks = self._random.randint(1, len(chain))
            got = self.pool.acquire(owner, chain[:blocks], blocks, None, 0.0)
            self.pool.seal(owner, got.blocks[got.cached_blocks :], chain[got.cached_blocks : blocks])
            self.pool.release(owner)
            await asyncio.sleep(0.002)


class Cluster:
    """Nodes, and a router that asks where chains are."""

    def __init__(self, rig: Rig) -> None:
        random = Random(5)
        self.rig = rig
        self.nodes = [LoadedNode(name, rig.url, random) for name in "abc"]
        self.directory = RedisDirectory(rig.url)

    async def knows(self) -> bool:
        """Whether the directory has each stored chain at least up to its last anchor, and nothing else."""
        try:
            for chain in CHAINS:
                true = {each.address: blocks for each in self.nodes if (blocks := each.stored(chain))}
                found = await self.directory.locate(chain)
                if {each.address for each in found} != true.keys():
                    return False
                for each in found:
                    if not (find_last_anchor(chain, true[each.address]) or 0) < each.blocks <= true[each.address]:
                        return False
        except PeerUnavailableError:
            return False
        return True

    async def rest(self) -> None:
        for each in self.nodes:
            await each.rest()

    async def close(self) -> None:
        for each in self.nodes:
            await each.die()
        await self.directory.close()


async def until(condition: Callable[[], Awaitable[bool]], seconds: float = 20.0) -> None:
    async with asyncio.timeout(seconds):
        while not await condition():  # noqa: ASYNC110 - what happens in other processes sets no event
            await asyncio.sleep(0.02)


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tenth of the usual times; but a machine that stalls is no node that dies."""
    monkeypatch.setattr(announcer_module, "ANNOUNCE_SECONDS", 0.1)
    monkeypatch.setattr(announcer_module, "TTL_SECONDS", 600.0)
    monkeypatch.setattr(reporter_module, "_REPORT_SECONDS", 0.1)
    monkeypatch.setattr(reporter_module, "CHECK_SECONDS", 0.5)
    monkeypatch.setattr(redis_placements_module, "_CLEANING_MS", 100)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    with ExitStack() as stack:
        yield stack


@pytest.fixture
async def clusters(stack: ExitStack, tmp_path: Path) -> AsyncIterator[Callable[[type[Rig]], Awaitable[Cluster]]]:
    """Makes one over Redis of a kind, which knows everything."""
    async with AsyncExitStack() as closing:

        async def make(kind: Callable[[Path, ExitStack], Rig]) -> Cluster:
            cluster = Cluster(kind(tmp_path, stack))
            closing.push_async_callback(cluster.close)
            await asyncio.sleep(0.5)
            return cluster

        yield make


async def test_directory_recovers_after_redis_is_killed_flushed_or_stopped(
    clusters: Callable[[type[Rig]], Awaitable[Cluster]],
) -> None:
    cluster = await clusters(SingleRig)
    (server,) = cluster.rig.data
    server.kill()
    with pytest.raises(PeerUnavailableError, match="directory cannot be reached"):
        await cluster.directory.locate(CHAINS[0])
    await asyncio.sleep(0.3)
    server.start()
    await asyncio.sleep(0.3)
    server.ask("FLUSHALL")
    await asyncio.sleep(0.3)
    server.signal(signal.SIGSTOP)
    with pytest.raises(PeerUnavailableError, match="directory cannot be reached"):
        await cluster.directory.locate(CHAINS[0])
    server.signal(signal.SIGCONT)
    await cluster.rest()
    await until(cluster.knows)


async def test_directory_recovers_after_cluster_nodes_lose_their_data(
    clusters: Callable[[type[Rig]], Awaitable[Cluster]],
) -> None:
    cluster = await clusters(ClusterRig)
    for server in cluster.rig.data:
        server.kill()
        server.start()
        await asyncio.sleep(0.3)
    await cluster.rest()
    await until(cluster.knows)


async def test_directory_recovers_when_sentinel_replaces_a_killed_redis_primary(
    clusters: Callable[[type[Rig]], Awaitable[Cluster]],
) -> None:
    cluster = await clusters(SentinelRig)
    cluster.rig.data[0].kill()
    await until(lambda: answers(cluster), 60.0)  # a Sentinel that stood still itself does nothing for 30 s
    await cluster.rest()
    await until(cluster.knows)


async def test_silent_sentinel_is_skipped(stack: ExitStack, tmp_path: Path) -> None:
    """The kernel accepts, and nobody answers."""
    rig = SentinelRig(tmp_path, stack, down_after_ms=60_000)
    silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    directory = RedisDirectory(rig.url.replace("://", f"://127.0.0.1:{silent.getsockname()[1]},") + "?socket_timeout=20")
    try:
        assert await directory.nodes() == ()
    finally:
        await directory.close()


async def test_replica_takes_over_from_a_silent_cluster_node(stack: ExitStack, tmp_path: Path) -> None:
    rig = ClusterRig(tmp_path, stack)
    directory = RedisDirectory(rig.url + "?socket_timeout=8")
    try:
        assert await directory.nodes() == ()
        owner, replica = rig.with_replica("{kvferry}:nodes", tmp_path, stack)
        owner.signal(signal.SIGSTOP)
        replica.ask("CLUSTER FAILOVER", "TAKEOVER")

        async def has_moved() -> bool:
            with contextlib.suppress(PeerUnavailableError):
                return await directory.nodes() == ()
            return False

        await until(has_moved, 60.0)
    finally:
        await directory.close()


async def answers(cluster: Cluster) -> bool:
    try:
        await cluster.directory.nodes()
    except PeerUnavailableError:
        return False
    return True


async def test_blocks_of_dead_nodes_are_removed_and_their_memory_is_freed(
    clusters: Callable[[type[Rig]], Awaitable[Cluster]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_link, "_CALL_SECONDS", 30.0)
    cluster = await clusters(SingleRig)
    await cluster.rest()
    await until(cluster.knows)
    full = cluster.rig.placements()
    for each in cluster.nodes[1:]:
        await each.die()
        await cluster.directory.withdraw(each.address)
    cluster.nodes = cluster.nodes[:1]
    assert await cluster.knows()
    [holder] = await cluster.directory.locate_each([event.key for event in cluster.nodes[0].pool.changes(-1).events])
    alone = holder.keys

    async def given_back() -> bool:
        return cluster.rig.placements() <= len(alone) + 3 * 16 < full  # A partition has three keys besides its buckets.

    await until(given_back)
    assert await cluster.knows()


async def test_redis_at_its_memory_limit_still_registers_nodes_but_not_new_block_locations(
    stack: ExitStack, tmp_path: Path
) -> None:
    rig = SingleRig(tmp_path, stack)
    (server,) = rig.data
    directory = RedisDirectory(f"{rig.url}?socket_timeout=30")
    old = node("old")
    new = node("new")
    gone = node("gone")
    for each in (old, gone):
        await directory.announce(each, 600.0)
        await directory.report(InventoryReport(each.address, tuple(CHAINS[0])))
    server.ask("CONFIG", "SET", "maxmemory", "1mb")
    assert server.ask("INFO", "memory")["used_memory"] > 1 << 20
    for each in (old, new):
        await directory.announce(each, 600.0)
    assert set(await directory.nodes()) == {old, new, gone}
    for report in (
        InventoryReport(new.address, tuple(CHAINS[1])),
        InventoryReport(old.address, tuple(CHAINS[1]), tuple(CHAINS[0][30:])),
    ):
        with pytest.raises(OverloadedError, match="no memory for more placements"):
            await directory.report(report)
    assert await directory.locate(CHAINS[1]) == ()
    assert await directory.locate(CHAINS[0]) == (Replica(gone.address, 40), Replica(old.address, 30))
    await directory.withdraw(gone.address)
    full = rig.placements()

    async def given_back() -> bool:
        assert (await directory.report(InventoryReport(old.address))).blocks == 30
        return rig.placements() < full

    await until(given_back)
    await directory.close()
