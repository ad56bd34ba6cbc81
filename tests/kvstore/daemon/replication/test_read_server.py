"""What a neighbour asks for is brought from disk, as far as that pays and never at the cost of the node's own requests."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from random import Random
from typing import cast

import pytest

from kvferry.clock import ManualClock
from kvferry.errors import OverloadedError, PeerUnavailableError
from kvferry.handoff import DataEndpoint, Grant, PagesReady, Ticket
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace
from kvferry.kvstore.daemon.blocks.slots import ProgressCallback
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, StorePull
from kvferry.kvstore.daemon.replication import read_server as lender_module
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.transfer.engine import Engine
from kvferry.transfer.transport import TrafficClass
from kvferry.types import Epoch, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, RequestId
from tests.fakes.transfer_engine import REPORT, FakeEngine
from tests.kvstore.daemon.small_node import BLOCKS, FINGERPRINT, KEYS, LAYOUT, Shelf, all_free, node

__all__ = ["node"]

READER = NodeAddress(NodeId("reader"), Incarnation("1" * 16))
NUMBERS = count(1)


def wanted(
    blocks: int, seconds: float, saved_seconds: float | None = None, first: int = 0, *, is_background: bool = False
) -> tuple[StorePull, Ticket]:
    grant = Grant(GrantId(1), Epoch(1), RequestId(f"read-{next(NUMBERS)}"), (), blocks * LAYOUT.block_tokens, 0)
    pull = StorePull(seconds, KEYS[first : first + blocks], is_background=is_background, saved_seconds=saved_seconds)
    return pull, Ticket(grant, READER, DataEndpoint("h", "/r", "t:2"), LAYOUT, FINGERPRINT)


def lending(node: CachePool, disk: Disk) -> ReadServer:
    parts = {name: getattr(node, name) for name in ("state", "gate")}
    replicator = Replicator(EmbeddedDirectory(ManualClock()), Random(1), reads=node.reads, **parts)
    parts |= {name: getattr(node, name) for name in ("holds", "pending_writes", "pushes")}
    return ReadServer(replicator=replicator, disk=disk, **parts)


class Disk(Shelf):
    """Gives a neighbour all at once."""

    def may_have(self, root: BlockKey) -> bool:
        return self.blocks > 0

    async def bring_for(
        self, owner: OwnerId, keys: Sequence[BlockKey], stored: int, came: ProgressCallback, namespace: Namespace
    ) -> int:
        return await self.bring(keys, stored)


class Slow(Disk):
    """Takes a tenth of a second for a block."""

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        brought = await super().bring(keys, stored)
        cast("ManualClock", self.node.pushes.clock).advance(0.1 * (brought - stored))
        return brought


def disk(node: CachePool, blocks: int, *, is_open: bool = True) -> Disk:
    made = Disk(node, blocks)
    if is_open:
        made.open.set()
    return made


@dataclass
class Halting(Disk):
    """Brings half of its blocks, and the rest once ``open``, if it is ``whole``."""

    whole: bool = True

    async def bring_for(
        self, owner: OwnerId, keys: Sequence[BlockKey], stored: int, came: ProgressCallback, namespace: Namespace
    ) -> int:
        store = self.node.state.generation.store
        half = self.blocks // 2
        blocks = store.acquire(owner, keys, len(keys)).blocks
        came(len(blocks), 0)
        store.seal(owner, blocks[:half], keys[:half])
        came(len(blocks), half)
        await self.open.wait()
        if not self.whole or store.blocks_of(owner) != blocks:
            return half
        store.seal(owner, blocks[half:], keys[half:])
        came(len(blocks), len(keys))
        return len(keys)


@pytest.fixture
def engine(node: CachePool, monkeypatch: pytest.MonkeyPatch) -> FakeEngine:
    """Sends what the node has, as a test says."""
    monkeypatch.setattr(lender_module, "_MAX_READ_SECONDS", 120.0)
    sending = FakeEngine()
    sending.handoff.room.set()
    node.state.generation_or_none = replace(node.state.last_generation, engine=cast("Engine", sending))
    return sending


async def sent(engine: FakeEngine, *spans: PagesReady) -> None:
    """Wait until these pages were announced."""
    async with asyncio.timeout(30):
        while engine.handoff.taken != list(spans):  # noqa: ASYNC110  a thread announces them
            await asyncio.sleep(0.01)


async def test_restored_blocks_are_sent_while_the_rest_is_read_from_disk(node: CachePool, engine: FakeEngine) -> None:
    halting = Halting(node, 4)
    lend = asyncio.create_task(lending(node, halting).serve(*wanted(4, 120.0)))
    await sent(engine, PagesReady(0, LAYOUT.layers, 0, 8))
    assert not engine.handoff.finished
    halting.open.set()
    assert await lend == PullAnswer(4, report=REPORT)
    assert engine.handoff.taken[1:] == [PagesReady(0, LAYOUT.layers, 8, 8)]
    assert all_free(node)


@pytest.mark.parametrize("where", ["disk", "memory"])
async def test_peer_reads_are_sent_in_the_store_traffic_class_unless_they_request_background_priority(
    node: CachePool, engine: FakeEngine, where: str
) -> None:
    """Though a request waits for the read: it could compute the blocks, and who decodes cannot."""
    for background, traffic in ((False, TrafficClass.STORE), (True, TrafficClass.BACKGROUND)):
        node.state.generation.store.ask(lambda pool, _: pool.evict(KEYS))
        halting = Halting(node, 4)
        halting.open.set()
        if where == "memory":
            await disk(node, 4).bring(KEYS, 0)
        assert await lending(node, halting).serve(*wanted(4, 5.0, is_background=background)) == PullAnswer(4, report=REPORT)
        assert engine.traffic is traffic


async def test_transfer_to_a_peer_is_aborted_if_the_disk_restores_only_part_of_the_prompt(
    node: CachePool, engine: FakeEngine
) -> None:
    """And its blocks are in quarantine until nobody can read them any more."""
    halting = Halting(node, 4, whole=False)
    lend = asyncio.create_task(lending(node, halting).serve(*wanted(4, 120.0)))
    await sent(engine, PagesReady(0, LAYOUT.layers, 0, 8))
    halting.open.set()
    assert await lend == PullAnswer(2)
    assert engine.handoff.aborted_with is not None
    assert node.state.generation.store.counts().quarantined == 4
    engine.handoff.fall_quiet()
    await node.pushes.quiet()
    assert all_free(node)


@pytest.mark.parametrize(
    ("leaves", "answer"), [("worker", PullAnswer), ("reader", asyncio.CancelledError), ("hand-off", PeerUnavailableError)]
)
async def test_reader_that_leaves_during_a_disk_read_holds_no_blocks(
    node: CachePool, engine: FakeEngine, leaves: str, answer: type
) -> None:
    halting = Halting(node, 4)
    lend = asyncio.create_task(lending(node, halting).serve(*wanted(4, 120.0)))
    await sent(engine, PagesReady(0, LAYOUT.layers, 0, 8))
    if leaves == "worker":
        assert node.state.session_or_none is not None
        node.detach(node.state.session_or_none)
    elif leaves == "reader":
        lend.cancel()
    else:
        engine.handoff.result.set_exception(PeerUnavailableError("the reader is gone"))
    halting.open.set()
    async with asyncio.timeout(30):
        assert [type(each) for each in await asyncio.gather(lend, return_exceptions=True)] == [answer]
    engine.handoff.fall_quiet()
    await node.pushes.quiet()
    node.state.last_generation.store.check_invariants()
    assert node.state.last_generation.store.counts().free == BLOCKS


async def test_prefix_is_still_evicted_from_its_end_after_a_peer_reads_only_its_last_blocks(
    node: CachePool, engine: FakeEngine
) -> None:
    """As where another neighbour sends that: without it the end could not be found."""
    store = node.state.generation.store
    owner = OwnerId("writer")
    for keys in (KEYS[:4], KEYS[4:6]):
        store.seal(owner, store.acquire(owner, (), len(keys)).blocks, keys)
        store.release(owner)
    halting = Halting(node, 4)
    halting.open.set()
    assert await lending(node, halting).serve(*wanted(2, 5.0, first=2)) == PullAnswer(2, report=REPORT)
    for taken in range(1, BLOCKS):
        store.acquire(owner, (), taken)
        there = [block is not None for block in store.find(KEYS[:4])]
        assert there == sorted(there, reverse=True), "a block goes before those that it continues"
        store.release(owner)


async def test_stalled_readers_together_hold_at_most_half_of_the_free_blocks(node: CachePool, engine: FakeEngine) -> None:
    halting = Halting(node, 2)
    page = LAYOUT.block_tokens
    halting.open.set()
    engine.handoff.ends = False
    lender = lending(node, halting)
    announced = list[PagesReady]()
    stalled = list[asyncio.Task[PullAnswer]]()
    for first in (0, 2):
        stalled.append(asyncio.create_task(lender.serve(*wanted(2, 120.0, first=first))))
        announced += [PagesReady(0, LAYOUT.layers, 0, page), PagesReady(0, LAYOUT.layers, page, page)]
        await sent(engine, *announced)
    async with asyncio.timeout(30):
        assert await lender.serve(*wanted(1, 0.1, first=4)) == PullAnswer(0)
    patient = asyncio.create_task(lender.serve(*wanted(1, 120.0, first=4)))
    await asyncio.sleep(0.05)
    assert node.state.generation.store.counts().free == BLOCKS // 2
    engine.handoff.result.set_result(REPORT)
    assert await asyncio.gather(*stalled) == [PullAnswer(2, report=REPORT)] * 2
    assert await patient == PullAnswer(1, report=REPORT), "they have given their blocks back"
    assert all_free(node)


@pytest.mark.parametrize(
    ("readers", "served"), [("aaaaabbbcc", "aaaabbc"), ("abcdeab", "abcd")], ids=["one takes all", "one each"]
)
async def test_full_pool_serves_each_reader_up_to_an_equal_share(node, engine, monkeypatch, readers, served):
    monkeypatch.setattr(lender_module, "_MAX_READS", 4)
    engine.handoff.ends = False
    memory = disk(node, 1)
    await memory.bring(KEYS, 0)
    lender = lending(node, memory)
    reads = []
    for name in readers:
        pull, ticket = wanted(1, 120.0)
        ticket = replace(ticket, target=replace(READER, node=NodeId(name)))
        reads.append(asyncio.create_task(lender.serve(pull, ticket)))
    await sent(engine, *[PagesReady(0, LAYOUT.layers, 0, LAYOUT.block_tokens)] * len(served))
    engine.handoff.result.set_result(REPORT)
    answers = await asyncio.gather(*reads, return_exceptions=True)
    admitted = [name for name, answer in zip(readers, answers, strict=True) if not isinstance(answer, OverloadedError)]
    assert "".join(admitted) == served
    assert await lender.serve(*wanted(1, 120.0)) == PullAnswer(1, report=REPORT)


async def test_peer_read_from_disk_leaves_half_of_the_free_blocks_for_local_requests(node: CachePool) -> None:
    store = node.state.generation.store
    store.acquire(OwnerId("own"), (), 2)
    assert await lending(node, disk(node, BLOCKS)).serve(*wanted(BLOCKS, 5.0)) == PullAnswer(3)
    store.release(OwnerId("own"))
    assert all_free(node)


async def test_disk_that_is_slower_than_computing_is_skipped_for_a_while(node: CachePool) -> None:
    slow = Slow(node, 2)
    slow.open.set()
    lender = lending(node, slow)

    async def lend(saved_seconds: float | None) -> int:
        node.state.generation.store.ask(lambda pool, _: pool.evict(KEYS))
        return (await lender.serve(*wanted(4, 5.0, saved_seconds))).num_found

    assert await lend(0.01) == 2, "nobody knows yet"
    assert await lend(0.01) == 0
    assert await lend(0.2) == 2
    assert await lend(None) == 2
    assert [await lend(0.01) for _ in range(200)].count(2) in range(1, 20), "it is tried again"


async def test_peer_read_is_answered_without_the_disk_blocks_if_the_disk_hangs(node: CachePool) -> None:
    await disk(node, 2).bring(KEYS, 0)
    async with asyncio.timeout(30):
        assert await lending(node, disk(node, 4, is_open=False)).serve(*wanted(4, 0.02)) == PullAnswer(2)
    assert all_free(node)


async def test_peer_read_skips_the_disk_if_no_worker_is_attached(node: CachePool) -> None:
    never = disk(node, 4)
    node.detach(node.state.session_or_none)
    assert await lending(node, never).serve(*wanted(5, 5.0)) == PullAnswer(0)
    assert never.asked == []
