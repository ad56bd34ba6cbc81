"""What an engine does with a store that is far larger than its budgets, which are scaled down."""

import asyncio
import mmap
import threading
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from kvferry.types import Role
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.messages.block_events import EvictedBlock, StoredBlock
from kvferry.workers.vllm.store.rank import RankStore
from tests.fakes.device import EmulatedDevice
from tests.kvstore.daemon.blocks import growing
from tests.kvstore.daemon.cluster import cluster_in
from tests.support.daemons import worker_info
from tests.workers.vllm.store.store_rig import LATENT, SIZE, STORE_BYTES, Engine, wait_for_counts

MIB = 1 << 20
NUM_RANKS = 8
MAX_RETRACTED = 4
host = growing.host


async def test_ranks_that_can_pin_an_eighth_of_their_shared_pool_copy_nothing_through_pageable_memory(tmp_path, monkeypatch):
    whole = replace(LATENT, layers=2, head_dim=mmap.PAGESIZE // 16)  # A block has two memory pages.
    store_bytes = 32 * whole.block_bytes
    monkeypatch.setattr(EmulatedDevice, "pin_chunk_bytes", mmap.PAGESIZE)
    monkeypatch.setattr(EmulatedDevice, "page_tables", SimpleNamespace(max_pinned_bytes=store_bytes // NUM_RANKS, explain=str))
    blocks = list(range(1, 25))
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar("a", store_bytes=store_bytes // NUM_RANKS)
        async with Engine(tmp_path / "a", NUM_RANKS, whole, on_device=True) as engine:
            copiers = [rank.copier for rank in engine._ranks]
            await engine.run_until(lambda: all(len(copier.device.pinned) == 8 for copier in copiers))
            await engine.compute(range(24 * SIZE), [blocks])
            await wait_for_counts(node, 24)
            expected = engine.get(blocks)
            assert await engine.load(range(25 * SIZE), [[*blocks[::-1], 25]]) == 24 * SIZE
            assert np.array_equal(engine.get(blocks[::-1]), expected)
    counts = {kind: sum(copier.device.num_bytes[kind] for copier in copiers) for kind in ("pageable", "pinned", "bounced")}
    bytes_per_block = (1 + NUM_RANKS) * whole.block_bytes  # One rank writes each block, and all read it.
    assert counts == {"pageable": 0, "pinned": 4 * bytes_per_block, "bounced": 20 * bytes_per_block}


async def test_ranks_pin_their_parts_of_a_store_only_as_the_sidecar_reserves_them(tmp_path, monkeypatch, host):
    monkeypatch.setattr(EmulatedDevice, "pin_chunk_bytes", MIB // 8)
    host.may_grow.clear()
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar("a", store_bytes=12 * MIB)
        async with Engine(tmp_path / "a", 2, on_device=True) as engine:
            devices = [rank.copier.device for rank in engine._ranks]
            await engine.run_until(lambda: all(device.pinned for device in devices))
            await engine.compute(range(3 * SIZE), [[3, 9, 4]])
            await wait_for_counts(node, 3)
            assert await engine.load(range(4 * SIZE), [[1, 2, 7, 8]]) == 3 * SIZE
            assert np.array_equal(engine.get([1, 2, 7]), engine.get([3, 9, 4]))
            assert host.measure() < 12 * MIB  # Each of the four heads has a stripe, which may have taken a huge page.
            host.may_grow.set()
            await engine.run_until(lambda: all(count_pinned(device) == 12 * MIB for device in devices))
    assert not any(device.num_bytes["pageable"] for device in devices)


def count_pinned(device):
    return sum(chunk.nbytes for chunk in list(device.pinned.values()))


async def test_engine_does_not_keep_waiting_for_a_sidecar_that_is_allocating_its_store(tmp_path, monkeypatch):
    extensions = [0.0, 0.01, 0.01]
    monkeypatch.setattr("kvferry.workers.attachment.extend_wait", lambda *_: extensions.pop())
    store = RankStore(tmp_path, worker_info(Role.STORE, LATENT), Share(LATENT), asyncio.get_running_loop(), threading.Lock())
    await asyncio.to_thread(store.wait_until_attached, 0.01)
    await store.detach()
    assert len(extensions) == 3


@pytest.mark.parametrize("cause", ["weight update", "lost connection"])
async def test_kv_events_retract_a_whole_store_in_pieces(tmp_path, monkeypatch, cause):
    for module in "messages.block_events", "store.index":
        monkeypatch.setattr(f"kvferry.workers.vllm.{module}.MAX_RETRACTED", MAX_RETRACTED)
    names = [bytes([number]) for number in range(30)]
    announced = set()
    sizes = []
    async with cluster_in(tmp_path) as cluster:
        node = await cluster.sidecar("a", store_bytes=STORE_BYTES)
        async with Engine(tmp_path / "a", has_events=True) as engine:

            def listen():
                changes = engine.scheduler.take_changes()
                sizes.append(sum(isinstance(change, EvictedBlock) for change in changes))
                for change in changes:
                    assert (change.name in announced) != isinstance(change, StoredBlock)
                    announced.symmetric_difference_update([change.name])
                return announced

            await engine.compute(range(30 * SIZE), [range(1, 31)], block_hashes=names)
            await engine.run_until(lambda: len(listen()) == 30)
            await wait_for_counts(node, 30)
            if cause == "weight update":
                engine.scheduler.reset()
                # The first block returns before its retraction is published.
                assert await engine.load(range(SIZE + 1), [[1, 2]], block_hashes=names[:1]) == SIZE
                await engine.run_until(lambda: listen() == {names[0]} and sum(sizes) == 30)
            else:
                (index,) = engine.scheduler._indexes._indexes.values()
                engine.scheduler._loop.call_soon_threadsafe(index._calls._framed.transport.abort)
                await engine.run_until(lambda: not listen())
    assert max(sizes) <= 3 * MAX_RETRACTED  # The test's step can collect pieces twice before it takes the changes.
