"""Real sidecars with attached vLLM ranks, and hand-offs of random KV between them."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from unittest import mock

import numpy as np

from kvferry.config import DaemonConfig
from kvferry.keys import block_keys
from kvferry.kvstore.daemon.links import ahead
from kvferry.kvstore.daemon.main import serve
from kvferry.layout import Axis
from kvferry.proto.codec import rpc
from kvferry.types import Role
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from kvferry.workers.vllm.settings import Settings
from tests.support.daemons import FINGERPRINT, LAYOUT, Worker, directory_server, eventually, worker_info

ORDER = (Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN)
"""As vLLM's caches lie."""
BLOCKS = (7, 2, 4)
POOL_BYTES = 64 << 10


class Cluster:
    def __init__(self, folder, directory, stack):
        self.folder = folder
        self.directory = directory
        self.stack = stack
        self.target = f"unix:{folder}/directory.sock"

    async def sidecar(self, name, **options):
        options = {"directory": self.target, "pool_bytes": POOL_BYTES, **options}
        return await self.stack.enter_async_context(serve(DaemonConfig(node=name, socket_dir=self.folder / name, **options)))

    async def engine(self, name, tp_size, layout=None, **settings):
        """Return the agent and KV cache of each rank."""
        layout = layout or replace(LAYOUT, heads=4, blocks=9)
        settings = Settings(self.folder / name, **settings)

        async def start(rank):
            whole = replace(layout, heads=layout.heads // tp_size, order=ORDER, tp_rank=rank, tp_size=tp_size)
            info = replace(worker_info(layout=whole, context=8), target="")
            local_rank = 0 if settings.has_daemon_per_rank else rank
            agent = TransferAgent(settings.of_rank(rank), info, local_rank=local_rank, wants_store=True)
            self.stack.push_async_callback(asyncio.to_thread, agent.close)
            await asyncio.to_thread(agent.start)
            agent.connection.use(session := agent.connection.select_session())
            return agent, session.arena.array[: whole.pool_bytes].view(np.float32).reshape(whole.pool_shape)

        return await asyncio.gather(*map(start, range(tp_size)))

    async def store(self, agent, rank):
        info = worker_info(Role.STORE, fingerprint=replace(FINGERPRINT, dtype=f"rank {rank}"))
        keys = tuple(block_keys("", info.fingerprint, LAYOUT.block_tokens, range(12)))
        return await self.stack.enter_async_context(Worker(agent.endpoint.store_dir, info)), keys


@contextlib.asynccontextmanager
async def cluster_in(folder, *, connects_ahead=False):
    """By default the first hand-off connects, so that a test can count or disturb that."""
    async with directory_server(folder / "directory.sock", knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.object(ahead, "_LIST_SECONDS", 0.02 if connects_ahead else 3600.0))
        yield Cluster(folder, directory, stack)


async def call(target, method, request):
    async with rpc.connect(target) as channel:
        return await rpc.call(channel, method, request, 30, target)


def offer(engine, name):
    for agent, _ in engine:
        agent.begin(StepPlan((Prompt(name, name, (BLOCKS,), is_sequential=True),)))
        agent.end()
        agent.take_finished([name])
    return Source("engine", tuple(agent.address for agent, _ in engine), name)


async def wait_for_release(engine):
    for agent, _ in engine:

        async def has_finished(agent=agent):
            finished = agent.take_finished([])
            assert not finished.failed
            return finished.sent or finished.received

        await eventually(has_finished, "finished", 60)


async def hand_off(prefill, decode, name="r"):
    """Transfer random KV, compare it over all heads, and return its size in bytes."""
    rng = np.random.default_rng(list(name.encode()))
    for _, cache in prefill:
        cache[:] = rng.random(cache.shape)
    source = offer(prefill, name)
    for agent, _ in decode:
        agent.load([Load(name, source, BLOCKS[::-1], 0)])
    await wait_for_release([*decode, *prefill])
    sent = np.concatenate([cache[:, BLOCKS] for _, cache in prefill], axis=2)
    assert np.array_equal(np.concatenate([cache[:, BLOCKS[::-1]] for _, cache in decode], axis=2), sent)
    return sent.nbytes
