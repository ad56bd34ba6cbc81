"""The disk tier beside a pool: what happens to those who wait for it, and to blocks that others get meanwhile."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any, cast

import numpy as np
import pytest

from kvferry.clock import ManualClock
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.handoff import DataEndpoint
from kvferry.keys import BlockKey, Fingerprint, Namespace, derive_namespace
from kvferry.kvstore.daemon.blocks import slots
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer, ignore_progress
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.pools.state import WorkerSession
from kvferry.kvstore.daemon.tiers import disk as disk_tier
from kvferry.kvstore.daemon.tiers import disk_blocks
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.disk import stripes
from kvferry.kvstore.disk.files import Bytes, DiskFiles, DiskFolder
from kvferry.kvstore.disk.index import Keep
from kvferry.kvstore.disk.records import Record
from kvferry.kvstore.value_heads import Version
from kvferry.layout import DType, Layout
from kvferry.node import DiskUse, WorkerInfo
from kvferry.transfer.engine import Engine
from kvferry.transfer.receive.windows import Windows
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.types import BlockId, DiskWrite, GrantId, Incarnation, NodeAddress, NodeId, OwnerId, Role

BLOCKS = 8
LAYOUT = Layout(layers=2, tensors=2, heads=1, head_dim=2, dtype=DType.FLOAT32, block_tokens=4, blocks=BLOCKS)
WORKER = WorkerInfo(Role.PREFILL, "t:1", "m", "/nowhere", 64, LAYOUT, Fingerprint("m", "r", "float32"))
KEYS = tuple(BlockKey(bytes([number + 1]) * 16) for number in range(BLOCKS))
W = OwnerId("r/prefill")
READER = Namespace("reader")
DISK_BYTES = 16 * 4160


def create_tier(node, *arguments, **options):
    return DiskTier(*arguments, state=node.state, gate=node.gate, **options)


class Gate:
    """Reads from disk wait while it is shut, or fail."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.open = threading.Event()
        self.open.set()
        self.reached = threading.Event()
        self.error: OSError | None = None
        read = DiskFiles.read_contents

        def gated(files: DiskFiles, memory: Bytes, records: Sequence[tuple[int, Record]]) -> None:
            self.reached.set()
            assert self.open.wait(60)
            if self.error is not None:
                raise self.error
            read(files, memory, records)

        monkeypatch.setattr(DiskFiles, "read_contents", gated)


@dataclass
class World:
    node: CachePool
    tier: DiskTier
    folder: Path
    arena: Bytes
    gate: Gate
    attendance: WorkerSession
    running: asyncio.Task[None]

    async def stop(self) -> None:
        self.running.cancel()
        await asyncio.gather(self.running, return_exceptions=True)
        await self.tier.close()

    async def restart(self) -> None:
        """The tier alone, which finds what the one before has left on disk."""
        await self.stop()
        self.tier = create_tier(self.node, self.arena, DiskFolder(self.folder), DISK_BYTES)
        self.running = asyncio.create_task(self.tier.run())

    @property
    def store(self) -> Store:
        return self.node.state.generation.store

    def content(self, blocks: Sequence[BlockId]) -> bytes:
        pool = self.arena.reshape(LAYOUT.layers, LAYOUT.tensors, BLOCKS, LAYOUT.page_bytes)
        return pool[:, :, list(blocks)].tobytes()

    async def keep(self, blocks: int) -> bytes:
        """Random content under the first keys, on disk only."""
        held = self.store.acquire(W, (), blocks).blocks
        self.arena[:] = np.random.default_rng(1).integers(0, 256, len(self.arena), dtype=np.uint8)
        content = self.content(held)
        self.store.seal(W, held, KEYS[:blocks])
        self.store.release(W)
        async with asyncio.timeout(10):
            while (use := self.tier.use()) is None or use.written < blocks:  # noqa: ASYNC110 - a thread writes them
                await asyncio.sleep(0.01)
        self.store.acquire(W, (), BLOCKS)
        self.store.release(W)
        self.arena[:] = 0
        assert self.store.counts().cached == 0
        return content


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    clock = ManualClock(100.0)

    def new_generation(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
        store = Store(layout, fingerprint, GrantNumbers(Random(1)), clock, cast("Windows", None), 0, settled, quotas={READER: 3})
        return PoolGeneration(cast("Regions", None), store, cast("Engine", None), cast("Receiver", None))

    address = NodeAddress(NodeId("n"), Incarnation("0" * 16))
    node = CachePool(address, DataEndpoint("h", "/d", "t:1"), LAYOUT.pool_bytes, clock, new_generation)
    attendance, _ = await node.attach(WORKER)
    arena = np.zeros(LAYOUT.pool_bytes, np.uint8)
    tier = create_tier(node, arena, DiskFolder(tmp_path / "disk"), DISK_BYTES)
    running = asyncio.create_task(tier.run())
    gate = Gate(monkeypatch)
    made = World(node, tier, tmp_path / "disk", arena, gate, attendance, running)
    yield made
    gate.open.set()
    await made.stop()


async def test_restore_from_disk_caches_the_blocks_and_leaves_no_references_on_them(world: World) -> None:
    content = await world.keep(5)
    assert await world.tier.bring(KEYS[:5], 0) == 5
    held = world.store.acquire(W, KEYS[:5], 5)
    assert held.cached_blocks == 5
    assert world.content(held.blocks) == content
    assert [holding.owner for holding in world.store.holdings()] == [W]
    assert await world.tier.bring(KEYS, 5) == 5, "there are no more"
    assert world.tier.use() == DiskUse(blocks=5, room=16, written=5, restored=5, damaged=0)


async def test_restore_for_one_tenant_evicts_no_blocks_of_another(world: World) -> None:
    await world.keep(3)
    others = [BlockKey(bytes([number]) * 16) for number in range(100, 105)]
    own = [BlockKey(b"own%d" % n * 4) for n in range(3)]
    for namespace, keys in ((Namespace("other"), others), (READER, own)):
        world.store.seal(W, world.store.acquire(W, (), len(keys), namespace).blocks, keys)
        world.store.release(W)
    assert await world.tier.bring(KEYS[:3], 0, READER) == 3
    assert None not in world.store.find(others)
    assert world.store.find(own) == (None,) * 3


async def test_blocks_restored_for_a_tenant_at_its_quota_stay_until_its_request_has_them(world: World) -> None:
    await world.keep(3)
    world.store.acquire(W, (), 2, READER)
    assert await world.tier.bring(KEYS[:3], 0, READER) == 3
    assert None not in world.store.find(KEYS[:3])


async def test_tenant_that_floods_the_disk_stays_within_its_quota_and_evicts_no_others(world: World) -> None:
    """Before and after a restart. Of 16 places the reader has 3 of 8, as of the pool."""
    others = [BlockKey(b"others%02d" % number * 2) for number in range(10)]
    floods = 0

    async def store(tier: DiskTier, keys: Sequence[BlockKey], namespace: Namespace) -> None:
        before = use.written if (use := tier.use()) else 0
        world.store.seal(W, world.store.acquire(W, (), len(keys), namespace).blocks, keys)
        world.store.release(W)
        async with asyncio.timeout(10):
            while (use := tier.use()) is None or use.written < before + len(keys):  # noqa: ASYNC110 - a thread writes them
                await asyncio.sleep(0.01)

    async def flood(tier: DiskTier) -> None:
        nonlocal floods
        for _ in range(9):
            floods += 1
            namespace = derive_namespace(READER, str(floods)) if floods % 2 else READER
            await store(tier, [BlockKey(b"%016d" % (2 * floods + number)) for number in range(2)], namespace)
        index = tier.index()
        assert index is not None
        index.check_invariants()
        assert set(others) < set(index.keys())
        assert len(index) == len(others) + 6

    for first in (0, 5):
        await store(world.tier, others[first : first + 5], Namespace("other"))
    await flood(world.tier)
    await world.restart()
    await flood(world.tier)


async def test_nothing_is_restored_for_a_worker_that_has_left(world: World) -> None:
    """A neighbour may wait still, when the blocks are nobody's, or those of another model's pool."""
    await world.keep(5)
    world.gate.open.clear()
    first = asyncio.create_task(world.tier.bring(KEYS[:2], 0))
    assert await asyncio.to_thread(world.gate.reached.wait, 10)
    second = asyncio.create_task(world.tier.bring(KEYS[:5], 0))
    await asyncio.sleep(0)
    world.node.detach(world.attendance)
    world.gate.open.set()
    assert (await first, await second) == (0, 0)
    assert not world.arena.any()


async def test_blocks_of_a_previous_model_in_the_arena_are_not_written_to_disk(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It came and went while a block was being copied out, and the files are those of our model again."""
    copying = threading.Event()
    go = threading.Event()
    fill = SlotBuffer.copy_and_hash

    def late(*copied: Any, to_pool: bool) -> list[int]:
        copying.set()
        assert go.wait(10)
        return fill(*copied, to_pool=to_pool)

    monkeypatch.setattr(SlotBuffer, "copy_and_hash", late)
    monkeypatch.setattr(PoolGeneration, "close", lambda _: None)
    world.store.seal(W, world.store.acquire(W, (), 1).blocks, KEYS[:1])
    assert await asyncio.to_thread(copying.wait, 10)
    for worker in (replace(WORKER, fingerprint=Fingerprint("n", "r", "float32")), WORKER):
        world.node.detach(world.attendance)
        world.attendance, _ = await world.node.attach(worker)
        world.arena[:] = 1
    go.set()
    async with asyncio.timeout(10):
        while world.tier.stored() is world.store:  # noqa: ASYNC110  it tells nobody that it has taken the new pool up
            await asyncio.sleep(0.01)
    assert await world.tier.bring(KEYS[:1], 0) == 0


async def test_evicted_prefix_is_not_found_on_disk_either(world: World) -> None:
    await world.keep(3)
    assert await world.tier.bring(KEYS[:3], 0) == 3
    assert world.store.ask(lambda pool, _: pool.evict(KEYS[1:2])) == 2
    async with asyncio.timeout(30):
        while world.tier.use() != DiskUse(blocks=1, room=16, written=3, restored=3, damaged=0):  # noqa: ASYNC110  a thread forgets
            await asyncio.sleep(0.01)
    assert await world.tier.bring(KEYS[:3], 1) == 1
    assert await world.tier.bring(KEYS[:3], 0) == 1


async def test_evicting_a_block_also_removes_its_descendants_on_disk(world: World) -> None:
    await world.keep(4)
    assert await world.tier.bring(KEYS[:2], 0) == 2
    assert world.store.ask(lambda pool, _: pool.evict(KEYS[1:2])) == 1
    assert await world.tier.bring(KEYS[:4], 0) == 1
    held = world.store.acquire(W, KEYS[:2], 2)
    world.store.seal(W, held.blocks, KEYS[:2])
    assert await world.tier.bring(KEYS[:4], 2) == 2


async def test_abandoned_read_does_not_make_a_healthy_disk_count_as_stalled(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a neighbour does that has less time than the node's own worker."""
    monkeypatch.setattr(disk_tier, "_STALL_SECONDS", 3600.0)
    await world.keep(2)
    world.gate.open.clear()
    world.gate.reached.clear()
    neighbour = asyncio.create_task(world.tier.bring_for(OwnerId("neighbour"), KEYS[:2], 0, ignore_progress))
    assert await asyncio.to_thread(world.gate.reached.wait, 10)
    neighbour.cancel()
    await asyncio.wait({neighbour})
    world.store.release(OwnerId("neighbour"))
    bringing = asyncio.create_task(world.tier.bring(KEYS[:2], 0))
    await asyncio.sleep(0)
    world.gate.open.set()
    assert await bringing == 2


async def test_only_the_first_request_waits_for_an_unresponsive_disk(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_tier, "_STALL_SECONDS", 0.01)
    await world.keep(2)
    world.gate.open.clear()
    first = asyncio.create_task(world.tier.bring(KEYS[:2], 0))
    assert await asyncio.to_thread(world.gate.reached.wait, 30)
    await asyncio.sleep(0.05)
    first.cancel()
    await asyncio.wait({first})
    async with asyncio.timeout(30):
        assert await world.tier.bring(KEYS[:2], 0) == 0
    assert world.store.counts().free == BLOCKS, "nothing is held for who has given up"
    world.gate.open.set()
    async with asyncio.timeout(30):
        while await world.tier.bring(KEYS[:2], 0) < 2:  # noqa: ASYNC110  it tells nobody that it is back
            await asyncio.sleep(0.01)


async def test_a_disk_that_hangs_does_not_keep_the_daemon_from_stopping(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_tier, "_STALL_SECONDS", 0.01)
    await world.keep(2)
    world.gate.open.clear()
    world.gate.reached.clear()
    bringing = asyncio.create_task(world.tier.bring(KEYS[:2], 0))
    assert await asyncio.to_thread(world.gate.reached.wait, 30)
    async with asyncio.timeout(30):
        await world.stop()
        assert await bringing == 0


async def test_disk_read_that_finishes_after_its_blocks_were_reallocated_does_not_overwrite_them(world: World) -> None:
    await world.keep(3)
    world.gate.open.clear()
    world.gate.reached.clear()
    bringing = asyncio.create_task(world.tier.bring(KEYS[:3], 0))
    assert await asyncio.to_thread(world.gate.reached.wait, 30)
    world.store.worker_left(PeerUnavailableError("the worker is gone"))
    blocks = world.store.acquire(W, (), BLOCKS).blocks
    world.gate.open.set()
    assert await bringing == 0
    assert not world.arena.any()
    assert world.store.blocks_of(W) == blocks


async def test_a_disk_failure_is_logged_once(world: World, caplog: pytest.LogCaptureFixture) -> None:
    await world.keep(3)
    world.gate.error = OSError(5, "Input/output error")
    assert await world.tier.bring(KEYS[:3], 0) == 0
    assert await world.tier.bring(KEYS[:3], 0) == 0
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == [
        f"disk tier disabled after an I/O error: folder={world.folder} why=[Errno 5] Input/output error"
    ]
    assert world.store.counts().free == BLOCKS


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - the tier has no event for this
            await asyncio.sleep(0.005)


async def test_a_repaired_disk_serves_its_blocks_again(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_tier, "_MIN_RETRY_SECONDS", 0.05)
    content = await world.keep(3)
    inventory = world.tier.stored()
    world.gate.error = OSError(5, "Input/output error")
    assert await world.tier.bring(KEYS[:3], 0) == 0
    assert "Input/output error" in world.tier.describe_failure()
    assert world.tier.stored() is world.store
    world.gate.error = None
    await wait_until(lambda: not world.tier.describe_failure())
    assert world.tier.stored() not in (inventory, world.store), "a new feed makes the directory list the disk again"
    assert await world.tier.bring(KEYS[:3], 0) == 3
    assert world.content(world.store.acquire(W, KEYS[:3], 3).blocks) == content


async def test_a_full_disk_is_retried_with_backoff_until_a_write_succeeds(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk_tier, "_MIN_RETRY_SECONDS", 0.01)
    attempts = list[tuple[float, str]]()
    write = DiskFiles.write_contents

    def write_when_freed(*arguments: Any) -> None:
        attempts.append((time.monotonic(), world.tier.describe_failure()))
        if len(attempts) <= 5:
            raise OSError(28, "No space left on device")
        write(*arguments)

    monkeypatch.setattr(DiskFiles, "write_contents", write_when_freed)
    await world.keep(2)
    assert world.tier.describe_failure() == ""
    assert all("No space left" in failure for _, failure in attempts[1:]), "reopening alone does not clear the alert"
    assert attempts[5][0] - attempts[4][0] >= 0.16
    assert [record.levelname for record in caplog.records].count("ERROR") == 1
    assert await world.tier.bring(KEYS[:2], 0) == 2


async def test_disk_tier_recreates_and_locks_its_directory_after_it_is_deleted(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_tier, "_MIN_RETRY_SECONDS", 0.01)
    await world.keep(2)
    shutil.rmtree(world.folder)
    other = DiskFolder(world.folder)
    world.gate.error = OSError(5, "Input/output error")
    assert await world.tier.bring(KEYS[:2], 0) == 0
    await wait_until(lambda: "another sidecar" in world.tier.describe_failure())
    world.folder.rmdir()
    other.close()
    await wait_until(lambda: not world.tier.describe_failure())
    with pytest.raises(ConfigError, match="another sidecar"):
        DiskFolder(world.folder)


async def switch_model(world: World, revision: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PoolGeneration, "close", lambda _: None)
    world.node.detach(world.attendance)
    world.attendance, _ = await world.node.attach(replace(WORKER, fingerprint=Fingerprint("m", revision, "float32")))


async def store_chain(world: World, name: bytes, count: int) -> list[BlockKey]:
    """Store a new prefix and wait until it is on disk."""
    await world.tier.find_format_dirs()
    keys = [BlockKey((name + bytes([number])).ljust(16)) for number in range(count)]
    before = count_written(world)
    world.store.seal(W, world.store.acquire(W, (), count).blocks, keys)
    world.store.release(W)
    await wait_until(lambda: count_written(world) == before + count)
    return keys


def count_written(world: World) -> int:
    return use.written if (use := world.tier.use()) else 0


async def test_new_model_evicts_only_as_many_disk_blocks_of_the_previous_model_as_it_needs(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = await world.keep(6)
    await switch_model(world, "other", monkeypatch)
    others = [await store_chain(world, name, 6) for name in (b"a", b"b")]
    await switch_model(world, "r", monkeypatch)
    assert await world.tier.bring(KEYS[:6], 0) == 4
    restored = world.content(world.store.acquire(W, KEYS[:4], 4).blocks)
    assert restored == np.frombuffer(content, np.uint8).reshape(4, 6, -1)[:, :4].tobytes()
    await switch_model(world, "other", monkeypatch)
    assert [await world.tier.bring(keys, 0) for keys in others] == [6, 6]


async def test_disk_directories_of_two_engines_open_as_one_tier_and_a_delete_removes_both_copies(world: World) -> None:
    await world.keep(3)
    await world.stop()
    second = shutil.copytree(world.folder, world.folder.with_name("second"))
    await world.restart()
    own = await store_chain(world, b"own", 2)
    for num_found in (3, 0):
        await world.stop()
        world.tier = create_tier(world.node, world.arena, DiskFolder(second), DISK_BYTES, more_folders=[DiskFolder(world.folder)])
        world.running = asyncio.create_task(world.tier.run())
        world.store.acquire(W, (), BLOCKS)
        world.store.release(W)
        assert await world.tier.bring(own, 0) == 2
        assert await world.tier.delete(KEYS[:1]) == num_found
        assert world.tier.use() == DiskUse(blocks=2, room=32, written=0, restored=2, damaged=0)


async def test_a_slow_read_holds_up_writes_but_not_other_restores(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.keep(3)
    other = await store_chain(world, b"other", 2)
    world.store.acquire(W, (), BLOCKS)
    world.store.release(W)
    world.gate.open.clear()
    slow = asyncio.create_task(world.tier.bring(KEYS[:3], 0))
    await wait_until(world.gate.reached.is_set)
    monkeypatch.undo()
    world.store.seal(W, world.store.acquire(W, (), 1).blocks, KEYS[-1:])
    assert await world.tier.bring(other, 0) == 2
    assert KEYS[-1] not in (world.tier.index() or ())
    world.gate.open.set()
    assert await slow == 3
    await wait_until(lambda: count_written(world) == 6)


@pytest.mark.parametrize("end", ["cancel", "detach"])
async def test_blocks_are_not_released_while_a_thread_copies_into_them(
    world: World, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    copying = threading.Event()
    empty = SlotBuffer.copy_and_hash
    seen = []
    await world.keep(3)
    store = world.store

    def slow(*arguments: Any, to_pool: bool) -> list[int]:
        copying.set()
        time.sleep(0.2)
        checksums = empty(*arguments, to_pool=to_pool)
        seen.append(store.counts().owned)
        return checksums

    monkeypatch.setattr(SlotBuffer, "copy_and_hash", slow)
    bringing = asyncio.create_task(world.tier.bring(KEYS[:3], 0))
    await wait_until(copying.is_set)
    if end == "cancel":
        bringing.cancel()
    else:
        world.node.detach(world.attendance)
    await asyncio.wait({bringing})
    assert (seen, store.counts().owned) == ([3], 0)


async def test_block_that_is_replaced_during_its_disk_write_is_restored_with_the_new_content(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key returns in another block meanwhile, and that copy is the one on disk."""
    copying = threading.Event()
    go = threading.Event()
    fill = SlotBuffer.copy_and_hash

    def late(*copied: Any, to_pool: bool) -> list[int]:
        if not copying.is_set():
            copying.set()
            assert go.wait(30)
        return fill(*copied, to_pool=to_pool)

    monkeypatch.setattr(SlotBuffer, "copy_and_hash", late)
    world.store.seal(W, world.store.acquire(W, (), 1).blocks, KEYS[:1])
    world.store.release(W)
    await wait_until(copying.is_set)
    last = world.store.acquire(W, (), BLOCKS).blocks[-1:]
    world.arena[:] = np.random.default_rng(2).integers(0, 256, len(world.arena), dtype=np.uint8)
    content = world.content(last)
    world.store.seal(W, last, KEYS[:1])
    world.store.release(W)
    go.set()
    await wait_until(lambda: count_written(world))
    await world.stop()
    world.store.acquire(W, (), BLOCKS)
    world.store.release(W)
    world.arena[:] = 0
    await world.restart()
    assert await world.tier.bring(KEYS[:1], 0) == 1
    assert world.content(world.store.acquire(W, KEYS[:1], 1).blocks) == content


async def test_blocks_stay_intact_when_concurrent_writes_reuse_the_slots_of_a_full_disk(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "BATCH_BYTES", 2 * 4096)
    await world.restart()
    for name in b"abc":
        await store_chain(world, bytes([name]), 7)
    held = world.store.acquire(W, (), BLOCKS).blocks
    world.arena[:] = np.random.default_rng(3).integers(0, 256, len(world.arena), dtype=np.uint8)
    content = world.content(held)
    world.store.seal(W, held, KEYS)
    world.store.release(W)
    await wait_until(lambda: count_written(world) == 21 + BLOCKS)
    world.store.acquire(W, (), BLOCKS)
    world.store.release(W)
    world.arena[:] = 0
    await world.restart()
    assert await world.tier.bring(KEYS, 0) == BLOCKS
    assert world.content(world.store.acquire(W, KEYS, BLOCKS).blocks) == content


@pytest.mark.parametrize("seconds", [-1.0, 60.0])
async def test_all_blocks_reach_the_disk_even_if_writing_pauses_between_batches(world, monkeypatch, seconds):
    monkeypatch.setattr(slots, "BATCH_BYTES", 4096)
    monkeypatch.setattr(disk_tier, "THREADS", 2)
    monkeypatch.setattr(disk_blocks, "GROUP_SECONDS", seconds)
    await world.restart()
    content = await world.keep(BLOCKS)
    assert await world.tier.bring(KEYS, 0) == BLOCKS
    assert world.content(world.store.acquire(W, KEYS, BLOCKS).blocks) == content


async def test_pinned_prefix_is_written_to_disk_at_once_and_outlasts_newer_prefixes(world: World) -> None:
    await world.stop()
    world.tier = create_tier(world.node, world.arena, DiskFolder(world.folder), DISK_BYTES, DiskWrite.BACK)
    world.running = asyncio.create_task(world.tier.run())
    world.store.seal(W, world.store.acquire(W, (), 3).blocks, KEYS[:3])
    world.store.release(W)
    world.tier.keep(KEYS[1:2], Keep.PINNED)
    await wait_until(lambda: count_written(world) == 2)
    world.store.acquire(W, (), BLOCKS)
    world.store.release(W)
    await world.restart()
    world.tier.keep(KEYS[1:2], Keep.PINNED)
    oldest, *_ = [await store_chain(world, name, 7) for name in (b"a", b"b", b"c")]
    assert (await world.tier.bring(oldest, 0), await world.tier.bring(KEYS[:3], 0)) == (0, 2)


@pytest.mark.parametrize("is_value", [False, True])
async def test_disk_serves_kv_blocks_but_not_client_key_value_entries_while_its_index_is_loading(
    world: World, monkeypatch: pytest.MonkeyPatch, is_value: bool
) -> None:
    await world.keep(3)
    waiting = threading.Event()
    go = threading.Event()
    read_rows = DiskFiles.read_rows

    def read_slowly(files: DiskFiles, first: int, count: int) -> Any:
        if first:
            waiting.set()
            assert go.wait(60)
        return read_rows(files, first, count)

    monkeypatch.setattr(stripes, "CHUNK_SLOTS", 4)
    monkeypatch.setattr(disk_tier, "_MAX_READ_KEYS_SECONDS", 0.0)
    monkeypatch.setattr(disk_blocks, "read_version", lambda *_: Version(stamp=1, alias=None) if is_value else None)
    monkeypatch.setattr(DiskFiles, "read_rows", read_slowly)
    await world.restart()
    try:
        await wait_until(waiting.is_set)
        deleting = asyncio.create_task(world.tier.delete(KEYS[-1:]))
        assert await world.tier.bring(KEYS[:3], 0) == (0 if is_value else 3)
        assert not deleting.done()
    finally:
        go.set()
    assert await deleting == 0
    assert await world.tier.bring(KEYS[:3], 0) == 3


async def test_a_large_index_that_is_loading_is_not_reported_as_a_stalled_disk(world, monkeypatch):
    await world.keep(3)
    waiting = threading.Event()
    go = threading.Event()
    prepare = disk_tier.prepare_changes
    monkeypatch.setattr(disk_tier, "prepare_changes", lambda *arguments: (waiting.set(), go.wait(60), prepare(*arguments)))
    await world.restart()
    try:
        await wait_until(waiting.is_set)
        with monkeypatch.context() as patch:
            patch.setattr(disk_tier, "_STALL_SECONDS", 1e-9)
            impatient = asyncio.create_task(world.tier.bring(KEYS[-1:], 0))
            await asyncio.sleep(0)
            impatient.cancel()
            await asyncio.wait([impatient])
            assert world.tier.describe_failure() == ""
        assert await world.tier.bring(KEYS[:3], 0) == 3
    finally:
        go.set()


async def test_restore_during_index_loading_waits_only_for_its_own_index_entries(world, monkeypatch):
    await world.keep(3)
    gates = [threading.Event(), threading.Event()]
    tried = asyncio.Event()
    read_rows = DiskFiles.read_rows
    find = disk_blocks.DiskBlocks._find_written
    monkeypatch.setattr(stripes, "CHUNK_SLOTS", 4)
    monkeypatch.setattr(DiskFiles, "read_rows", lambda files, at, count: gates[at > 0].wait(60) and read_rows(files, at, count))
    monkeypatch.setattr(disk_blocks.DiskBlocks, "_find_written", lambda *arguments: tried.set() or find(*arguments))
    await world.restart()
    try:
        bringing = asyncio.create_task(world.tier.bring(KEYS[:3], 0))
        await tried.wait()
        gates[0].set()
        assert await asyncio.wait_for(bringing, 20) == 3
    finally:
        gates[1].set()


async def test_blocks_evicted_from_memory_before_they_reach_the_disk_are_counted_in_the_log(world, caplog):
    await world.tier.find_format_dirs()
    world.store.seal(W, world.store.acquire(W, (), 3).blocks, KEYS[:3])
    world.store.release(W)
    world.store.evict(KEYS[2:3])  # A deleted block is no loss.
    world.store.acquire(W, (), BLOCKS)
    world.tier.wake()
    await wait_until(lambda: "before they were written to disk: total=2" in caplog.text)
