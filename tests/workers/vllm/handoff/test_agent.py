"""The hand-offs of an engine such as vLLM, which uses blocks again as soon as their hand-off's end is reported."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from kvferry.config import DaemonConfig, PathPolicy
from kvferry.control import Empty
from kvferry.errors import PeerUnavailableError, StaleGrantError
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.proto.codec import api, rpc
from kvferry.transfer.exchange.messages import Answer, Decline
from kvferry.transfer.exchange.reading import make_abort_error, make_ended_error
from kvferry.types import BlockId, RequestId, Role
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from kvferry.workers.vllm.settings import Settings
from tests.kvstore.daemon.cluster import ORDER
from tests.support.daemons import LAYOUT, LocalDaemon, all_free, directory_server, eventually, processes, worker_info

R = RequestId("r")
HEADS = 4


@pytest.fixture
async def intercept(tmp_path, monkeypatch):
    """Yield a function that starts a prefill sidecar, whose requests go to a given function, and returns its address."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(respond):
            def submit(_, request, ticket, reply):
                respond(request, reply)
                return lambda: None

            monkeypatch.setattr(ConnectorService, "_submit", submit)
            config = DaemonConfig(node="mock", socket_dir=tmp_path / "mock", directory="", pool_bytes=64 << 10)
            return (await stack.enter_async_context(serve(config))).control

        yield start


async def test_failed_kv_load_keeps_its_blocks_while_a_frozen_sidecar_could_still_write_to_them(
    tmp_path: Path, intercept
) -> None:
    """It would go on to write there when it wakes."""
    asked = asyncio.Event()
    source = Source("engine", (await intercept(lambda *_: asked.set()),), R)
    async with processes(tmp_path) as pair:
        info = replace(worker_info(Role.DECODE, replace(LAYOUT, blocks=9)), target="")
        agent = TransferAgent(Settings(pair.target.socket_dir), info)
        try:
            await asyncio.to_thread(agent.start)
            attachment = agent.connection.select_session()
            assert attachment is not None
            agent.connection.use(attachment)
            agent.load([Load(R, source, (BlockId(3), BlockId(4)), 0)])
            await asked.wait()
            pair.target.process.send_signal(signal.SIGSTOP)
            await asyncio.to_thread(os.waitid, os.P_PID, pair.target.process.pid, os.WSTOPPED)
            # What gRPC does after some seconds of silence.
            asyncio.run_coroutine_threadsafe(attachment.channel.close(), agent.loop)

            async def lost() -> bool:
                return agent.connection.select_session() is None

            async def ended() -> bool:
                return agent.take_finished([]).failed == {R}

            await eventually(lost, "lost")
            await asyncio.sleep(0.1)  # for what should not happen
            assert not agent.take_finished([]).received
            agent.connection.use(None)
            await eventually(ended, "ended")
        finally:
            pair.target.process.send_signal(signal.SIGCONT)
            await asyncio.to_thread(agent.close)


@pytest.mark.parametrize("is_aborted", [False, True])
@pytest.mark.parametrize(
    ("error", "is_early"),
    [
        (PeerUnavailableError("the engine has died"), True),
        (make_abort_error(R, "sender", "was preempted"), True),
        (make_ended_error(R), False),
    ],
)
async def test_decode_delays_recomputing_after_a_prefill_crash_or_abort_so_that_the_router_can_abort_the_request(
    tmp_path: Path, monkeypatch, intercept, error: Exception, is_early: bool, is_aborted: bool
) -> None:
    for name in ("_CRASH_GRACE_SECONDS", "_ABORT_GRACE_SECONDS"):  # An abort must end the wait.
        monkeypatch.setattr(f"kvferry.workers.vllm.handoff.loads.{name}", 3600 if is_aborted else 0.1)
    declined = asyncio.Event()

    def refuse(request, reply):
        if isinstance(request, Decline):
            declined.set()
        reply(Answer(error=error))

    source = Source("engine", (await intercept(refuse),), R, early=is_early)
    async with processes(tmp_path) as pair:
        info = replace(worker_info(Role.DECODE, replace(LAYOUT, blocks=9)), target="")
        agent = TransferAgent(Settings(pair.target.socket_dir), info)
        try:
            await asyncio.to_thread(agent.start)
            agent.connection.use(agent.connection.select_session())
            agent.load([Load(R, source, (BlockId(3),), 0)])
            await declined.wait()  # The load has failed.
            while not (finished := agent.take_finished([R] if is_aborted else [])).received:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert finished.failed == (set() if is_aborted else {R})
        finally:
            await asyncio.to_thread(agent.close)


async def test_prefill_frees_a_prompts_blocks_if_decode_declined_them_before_the_prefill_ran(tmp_path: Path) -> None:
    """The decode instance may find all of it in its cache, or lose its client."""
    async with processes(tmp_path) as pair:
        info = replace(worker_info(Role.PREFILL, replace(LAYOUT, blocks=9)), target="")
        agent = TransferAgent(Settings(pair.source.socket_dir), info)
        await asyncio.to_thread(agent.start)
        agent.connection.use(agent.connection.select_session())
        channel = rpc.connect(agent.address)
        name = RequestId("name")
        try:
            agent.begin(StepPlan((Prompt(RequestId("s"), RequestId("other"), ((BlockId(2),),)),)))
            agent.end()
            await rpc.call(channel, api.AWAIT_START, "other", 30.0, "engine")
            await rpc.call(channel, api.DECLINE, name, 30.0, "engine")
            with pytest.raises(StaleGrantError):
                await rpc.call(channel, api.AWAIT_START, name, 30.0, "engine")
            agent.begin(StepPlan((Prompt(R, name, ((BlockId(1),),)),)))
            agent.end()

            async def is_released() -> bool:
                return agent.take_finished([R, "s"]).sent == {R}

            await eventually(is_released, "only the unwanted prompt is released")
        finally:
            await channel.close()
            await asyncio.to_thread(agent.close)


async def test_decode_engine_without_a_sidecar_ends_its_wait_and_frees_the_prefills_kv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvferry.workers.vllm.handoff.agent._IDLE_STEP_SECONDS", 60.0)
    declined = asyncio.Queue()

    async def decline(name: RequestId, _: rpc.Call) -> Empty:
        declined.put_nowait(name)
        return Empty()

    server = await rpc.new_server([[(api.DECLINE, decline)]])
    source = Source("engine", (rpc.bind(server, "127.0.0.1:0"),), R)
    await server.start()
    agent = TransferAgent(Settings(None), replace(worker_info(Role.DECODE, replace(LAYOUT, blocks=9)), target=""))
    await asyncio.to_thread(agent.start)
    try:
        async with asyncio.timeout(30.0):
            await asyncio.to_thread(agent.wait_for_loads)  # there is none to wait for
            agent.load([Load(R, source, (BlockId(3),), 0)])
            await asyncio.to_thread(agent.wait_for_loads)
            assert agent.take_finished([]).failed == {R}
            assert await declined.get() == R
    finally:
        await asyncio.to_thread(agent.close)
        await server.stop(0)


@pytest.mark.parametrize(("senders", "receivers"), [(2, 1), (1, 2), (2, 4)])
async def test_kv_is_handed_off_between_engines_of_different_tp_sizes(senders: int, receivers: int, tmp_path: Path) -> None:
    """Each rank has its heads, whichever ranks had them before; and nobody keeps blocks."""
    draw = np.random.default_rng(1)
    blocks = (BlockId(7), BlockId(2), BlockId(4))
    async with directory_server(tmp_path / "directory.sock"), contextlib.AsyncExitStack() as stack:

        async def rank_of(kind: str, rank: int, ranks: int) -> tuple[TransferAgent, np.ndarray]:
            """With its KV cache, of shape (layers, blocks, heads, K and V, tokens, head_dim)."""
            daemon = LocalDaemon(f"{kind}-{rank}", tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 64 << 10)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            daemons.append(daemon)
            whole = replace(LAYOUT, heads=HEADS // ranks, blocks=9, order=ORDER, tp_rank=rank, tp_size=ranks)
            agent = TransferAgent(Settings(daemon.socket_dir), replace(worker_info(layout=whole), target=""))
            stack.push_async_callback(asyncio.to_thread, agent.close)
            await asyncio.to_thread(agent.start)
            attachment = agent.connection.select_session()
            assert attachment is not None
            agent.connection.use(attachment)
            return agent, attachment.arena.array[: whole.pool_bytes].view(np.float32).reshape(whole.pool_shape)

        daemons: list[LocalDaemon] = []
        sending = [await rank_of("p", rank, senders) for rank in range(senders)]
        receiving = [await rank_of("d", rank, receivers) for rank in range(receivers)]
        for _, cache in sending:
            cache[:] = draw.random(cache.shape)
        source = Source("engine", tuple(agent.address for agent, _ in sending), RequestId("name"))
        for agent, _ in sending:
            agent.begin(StepPlan((Prompt(R, source.name, (blocks,)),)))
            agent.end()
        for agent, _ in receiving:
            agent.load([Load(R, source, blocks[::-1], 0)])

        async def all_ended() -> bool:
            for number, (agent, _) in enumerate((*sending, *receiving)):
                ended = agent.take_finished([R] if number < senders else [])  # a receiving engine is not through with it
                over[number] |= ended.sent | ended.received
                came[number] += ended.num_loaded
            return all(over)

        over: list[set[RequestId]] = [set() for _ in daemons]
        came = [0 for _ in daemons]
        await eventually(all_ended, "the prompt is there, and its blocks are free here", 60)
        assert came == [0] * senders + [1] * receivers
        there = np.concatenate([cache[:, blocks] for _, cache in sending], axis=2)
        assert np.array_equal(np.concatenate([cache[:, blocks[::-1]] for _, cache in receiving], axis=2), there)
        for daemon in daemons:
            await eventually(lambda daemon=daemon: all_free(daemon), "free")  # type: ignore[misc]


async def test_kv_load_from_a_rank_that_holds_different_heads_fails(tmp_path: Path) -> None:
    """Where a router has mixed up the ranks' addresses."""
    async with processes(tmp_path) as pair:
        agents = []
        for rank, daemon in enumerate((pair.source, pair.target)):
            layout = replace(LAYOUT, heads=HEADS // 2, blocks=9, order=ORDER, tp_rank=rank, tp_size=2)
            agents.append(TransferAgent(Settings(daemon.socket_dir), replace(worker_info(layout=layout), target="")))
        try:
            for agent in agents:
                await asyncio.to_thread(agent.start)
                agent.connection.use(agent.connection.select_session())
            sending, receiving = agents
            sending.begin(StepPlan((Prompt(R, RequestId("name"), ((BlockId(1),),)),)))
            sending.end()
            source = Source("engine", (sending.address,) * 2, RequestId("name"))  # the second rank's is the first one's
            receiving.load([Load(R, source, (BlockId(3),), 0)])
            ended = []

            async def is_over() -> bool:
                ended.append(receiving.take_finished([]))
                return bool(ended[-1].received)

            await eventually(is_over, "it has ended", 60)
            assert ended[-1].failed == {R}
        finally:
            for agent in agents:
                await asyncio.to_thread(agent.close)


async def test_kv_load_fails_if_one_prefill_rank_lacks_its_shard_and_the_other_rank_frees_its_blocks(tmp_path: Path) -> None:
    """One rank of the other engine has nothing."""
    async with directory_server(tmp_path / "directory.sock"), contextlib.AsyncExitStack() as stack:
        agents = []
        daemons = []
        for name, rank, ranks in (("p", 0, 2), ("q", 1, 2), ("d", 0, 1)):
            daemon = LocalDaemon(name, tmp_path, f"unix:{tmp_path}/directory.sock", PathPolicy.AUTO, 64 << 10)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            whole = replace(LAYOUT, heads=HEADS // ranks, blocks=9, order=ORDER, tp_rank=rank, tp_size=ranks)
            agent = TransferAgent(Settings(daemon.socket_dir), replace(worker_info(layout=whole), target=""))
            stack.push_async_callback(asyncio.to_thread, agent.close)
            await asyncio.to_thread(agent.start)
            agent.connection.use(agent.connection.select_session())
            agents.append(agent)
            daemons.append(daemon)
        *sending, receiving = agents
        source = Source("engine", tuple(agent.address for agent in sending), RequestId("name"))
        sending[0].begin(StepPlan((Prompt(R, source.name, ((BlockId(1),),)),)))
        receiving.load([Load(R, source, (BlockId(3),), 0)])

        async def failed() -> bool:
            return receiving.take_finished([]).failed == {R}

        async def given_back() -> bool:
            return R in sending[0].take_finished([R]).sent

        await eventually(failed, "computed there", 20)
        sending[0].end()
        await eventually(given_back, "kept no longer", 20)
        for daemon in daemons:
            await eventually(lambda daemon=daemon: all_free(daemon), "free")  # type: ignore[misc]
