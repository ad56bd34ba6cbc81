"""Steps of an engine that compute the ends of prompts while another engine's beginnings arrive."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from kvferry._released.vllm.split_scheduler import SplitQuery
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.vllm.handoff import agent as agent_module
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.params import Source
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from kvferry.workers.vllm.settings import Settings
from tests.support.daemons import LAYOUT, Daemon, Pair, all_free, eventually, processes, worker_info

R = RequestId("r")
NAME = RequestId("name")
POOL = replace(LAYOUT, blocks=9)
THERE = (BlockId(7), BlockId(2), BlockId(4))
HERE = (BlockId(1), BlockId(8), BlockId(3))


@dataclass
class Engines:
    """One that computes the beginning of a prompt, and one that computes its end and has the first block already."""

    daemons: Pair[Daemon]
    prefill: TransferAgent
    decode: TransferAgent

    def begin(self) -> None:
        """Each begins with its step."""
        self.prefill.begin(StepPlan((Prompt(R, NAME, (THERE,)),)))
        source = Source("engine", (self.prefill.address,), NAME, early=True)
        self.decode.load([Load(R, source, HERE, POOL.block_tokens, in_step=True)])

    def pages(self, agent: TransferAgent) -> np.ndarray:
        attachment = agent.connection.select_session()
        assert attachment is not None
        return attachment.arena.array[: POOL.pool_bytes].view(np.float32).reshape(POOL.pool_shape)


@pytest.fixture
async def engines(tmp_path: Path) -> AsyncIterator[Engines]:
    async with processes(tmp_path) as daemons, contextlib.AsyncExitStack() as stack:
        agents = []
        for daemon, role in ((daemons.source, Role.PREFILL), (daemons.target, Role.DECODE)):
            agent = TransferAgent(Settings(daemon.socket_dir), replace(worker_info(role, POOL), target=""))
            stack.push_async_callback(asyncio.to_thread, agent.close)
            await asyncio.to_thread(agent.start)
            agent.connection.use(agent.connection.select_session())
            agents.append(agent)
        yield Engines(daemons, *agents)


async def test_split_prefill_step_receives_each_layer_of_the_prefix_before_it_needs_it(engines: Engines) -> None:
    sent = engines.pages(engines.prefill)
    come = engines.pages(engines.decode)
    sent[:] = np.random.default_rng(1).random(sent.shape)
    engines.begin()
    for layer in range(POOL.layers):
        waiting = asyncio.ensure_future(asyncio.to_thread(engines.decode.wait_for_layers, layer + 1))
        done, _ = await asyncio.wait({waiting}, timeout=0.05)
        assert not done, "it is not there yet"
        engines.prefill.layer_written()
        if layer == POOL.layers - 1:  # known by the hand-off's end, which waits for checksums where some are asked for
            engines.prefill.end()
        await waiting
        assert np.array_equal(come[layer][:, HERE[1:]], sent[layer][:, THERE[1:]])
    assert not await asyncio.to_thread(engines.decode.take_lost)
    ended = engines.decode.take_finished([])
    assert (ended.num_loaded, ended.received) == (1, set()), "no request waits for it"


async def test_step_that_computes_the_end_of_a_prompt_does_not_hang_if_the_prefix_kv_never_arrives(
    engines: Engines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing may come there any more when the engine computes it again: the other one hangs."""
    monkeypatch.setattr(agent_module, "_LAYER_SECONDS", 0.2)
    engines.begin()
    engines.prefill.layer_written()
    await asyncio.to_thread(engines.decode.wait_for_layers, 1)
    await asyncio.to_thread(engines.decode.wait_for_layers, 2)
    assert await asyncio.to_thread(engines.decode.take_lost) == HERE[1:]
    ended = engines.decode.take_finished([])
    assert not ended.received
    assert not ended.failed
    engines.prefill.end()
    await eventually(lambda: all_free(engines.daemons.target), "free")


async def test_decode_rank_stops_waiting_for_prefix_kv_if_its_sidecar_freezes_during_a_step(engines: Engines) -> None:
    """Which is stopped, and would go on to write there: the KV cache has to leave its memory before the next step."""
    engines.begin()
    engines.prefill.layer_written()
    await asyncio.to_thread(engines.decode.wait_for_layers, 1)
    target = engines.daemons.target.process
    target.send_signal(signal.SIGSTOP)
    try:
        await asyncio.to_thread(os.waitid, os.P_PID, target.pid, os.WSTOPPED)
        assert await asyncio.to_thread(engines.decode.take_lost) == HERE[1:]
        assert engines.decode.connection.select_session() is None
        engines.decode.connection.use(None)
    finally:
        target.send_signal(signal.SIGCONT)


async def test_decode_learns_how_many_tokens_the_prefill_instance_will_compute_once_the_prefill_starts(engines: Engines) -> None:
    source = Source("engine", (engines.prefill.address,), NAME, early=True, may_share=True)
    nobody = replace(source, addresses=("127.0.0.1:1",))
    engines.decode.query_split_points([SplitQuery(R, source), SplitQuery(RequestId("lost"), nobody)])
    told: dict[RequestId, int] = {}

    async def knows(request: RequestId) -> bool:
        told.update(engines.decode.take_split_points())
        return request in told

    await eventually(lambda: knows(RequestId("lost")), "nobody computes it")
    assert told == {RequestId("lost"): 0}
    engines.prefill.begin(StepPlan((Prompt(R, NAME, (THERE,), tokens=11),)))
    await eventually(lambda: knows(R), "it has begun")
    assert told[R] == 11
