"""What is not stored is asked for elsewhere, once, held until the worker has it, and never at the cost of others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import cast

import pytest

from kvferry.clock import ManualClock
from kvferry.control import Acquire
from kvferry.errors import CancelledByCallerError, OutOfBlocksError
from kvferry.handoff import DataEndpoint
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.kvstore.daemon.pools.cache import CachePool
from kvferry.kvstore.daemon.pools.store import GrantNumbers, PoolGeneration, Store, Windows
from kvferry.kvstore.daemon.tiers import restorer as restoring_module
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.transfer.engine import Engine
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Role

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4)
FINGERPRINT = Fingerprint("m", "r", "float32")
WORKER = WorkerInfo(Role.PREFILL, "t:1", "m", "/nowhere", 64, LAYOUT, FINGERPRINT)
BLOCKS = 8
KEYS = tuple(BlockKey(bytes([number]) * 16) for number in range(BLOCKS))


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CachePool]:
    """With a worker, and without anything that moves bytes."""
    monkeypatch.setattr(restoring_module, "RESTORE_SECONDS", 3600.0)
    clock = ManualClock(100.0)

    def new_generation(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
        store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, settled)
        return PoolGeneration(cast("Regions", None), store, cast("Engine", None), cast("Receiver", None))

    address = NodeAddress(NodeId("n"), Incarnation("0" * 16))
    endpoint = DataEndpoint("h", "/d", "t:1")
    made = CachePool(address, endpoint, BLOCKS * LAYOUT.block_bytes, clock, new_generation, lambda _: None)
    attendance, _ = await made.attach(WORKER)
    yield made
    attendance.bells.close()
    assert attendance.bells.join(30)


@dataclass
class Shelf:
    """Has the first ``blocks`` of each chain, and gives them once ``open``."""

    node: CachePool
    blocks: int
    open: asyncio.Event = field(default_factory=asyncio.Event)
    asked: list[tuple[int, int]] = field(default_factory=list)
    reached: asyncio.Event = field(default_factory=asyncio.Event)

    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int:
        self.asked.append((len(keys), stored))
        self.reached.set()
        await self.open.wait()
        has = min(self.blocks, len(keys))
        if has <= stored:
            return stored
        store = self.node.generation.store
        owner = OwnerId(f"shelf-{len(self.asked)}")
        store.seal(owner, store.acquire(owner, keys[:has], has).blocks, keys[:has])
        store.release(owner)
        return has


def shelf(node: CachePool, blocks: int, *, is_open: bool = True) -> Shelf:
    made = Shelf(node, blocks)
    if is_open:
        made.open.set()
    return made


def request(owner: str = "r/prefill", keys: Sequence[BlockKey] = KEYS[:4], blocks: int = 5) -> Acquire:
    return Acquire(OwnerId(owner), tuple(keys), blocks)


def all_free(node: CachePool) -> bool:
    node.generation.store.check_invariants()
    return node.generation.store.counts().free == BLOCKS


async def test_each_storage_tier_is_asked_only_for_the_blocks_that_earlier_tiers_did_not_restore(node: CachePool) -> None:
    disk = shelf(node, 2)
    neighbours = shelf(node, 4)
    never = shelf(node, 4)
    got = await Restorer(node, [disk, neighbours, never], disk).acquire(request())
    assert (len(got.blocks), got.cached_blocks, got.restored) == (5, 4, (2, 2, 0))
    assert (disk.asked, neighbours.asked, never.asked) == ([(4, 0)], [(4, 2)], [])
    assert [holding.owner for holding in node.generation.store.holdings()] == ["r/prefill"], "the lease is over"
    node.generation.store.release(OwnerId("r/prefill"))
    assert all_free(node)


async def test_restored_blocks_cannot_be_evicted_while_their_request_waits_for_another_tier(node: CachePool) -> None:
    """Others want all blocks while a second source is still at work."""
    store = node.generation.store
    slow = shelf(node, 0, is_open=False)
    asking = asyncio.create_task(Restorer(node, [shelf(node, 2), slow]).acquire(request(keys=KEYS[:3], blocks=3)))
    await slow.reached.wait()
    store.acquire(OwnerId("greedy"), (), 6)
    with pytest.raises(OutOfBlocksError):
        store.extend(OwnerId("greedy"), 1)
    store.release(OwnerId("greedy"))
    slow.open.set()
    assert (await asking).cached_blocks == 2


async def test_concurrent_requests_for_a_prefix_share_one_restore(node: CachePool) -> None:
    source = shelf(node, 2, is_open=False)
    restoring = Restorer(node, [source])
    asking = [asyncio.create_task(restoring.acquire(request(f"r{number}", KEYS[:2], 2))) for number in range(3)]
    await source.reached.wait()
    source.open.set()
    assert [got.cached_blocks for got in await asyncio.gather(*asking)] == [2, 2, 2]
    assert source.asked == [(2, 0)]


async def test_waiting_requests_do_not_repeat_a_restore_that_found_nothing(node: CachePool) -> None:
    source = shelf(node, 0, is_open=False)
    restoring = Restorer(node, [source])
    asking = [asyncio.create_task(restoring.acquire(request(f"r{number}", KEYS[:2], 2))) for number in range(3)]
    await source.reached.wait()
    source.open.set()
    assert [got.cached_blocks for got in await asyncio.gather(*asking)] == [0, 0, 0]
    assert source.asked == [(2, 0)]


async def test_second_request_restores_a_shared_prefix_itself_if_the_request_restoring_it_is_cancelled(node: CachePool) -> None:
    source = shelf(node, 2, is_open=False)
    restoring = Restorer(node, [source])
    first, second = (asyncio.create_task(restoring.acquire(request(name, KEYS[:2], 2))) for name in "ab")
    await source.reached.wait()
    first.cancel()
    source.open.set()
    assert (await second).cached_blocks == 2
    assert len(source.asked) == 2


async def test_restore_from_a_slow_tier_times_out_and_keeps_the_blocks_already_restored(
    node: CachePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restoring_module, "RESTORE_SECONDS", 0.01)
    got = await Restorer(node, [shelf(node, 1), shelf(node, 4, is_open=False)]).acquire(request())
    assert got.cached_blocks == 1
    node.generation.store.release(OwnerId("r/prefill"))
    assert all_free(node)


async def test_no_storage_tier_is_queried_if_the_pool_has_no_room_for_the_request(node: CachePool) -> None:
    source = shelf(node, 4)
    node.generation.store.acquire(OwnerId("other"), (), 4)
    with pytest.raises(OutOfBlocksError):
        await Restorer(node, [source]).acquire(request())
    assert source.asked == []


@pytest.mark.parametrize("leaves", ["owner", "worker"])
@pytest.mark.parametrize("answers", [True, False])
async def test_request_cancelled_during_a_kv_restore_fails_at_once_and_leaks_no_blocks(
    node: CachePool, monkeypatch: pytest.MonkeyPatch, leaves: str, answers: bool
) -> None:
    monkeypatch.setattr(restoring_module, "RESTORE_SECONDS", 3600.0)
    source = shelf(node, 4, is_open=False)
    restoring = Restorer(node, [source])
    asking = asyncio.create_task(restoring.acquire(request()))
    await source.reached.wait()
    if leaves == "owner":
        restoring.cancel(OwnerId("r/prefill"))
    else:
        restoring.worker_left()
    if answers:
        source.open.set()
    async with asyncio.timeout(30):
        with pytest.raises(CancelledByCallerError):
            await asking
    assert all_free(node)


async def test_request_that_skips_peer_fetch_does_not_stop_a_concurrent_request_from_fetching(node: CachePool) -> None:
    disk = shelf(node, 0, is_open=False)
    peers = shelf(node, 2)
    restorer = Restorer(node, [disk, peers], disk)
    recomputing = asyncio.create_task(restorer.acquire(Acquire(OwnerId("a/prefill"), KEYS[:2], 2, skip_peer_fetch=True)))
    fetching = asyncio.create_task(restorer.acquire(request("b/prefill", KEYS[:2], 2)))
    await disk.reached.wait()
    disk.open.set()
    assert ((await recomputing).cached_blocks, (await fetching).cached_blocks) == (0, 2)
    assert (len(disk.asked), len(peers.asked)) == (2, 1)
