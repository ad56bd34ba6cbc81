"""Pools whose blocks the engine gives out itself, as vLLM does: it names those that peers may fill or read."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.control import PushOpen, Receive
from kvferry.errors import MemoryUnavailableError, ProtocolError
from kvferry.handoff import Ticket
from kvferry.keys import BlockKey
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.transfer.send.doorbell import Kind
from kvferry.types import BlockId, OwnerId, RequestId, Role, decode_owner, prefill_owner
from tests.support.daemons import LAYOUT, LocalDaemon, Worker, all_free, directory_server, eventually, worker_info

POOL = replace(LAYOUT, blocks=9)
R = RequestId("r")
SOURCE = tuple(map(BlockId, (4, 2, 7)))
TARGET = tuple(map(BlockId, (8, 0, 3)))


def engine(role: Role, layout: Layout) -> WorkerInfo:
    return replace(worker_info(role, layout), target="")


@dataclass
class Ends:
    prefill: Worker
    decode: Worker
    daemon: LocalDaemon

    def receive(self, blocks: tuple[BlockId, ...] = TARGET, cached: int = 0, name: str = R) -> Ticket:
        node = self.daemon.node
        grant = node.holds.receive(Receive(RequestId(name), len(blocks) * POOL.block_tokens, blocks, cached, 10.0))
        store = node.state.generation.store
        return Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)

    async def wait_for(self, ticket: Ticket) -> None:
        await self.daemon.node.incoming.await_grant(ticket.grant.grant, ticket.grant.epoch)


@pytest.fixture
async def ends(tmp_path: Path) -> AsyncIterator[Ends]:
    socket = tmp_path / "directory.sock"
    async with directory_server(socket):
        source, target = (LocalDaemon(name, tmp_path, f"unix:{socket}", PathPolicy.AUTO, 64 << 10) for name in ("p", "d"))
        await source.start()
        await target.start()
        async with (
            Worker(source.socket_dir, engine(Role.PREFILL, POOL)) as prefill,
            Worker(target.socket_dir, engine(Role.DECODE, POOL)) as decode,
        ):
            yield Ends(prefill, decode, target)
            target.node.state.generation.store.check_invariants()
        for daemon in (source, target):
            await daemon.close()


async def test_handoff_writes_only_the_uncached_destination_blocks_that_the_decode_engine_allocated(ends: Ends) -> None:
    ends.prefill.fill(SOURCE, seed=1)
    ends.decode.arena.array[:] = 255
    before = ends.decode.pages().copy()
    ticket = ends.receive(cached=POOL.block_tokens)
    ends.prefill.doorbell.ring(1, 0, POOL.layers, 0, 12, Kind.PAGES)
    ends.prefill.doorbell.ring(1, 0, 0, 0, 0, Kind.LAST)
    await ends.prefill.call(api.PUSH, PushOpen(1, prefill_owner(R), ticket, SOURCE))
    await ends.wait_for(ticket)
    await ends.decode.release(decode_owner(R))
    expected = before
    expected[:, :, TARGET[1:]] = ends.prefill.pages()[:, :, SOURCE[1:]]
    assert np.array_equal(ends.decode.pages().view(np.uint8), expected.view(np.uint8)), "the first block was there already"
    await eventually(lambda: all_free(ends.daemon), "free")


async def test_destination_blocks_of_a_pending_transfer_are_refused_for_a_second_transfer(ends: Ends) -> None:
    ends.receive()
    with pytest.raises(ProtocolError, match="block 8"):
        ends.receive(TARGET[:1], name="other")
    with pytest.raises(ProtocolError, match="the engine manages block allocation"):
        await ends.daemon.open_grant("router's", 4)


@pytest.mark.parametrize("blocks", [(8, 8), (POOL.blocks, 8)])
async def test_duplicate_or_out_of_range_destination_blocks_are_refused_even_if_the_prompt_is_fully_cached(
    ends: Ends, blocks: tuple[int, int]
) -> None:
    with pytest.raises(ProtocolError, match="a block twice, or one outside the pool"):
        ends.receive(tuple(map(BlockId, blocks)), cached=POOL.block_tokens)
    assert await all_free(ends.daemon)


async def test_engine_whose_blocks_do_not_fit_in_the_pool_is_refused(tmp_path: Path) -> None:
    async with directory_server(tmp_path / "directory.sock"):
        daemon = LocalDaemon("d", tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 64 << 10)
        await daemon.start()
        with pytest.raises(MemoryUnavailableError, match="1000 blocks"):
            async with Worker(daemon.socket_dir, engine(Role.DECODE, replace(LAYOUT, blocks=1000))):
                pass
        await daemon.close()


async def test_cached_blocks_are_discarded_when_an_engine_that_allocates_its_own_blocks_attaches(tmp_path: Path) -> None:
    keys = (BlockKey(b"k" * 16),)
    owner = OwnerId("o")
    async with directory_server(tmp_path / "directory.sock"):
        daemon = LocalDaemon("d", tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 64 << 10)
        await daemon.start()
        async with Worker(daemon.socket_dir, worker_info(Role.STORE)) as store:
            await store.seal(owner, (await store.acquire(owner, 1)).blocks, keys)
        await eventually(lambda: all_free(daemon), "left")
        assert daemon.node.state.last_generation.store.find(keys) != (None,)
        async with Worker(daemon.socket_dir, engine(Role.BOTH, store.layout)) as of_engine:
            assert of_engine.layout == store.layout
            assert daemon.node.state.last_generation.store.find(keys) == (None,)
            with pytest.raises(ProtocolError, match="the engine manages block allocation"):
                await of_engine.acquire(owner, 1)
            before = daemon.node.state.last_generation

        async def is_detached() -> bool:
            return daemon.node.doorbell() is None

        await eventually(is_detached, "left")
        async with Worker(daemon.socket_dir, engine(Role.BOTH, store.layout)):
            assert daemon.node.state.last_generation is not before, "whose peers may still write"
        await daemon.close()
