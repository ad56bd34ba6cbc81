"""A node with an object tier, on a clock that the test advances."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from random import Random
from typing import cast

import numpy as np

from kvferry.clock import ManualClock
from kvferry.handoff import DataEndpoint
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.tiers.objects import ObjectTier
from kvferry.kvstore.objects.bucket import Bucket
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.transfer.engine import Engine
from kvferry.transfer.receive.windows import Windows
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import BlockId, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Role

BLOCKS = 4 * RUN_BLOCKS
LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=BLOCKS)
KEYS = tuple(BlockKey(bytes([number + 1]) * 16) for number in range(BLOCKS))
W = OwnerId("r/prefill")


class World:
    """A node with a worker and an object store. Time stands still."""

    def __init__(self, url: str) -> None:
        clock = self.clock = ManualClock(100.0)

        def new_generation(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
            store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, settled)
            return PoolGeneration(cast("Regions", None), store, cast("Engine", None), cast("Receiver", None))

        address = NodeAddress(NodeId("n"), Incarnation("0" * 16))
        endpoint = DataEndpoint("h", "/d", "t:1")
        self.node = CachePool(address, endpoint, LAYOUT.pool_bytes, clock, new_generation)
        self.arena = np.zeros(LAYOUT.pool_bytes, np.uint8)
        self.tier = ObjectTier(self.arena, Bucket(url, clock), clock, state=self.node.state, costs=self.node.costs)

    async def attach(self, model: str) -> None:
        worker = WorkerInfo(Role.PREFILL, "t:1", model, "/nowhere", 64, LAYOUT, Fingerprint(model, "r", "float32"))
        self.attendance, _ = await self.node.attach(worker)

    @property
    def store(self) -> Store:
        return self.node.state.generation.store

    def content(self, blocks: Sequence[BlockId]) -> bytes:
        pool = self.arena.reshape(LAYOUT.layers, LAYOUT.tensors, BLOCKS, LAYOUT.page_bytes)
        return pool[:, :, list(blocks)].tobytes()

    def keep(self, blocks: int) -> bytes:
        """Random content under the first keys."""
        held = self.store.acquire(W, (), blocks).blocks
        self.arena[:] = np.random.default_rng(1).integers(0, 256, len(self.arena), dtype=np.uint8)
        self.store.seal(W, held, KEYS[:blocks])
        self.store.release(W)
        return self.content(held)

    def found(self, blocks: int) -> bytes:
        """What is in memory of the first keys."""
        held = self.store.acquire(W, KEYS[:blocks], blocks)
        self.store.release(W)
        return self.content(held.blocks[: held.cached_blocks])


@contextlib.asynccontextmanager
async def copying(of: World) -> AsyncIterator[None]:
    running = asyncio.create_task(of.tier.run())
    try:
        yield
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
