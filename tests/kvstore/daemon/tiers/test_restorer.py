"""What is not stored is asked for elsewhere, once, held until the worker has it, and never at the cost of others."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments
from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from kvferry.control import Acquire
from kvferry.errors import CancelledByCallerError, OutOfBlocksError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.tiers import restorer as restoring_module
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.types import OwnerId
from tests.kvstore.daemon.small_node import (
    KEYS,
    Shelf,
    all_free,
    node,  # noqa: F401
)


def create_restorer(node, *arguments):
    return Restorer(*arguments, state=node.state, holds=node.holds, gate=node.gate, disk=node.disk, objects=node.objects)


def shelf(node: CachePool, blocks: int, *, is_open: bool = True) -> Shelf:
    made = Shelf(node, blocks)
    if is_open:
        made.open.set()
    return made


def request(owner: str = "r/prefill", keys: Sequence[BlockKey] = KEYS[:4], blocks: int = 5) -> Acquire:
    return Acquire(OwnerId(owner), tuple(keys), blocks)


async def test_each_storage_tier_is_asked_only_for_the_blocks_that_earlier_tiers_did_not_restore(node: CachePool) -> None:
    disk = shelf(node, 2)
    neighbours = shelf(node, 4)
    never = shelf(node, 4)
    got = await create_restorer(node, [disk, neighbours, never], disk).acquire(request())
    assert (len(got.blocks), got.cached_blocks, got.restored) == (5, 4, (2, 2, 0))
    assert (disk.asked, neighbours.asked, never.asked) == ([(4, 0)], [(4, 2)], [])
    assert [holding.owner for holding in node.state.generation.store.holdings()] == ["r/prefill"], "the lease is over"
    node.state.generation.store.release(OwnerId("r/prefill"))
    assert all_free(node)


async def test_restored_blocks_cannot_be_evicted_while_their_request_waits_for_another_tier(node: CachePool) -> None:
    """Others want all blocks while a second source is still at work."""
    store = node.state.generation.store
    slow = shelf(node, 0, is_open=False)
    asking = asyncio.create_task(create_restorer(node, [shelf(node, 2), slow]).acquire(request(keys=KEYS[:3], blocks=3)))
    await slow.reached.wait()
    store.acquire(OwnerId("greedy"), (), 6)
    with pytest.raises(OutOfBlocksError):
        store.acquire(OwnerId("another"), (), 1)
    store.release(OwnerId("greedy"))
    slow.open.set()
    assert (await asking).cached_blocks == 2


async def test_concurrent_requests_for_a_prefix_share_one_restore(node: CachePool) -> None:
    source = shelf(node, 2, is_open=False)
    restoring = create_restorer(node, [source])
    asking = [asyncio.create_task(restoring.acquire(request(f"r{number}", KEYS[:2], 2))) for number in range(3)]
    await source.reached.wait()
    source.open.set()
    assert [got.cached_blocks for got in await asyncio.gather(*asking)] == [2, 2, 2]
    assert source.asked == [(2, 0)]


async def test_waiting_requests_do_not_repeat_a_restore_that_found_nothing(node: CachePool) -> None:
    source = shelf(node, 0, is_open=False)
    restoring = create_restorer(node, [source])
    asking = [asyncio.create_task(restoring.acquire(request(f"r{number}", KEYS[:2], 2))) for number in range(3)]
    await source.reached.wait()
    source.open.set()
    assert [got.cached_blocks for got in await asyncio.gather(*asking)] == [0, 0, 0]
    assert source.asked == [(2, 0)]


async def test_second_request_restores_a_shared_prefix_itself_if_the_request_restoring_it_is_cancelled(node: CachePool) -> None:
    source = shelf(node, 2, is_open=False)
    restoring = create_restorer(node, [source])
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
    got = await create_restorer(node, [shelf(node, 1), shelf(node, 4, is_open=False)]).acquire(request())
    assert got.cached_blocks == 1
    node.state.generation.store.release(OwnerId("r/prefill"))
    assert all_free(node)


async def test_no_storage_tier_is_queried_if_the_pool_has_no_room_for_the_request(node: CachePool) -> None:
    source = shelf(node, 4)
    node.state.generation.store.acquire(OwnerId("other"), (), 4)
    with pytest.raises(OutOfBlocksError):
        await create_restorer(node, [source]).acquire(request())
    assert source.asked == []


@pytest.mark.parametrize("leaves", ["owner", "worker"])
@pytest.mark.parametrize("answers", [True, False])
async def test_request_cancelled_during_a_kv_restore_fails_at_once_and_leaks_no_blocks(
    node: CachePool, monkeypatch: pytest.MonkeyPatch, leaves: str, answers: bool
) -> None:
    monkeypatch.setattr(restoring_module, "RESTORE_SECONDS", 3600.0)
    source = shelf(node, 4, is_open=False)
    restoring = create_restorer(node, [source])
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
    restorer = create_restorer(node, [disk, peers], disk)
    recomputing = asyncio.create_task(restorer.acquire(Acquire(OwnerId("a/prefill"), KEYS[:2], 2, skip_peer_fetch=True)))
    fetching = asyncio.create_task(restorer.acquire(request("b/prefill", KEYS[:2], 2)))
    await disk.reached.wait()
    disk.open.set()
    assert ((await recomputing).cached_blocks, (await fetching).cached_blocks) == (0, 2)
    assert (len(disk.asked), len(peers.asked)) == (2, 1)
