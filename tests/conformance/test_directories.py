"""One suite for every directory: embedded, the same behind gRPC, and in Redis: one server, behind a Sentinel, and a Cluster."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.clock import ManualClock
from kvferry.keys import BlockKey, Fingerprint, Namespace, block_keys
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, InventoryDigest, InventoryReport, Replica
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.proto.codec import rpc
from kvferry.router.main import DirectoryService
from kvferry.types import NodeAddress
from tests.conformance.redis_rig import ClusterRig, Rig, SentinelRig, SingleRig
from tests.unit.kvstore.test_directory import node
from tests.unit.kvstore.test_placements import digest, located

RIGS: dict[str, Callable[[Path, ExitStack], Rig]] = {
    "redis": SingleRig,
    "sentinel": partial(SentinelRig, down_after_ms=60_000),
    "cluster": ClusterRig,
}
CALL_SECONDS = 30.0
"""Nothing here is about a directory that does not answer."""
CHAIN = block_keys(Namespace(""), Fingerprint("m", "r", "float32"), 1, range(100))
A, B, C = node("a"), node("b"), node("c")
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


async def test_an_announced_node_is_listed_whole(fresh: Opened) -> None:
    assert await fresh.directory.nodes() == ()
    await fresh.directory.announce(B, 60)
    await fresh.directory.announce(node("a", worker=None), 60)
    assert await fresh.directory.nodes() == await fresh.other.nodes() == (node("a", worker=None), B)


async def test_a_later_announcement_replaces_and_renews(fresh: Opened) -> None:
    await fresh.directory.announce(node("a", worker=None), 0.2)
    await fresh.directory.announce(A, 60)
    await fresh.let_pass(0.3)
    assert await fresh.directory.nodes() == (A,)


async def test_what_is_not_announced_again_vanishes(fresh: Opened) -> None:
    await fresh.directory.announce(A, 0.3)
    await fresh.directory.announce(B, 60)
    await fresh.directory.report(InventoryReport(A.address, tuple(CHAIN)))
    await fresh.let_pass(0.4)
    assert await fresh.directory.locate(CHAIN) == ()
    assert await fresh.directory.nodes() == (B,)
    await fresh.directory.announce(A, 60)
    assert await fresh.directory.locate(CHAIN) == ()


async def test_incarnations_are_apart(fresh: Opened) -> None:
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


async def test_who_stores_most_of_a_chain_comes_first(fresh: Opened) -> None:
    for each in (A, B, C):
        await fresh.directory.announce(each, 60)
    await fresh.directory.report(InventoryReport(A.address, tuple(CHAIN[:40])))
    await fresh.directory.report(InventoryReport(B.address, tuple(CHAIN)))
    await fresh.directory.report(InventoryReport(C.address, tuple(CHAIN[1:])))
    assert await fresh.directory.locate(CHAIN) == (Replica(B.address, 100), Replica(A.address, 40))
    assert await fresh.other.locate(CHAIN[:10]) == (Replica(A.address, 10), Replica(B.address, 10))
    assert await fresh.directory.locate(CHAIN[50:60]) == (Replica(B.address, 10), Replica(C.address, 10))
    assert await fresh.directory.locate([]) == ()


async def test_nothing_is_kept_of_a_node_that_is_not_listed(fresh: Opened) -> None:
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


@given(steps=steps)
@settings(max_examples=20)
def test_reports_in_any_order(kind: str, rigs: Callable[[str], Rig], steps: list[Step]) -> None:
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
