"""One suite for every directory: embedded, the same behind gRPC, and in Redis: one server, behind a Sentinel, and a Cluster."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, InventoryDigest, InventoryReport, Replica, redis_placements
from kvferry.kvstore.directory.redis_link import Script
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.node import NodeInfo
from kvferry.proto.codec import rpc
from kvferry.router.main import DirectoryService
from kvferry.types import NodeAddress
from tests.kvstore.directory.announcements import node
from tests.kvstore.directory.oracle import digest, located
from tests.kvstore.directory.redis_rig import ClusterRig, Rig, SentinelRig, SingleRig

RIGS: dict[str, Callable[[Path, ExitStack], Rig]] = {
    "redis": SingleRig,
    "sentinel": partial(SentinelRig, down_after_ms=60_000),
    "cluster": ClusterRig,
}
CALL_SECONDS = 30.0
"""Nothing here is about a directory that does not answer."""
CHAIN = block_keys(Namespace(""), Fingerprint("m", "r", "float32"), 1, range(100))
A = node("a")
B = node("b")
C = node("c")
A2 = node("a", "1" * 16)


@pytest.fixture(scope="module")
def rigs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Rig]]:
    """Servers of each kind, started when they are first needed."""
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (apt-get install redis-server)")
    started: dict[str, Rig] = {}
    with ExitStack() as stack:

        def rig(kind: str) -> Rig:
            if kind not in started:
                started[kind] = RIGS[kind](tmp_path_factory.mktemp(kind), stack)
            return started[kind]

        yield rig


@dataclass(frozen=True)
class Opened:
    """``let_pass``: seconds, for the directory; ``other``: what another process would use."""

    directory: Directory
    other: Directory
    let_pass: Callable[[float], Awaitable[None]]


@asynccontextmanager
async def opened(kind: str, rigs: Callable[[str], Rig]) -> AsyncIterator[Opened]:
    """An empty directory."""
    if kind in RIGS:
        rigs(kind).flush()
        async with AsyncExitStack() as stack:
            first, second = (RedisDirectory(f"{rigs(kind).url}?socket_timeout={CALL_SECONDS}") for _ in range(2))
            stack.push_async_callback(first.close)
            stack.push_async_callback(second.close)
            yield Opened(first, second, asyncio.sleep)  # the server's clock is not ours to advance
        return
    clock = ManualClock()
    embedded = EmbeddedDirectory(clock)

    async def advance(seconds: float) -> None:
        clock.advance(seconds)

    if kind == "embedded":
        yield Opened(embedded, embedded, advance)
        return
    server = await rpc.new_server([DirectoryService(embedded).handlers()])
    with TemporaryDirectory() as folder:
        target = rpc.bind(server, f"unix:{folder}/directory.sock")
        await server.start()
        client = GrpcDirectory(target, CALL_SECONDS)
        yield Opened(client, embedded, advance)
        await client.close()
        await server.stop(None)


@pytest.fixture(scope="module", params=["embedded", "grpc", *RIGS])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
async def fresh(kind: str, rigs: Callable[[str], Rig]) -> AsyncIterator[Opened]:
    async with opened(kind, rigs) as made:
        yield made


async def test_announced_node_is_listed_with_all_its_fields(fresh: Opened) -> None:
    assert await fresh.directory.nodes() == ()
    await fresh.directory.announce(B, 60)
    await fresh.directory.announce(node("a", worker=None), 60)
    assert await fresh.directory.nodes() == await fresh.other.nodes() == (node("a", worker=None), B)


async def test_directory_that_was_empty_is_complete_once_its_first_announcement_could_have_expired(fresh: Opened) -> None:
    assert not await fresh.directory.is_complete()
    await fresh.other.announce(A, 0.3)
    await fresh.other.announce(B, 60)
    await fresh.let_pass(0.4)
    assert await fresh.directory.is_complete()
    await fresh.other.withdraw(B.address)
    await fresh.other.announce(A, 60)
    assert not await fresh.directory.is_complete()


async def test_later_announcement_replaces_the_nodes_entry_and_renews_its_expiry(fresh: Opened) -> None:
    await fresh.directory.announce(node("a", worker=None), 0.2)
    await fresh.directory.announce(A, 60)
    await fresh.let_pass(0.3)
    assert await fresh.directory.nodes() == (A,)


async def test_node_and_its_blocks_expire_from_the_directory_unless_it_announces_itself_again(fresh: Opened) -> None:
    await fresh.directory.announce(A, 0.3)
    await fresh.directory.announce(B, 60)
    await fresh.directory.report(InventoryReport(A.address, tuple(CHAIN)))
    await fresh.let_pass(0.4)
    assert await fresh.directory.locate(CHAIN) == ()
    assert await fresh.directory.nodes() == (B,)
    await fresh.directory.announce(A, 60)
    assert await fresh.directory.locate(CHAIN) == ()


async def test_unrelated_keys_are_located_in_one_call(fresh: Opened) -> None:
    stored = {A.address: tuple(CHAIN[1::2]), B.address: tuple(CHAIN[3::3]), C.address: tuple(CHAIN[5:9])}
    for each in (A, B, C):
        await fresh.directory.announce(each, 60)
        await fresh.directory.report(InventoryReport(each.address, stored[each.address]))
    await fresh.directory.withdraw(C.address)
    del stored[C.address]
    assert {each.address: each.keys for each in await fresh.directory.locate_each(CHAIN)} == stored


async def test_old_and_new_process_of_a_restarted_node_have_separate_directory_entries(fresh: Opened) -> None:
    directory = fresh.directory
    await directory.announce(A2, 60)
    await directory.announce(A, 60)
    assert await directory.nodes() == (A, A2)
    await directory.report(InventoryReport(A.address, tuple(CHAIN)))
    await directory.report(InventoryReport(A2.address, tuple(CHAIN[:5])))
    await directory.withdraw(A.address)
    await directory.withdraw(A.address)
    assert await directory.nodes() == (A2,)
    assert await directory.locate(CHAIN) == await fresh.other.locate(CHAIN) == (Replica(A2.address, 5),)


async def test_node_with_the_longest_prefix_is_located_first(fresh: Opened) -> None:
    for each in (A, B, C):
        await fresh.directory.announce(each, 60)
    await fresh.directory.report(InventoryReport(A.address, tuple(CHAIN[:40])))
    await fresh.directory.report(InventoryReport(B.address, tuple(CHAIN)))
    await fresh.directory.report(InventoryReport(C.address, tuple(CHAIN[1:])))
    assert await fresh.directory.locate(CHAIN) == (Replica(B.address, 100), Replica(A.address, 40))
    assert await fresh.other.locate(CHAIN[:10]) == (Replica(A.address, 10), Replica(B.address, 10))
    assert await fresh.directory.locate(CHAIN[50:60]) == (Replica(B.address, 10), Replica(C.address, 10))
    assert await fresh.directory.locate([]) == ()


async def test_directory_ignores_blocks_reported_by_an_unregistered_node(fresh: Opened) -> None:
    assert await fresh.directory.report(InventoryReport(A.address, tuple(CHAIN))) == InventoryDigest(0, 0)
    await fresh.directory.announce(A, 60)
    assert await fresh.directory.locate(CHAIN) == ()


@dataclass(frozen=True)
class Step:
    """Each node is told of by one client, as each daemon has its own; ``asks`` is who looks then."""

    node: int
    stored: list[BlockKey]
    removed: list[BlockKey]
    anew: bool
    asks: int


some_keys = st.lists(st.sampled_from(CHAIN[:20]), max_size=20, unique=True)
steps = st.lists(st.builds(Step, st.integers(0, 2), some_keys, some_keys, st.booleans(), st.integers(0, 1)), max_size=8)


@pytest.mark.slow
@given(steps=steps)
@settings(max_examples=20)
def test_directory_matches_a_reference_model_after_any_sequence_of_block_reports(
    kind: str, rigs: Callable[[str], Rig], steps: list[Step]
) -> None:
    """As a set of keys a node would have it."""
    asyncio.run(_reports(kind, rigs, steps))


async def _reports(kind: str, rigs: Callable[[str], Rig], steps: list[Step]) -> None:
    async with opened(kind, rigs) as made:
        clients = (made.directory, made.other, made.directory)
        addresses = [each.address for each in (A, A2, B)]
        known: dict[NodeAddress, set[BlockKey]] = {address: set() for address in addresses}
        for each in (A, A2, B):
            await made.directory.announce(each, 60)
        for step in steps:
            address = addresses[step.node]
            removed = [key for key in step.removed if key not in step.stored]
            known[address] = ((set() if step.anew else known[address]) | set(step.stored)) - set(removed)
            report = InventoryReport(address, tuple(step.stored), tuple(removed), step.anew)
            assert await clients[step.node].report(report) == digest(known[address])
            assert set(await clients[step.asks].locate(CHAIN[:20])) == located(known, CHAIN[:20])


in_redis = pytest.mark.parametrize("kind", RIGS, indirect=True)


def read_stat(rig: Rig, name: str) -> int:
    return sum(server.ask("INFO", "stats")[name] for server in rig.data)


async def reclaim_orphans(fresh: Opened) -> None:
    """The first report finds the orphaned inventories, and the second deletes them."""
    await asyncio.sleep(0.005)
    for _ in range(2):
        await fresh.directory.report(InventoryReport(B.address))
    if cleanup := fresh.directory._cleanup:  # A report does not wait long for it.
        await cleanup


@in_redis
async def test_listing_nodes_again_fetches_only_the_changed_entries_from_redis(
    fresh: Opened, kind: str, rigs: Callable[[str], Rig]
) -> None:
    nodes = [node(f"n{index:03}") for index in range(150)]
    for each in nodes:
        await fresh.other.announce(each, 600)
    listing = await fresh.directory.nodes()
    await fresh.other.announce(nodes[0], 600)
    assert await fresh.directory.nodes() is listing
    nodes[7] = replace(nodes[7], draining=True)
    await fresh.other.announce(nodes[7], 600)
    before = read_stat(rigs(kind), "keyspace_hits")
    assert await fresh.directory.nodes() == tuple(nodes)
    assert read_stat(rigs(kind), "keyspace_hits") - before < 30


@in_redis
async def test_concurrent_node_announcements_share_a_round_trip_but_can_be_cancelled_separately(
    fresh: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = AsyncMock(wraps=fresh.other._link.run)
    monkeypatch.setattr(fresh.other._link, "run", run)
    await asyncio.gather(*(fresh.other.announce(each, 600) for each in (A, B)))
    assert run.call_count == 1
    first, second = (asyncio.create_task(fresh.other.announce(each, 600)) for each in (A2, C))
    await asyncio.sleep(0)
    first.cancel()
    await second
    assert await fresh.directory.nodes() == (A, B, C)


@in_redis
async def test_node_listing_stays_correct_through_data_loss(
    fresh: Opened, kind: str, rigs: Callable[[str], Rig], run_seed: int
) -> None:
    random = Random(run_seed)
    expected: dict[str, NodeInfo] = {}
    for _ in range(300):
        name = random.choice("abcde")
        info = replace(node(name), draining=random.random() < 0.5)
        [step] = random.choices(("announce", "leave", "expire", "list", "trim", "flush"), (10, 3, 3, 8, 1, 1))
        if step == "list":
            reader = random.choice((fresh.directory, fresh.other))
            assert await reader.nodes() == tuple(expected[each] for each in sorted(expected))
        elif step == "flush":
            rigs(kind).flush()
            expected.clear()
        elif step == "trim":
            await fresh.other._link.run([Script("redis.call('XTRIM', KEYS[1], 'MAXLEN', 1)", ("{kvferry}:nodes:changes",))])
        elif step == "announce":
            expected[name] = info
            await fresh.other.announce(info, 600)
        else:
            expected.pop(name, None)
            await (fresh.other.withdraw(info.address) if step == "leave" else fresh.other.announce(info, 0))


@in_redis
async def test_cleanup_of_a_departed_store_does_not_scan_the_block_entries_of_other_stores(
    fresh: Opened, kind: str, rigs: Callable[[str], Rig], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redis_placements, "_CLEANING_MS", 1)
    others = tuple(block_keys(Namespace("other"), Fingerprint("m", "r", "float32"), 1, range(2000)))
    await fresh.directory.announce(B, 600)
    await fresh.directory.report(InventoryReport(B.address, others))
    num_keys = rigs(kind).placements()
    await fresh.other.announce(A, 600)
    await fresh.other.report(InventoryReport(A.address, (*CHAIN, *others[:10])))
    await fresh.other.withdraw(A.address)
    before = read_stat(rigs(kind), "keyspace_hits")
    await reclaim_orphans(fresh)
    assert read_stat(rigs(kind), "keyspace_hits") - before < 6 * len(CHAIN)
    assert rigs(kind).placements() == num_keys
    assert await fresh.directory.locate(others) == (Replica(B.address, len(others)),)


@in_redis
@pytest.mark.parametrize("earlier_release", ["wrote", "cleaned", "absent"])
async def test_departed_nodes_block_entries_are_all_removed_even_if_an_earlier_release_shares_the_redis_directory(
    fresh: Opened, kind: str, rigs: Callable[[str], Rig], monkeypatch: pytest.MonkeyPatch, earlier_release: str
) -> None:
    monkeypatch.setattr(redis_placements, "_CLEANING_MS", 1)
    monkeypatch.setattr(redis_placements, "_BLOCKS_PER_CLEANUP", 30)
    for each in (A, B):
        await fresh.other.announce(each, 600)
    # These overflow one packed string, in which they also match at the wrong offsets.
    keys = tuple(BlockKey(bytes(index % 13) + bytes([index]) + bytes(15 - index % 13)) for index in reversed(range(200)))
    await fresh.other.report(InventoryReport(A.address, keys))
    await fresh.other.report(InventoryReport(A.address, removed=keys[::3]))
    await fresh.other.report(InventoryReport(A.address, keys[-1::-6]))
    tag = fresh.other._find_tag(A.address)
    await fresh.other.withdraw(A.address)
    if earlier_release == "cleaned":
        await fresh.other._link.run(list(redis_placements.cleaning(0, [tag])))
    elif earlier_release == "absent":
        monkeypatch.delattr(redis_placements, "cleaning")
    else:
        for server in rigs(kind).data:
            for name in (*server.ask("KEYS", f"*:{tag.hex()}:*"), *server.ask("KEYS", "*:sharded")):
                server.ask("DEL", name)
    assert rigs(kind).placements()
    await reclaim_orphans(fresh)
    assert not rigs(kind).placements()
