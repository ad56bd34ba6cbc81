"""Pools whose blocks the engine gives out itself, as vLLM does: it names those that peers may fill or read."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from kvferry.config import PathPolicy
from kvferry.control import Prefetch, Receive
from kvferry.errors import MemoryUnavailableError, ProtocolError
from kvferry.handoff import Ticket
from kvferry.keys import NO_NAMESPACE, BlockKey
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, RequestId, Role
from tests.support.daemons import (
    LAYOUT,
    LocalDaemon,
    Worker,
    all_free,
    attach_worker,
    directory_server,
    eventually,
    open_store,
    worker_info,
)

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
    source: LocalDaemon

    def receive(self, blocks: tuple[BlockId, ...] = TARGET, cached: int = 0, name: str = R) -> Ticket:
        node = self.daemon.node
        grant = node.holds.receive(Receive(RequestId(name), len(blocks) * POOL.block_tokens, blocks, cached, 10.0))
        store = node.state.generation.store
        return Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)

    async def wait_for(self, ticket: Ticket) -> None:
        node = self.daemon.node
        await node.incoming.wait_for(ticket.grant.grant, lambda: node.state.generation.store.conclude(ticket.grant) or None)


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
            yield Ends(prefill, decode, target, source)
            target.node.state.generation.store.check_invariants()
        for daemon in (source, target):
            await daemon.close()


async def test_handoff_writes_only_the_uncached_destination_blocks_that_the_decode_engine_allocated(ends: Ends) -> None:
    ends.prefill.fill(SOURCE, seed=1)
    ends.decode.arena.array[:] = 255
    before = ends.decode.pages().copy()
    ticket = ends.receive(cached=POOL.block_tokens)
    node = ends.source.node
    handoff = await node.pushes.open(node.state.generation.engine, ticket, SOURCE, 60.0, TrafficClass.HANDOFF, NO_NAMESPACE)
    handoff.send_all()
    await asyncio.wrap_future(handoff.future)
    await ends.wait_for(ticket)
    expected = before
    expected[:, :, TARGET[1:]] = ends.prefill.pages()[:, :, SOURCE[1:]]
    assert np.array_equal(ends.decode.pages().view(np.uint8), expected.view(np.uint8)), "the first block was there already"
    await eventually(lambda: all_free(ends.daemon), "free")


async def test_destination_blocks_of_a_pending_transfer_are_refused_for_a_second_transfer(ends: Ends) -> None:
    ends.receive()
    with pytest.raises(ProtocolError, match="block 8"):
        ends.receive(TARGET[:1], name="other")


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


async def test_restarted_engine_gets_a_new_generation_because_earlier_peers_may_still_write(tmp_path: Path) -> None:
    daemon = LocalDaemon("d", tmp_path, "", PathPolicy.AUTO, 64 << 10)
    await daemon.start()
    generations = []
    for _ in range(2):
        async with Worker(daemon.socket_dir, engine(Role.BOTH, POOL)):
            generations.append(daemon.node.state.generation)
    await daemon.close()
    assert generations[0] is not generations[1]


async def test_transfer_pool_and_store_refuse_each_others_workers_and_calls(ends: Ends) -> None:
    with pytest.raises(ProtocolError, match="it is not a store"):
        await ends.daemon.ask(api.PREFETCH, Prefetch((BlockKey(b"k" * 16),)))
    with pytest.raises(ProtocolError, match="this pool caches no blocks"):
        await attach_worker(ends.daemon.channel(f"unix:{ends.daemon.socket_dir}/control.sock"), worker_info())
    with pytest.raises(ProtocolError, match="this pool serves no hand-offs"):
        async with Worker(await open_store(ends.daemon.socket_dir), engine(Role.BOTH, POOL)):
            pass
