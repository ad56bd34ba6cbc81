"""The worker of a node with eight blocks, and a fake tier from which it restores them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import cast

import pytest

from kvferry.clock import ManualClock
from kvferry.handoff import DataEndpoint
from kvferry.keys import NO_NAMESPACE, BlockKey, Fingerprint, Namespace
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.tiers import restorer as restoring_module
from kvferry.layout import DType, Layout
from kvferry.node import WorkerInfo
from kvferry.transfer.engine import Engine
from kvferry.transfer.receive.windows import Windows
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Role

LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4)
FINGERPRINT = Fingerprint("m", "r", "float32")
WORKER = WorkerInfo(Role.PREFILL, "t:1", "m", "/nowhere", 64, LAYOUT, FINGERPRINT)
BLOCKS = 8
KEYS = tuple(BlockKey(bytes([number]) * 16) for number in range(BLOCKS))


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
        store = self.node.state.generation.store
        owner = OwnerId(f"shelf-{len(self.asked)}")
        store.seal(owner, store.acquire(owner, keys[:has], has).blocks, keys[:has])
        store.release(owner)
        return has


def all_free(node: CachePool) -> bool:
    node.state.generation.store.check_invariants()
    return node.state.generation.store.counts().free == BLOCKS


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> CachePool:
    """With a worker, and without anything that moves bytes."""
    monkeypatch.setattr(restoring_module, "RESTORE_SECONDS", 3600.0)
    clock = ManualClock(100.0)

    def new_generation(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
        store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, settled)
        return PoolGeneration(cast("Regions", None), store, cast("Engine", None), cast("Receiver", None))

    address = NodeAddress(NodeId("n"), Incarnation("0" * 16))
    endpoint = DataEndpoint("h", "/d", "t:1")
    made = CachePool(address, endpoint, BLOCKS * LAYOUT.block_bytes, clock, new_generation)
    await made.attach(WORKER)
    return made
