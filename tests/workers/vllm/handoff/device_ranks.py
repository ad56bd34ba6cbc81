"""Connector ranks on emulated devices with real sidecars. The test plays vLLM's scheduler and model."""

import asyncio
import itertools
from dataclasses import replace

import numpy as np

from kvferry.layout import Axis
from kvferry.types import Role
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.messages.params import Source
from kvferry.workers.vllm.metadata import Chunk, Load, Prompt, StepPlan
from kvferry.workers.vllm.settings import Settings
from tests.fakes.device import EmulatedDevice
from tests.support.daemons import LAYOUT, eventually, worker_info

CACHE = replace(LAYOUT, heads=4, blocks=80, order=(Axis.LAYER, Axis.BLOCK, Axis.HEAD, Axis.TENSOR, Axis.TOKEN))
BLOCK_MAJOR = replace(CACHE, order=(Axis.BLOCK, Axis.LAYER, *CACHE.order[2:]))
_numbers = itertools.count(1)


class DeviceRank:
    """``kv`` is the cache as the engine sees it. The sets collect what the rank has reported to the scheduler."""

    def __init__(self, daemon, num_slots=8, layout=CACHE, memory=None, fingerprint=None, device=None, role=Role.BOTH, **settings):
        memory = np.zeros(layout.pool_bytes, np.uint8) if memory is None else memory
        self.daemon = daemon
        self.layout = layout
        self.kv = memory.view(np.uint32).reshape(layout.pool_shape).swapaxes(0, layout.order.index(Axis.LAYER))
        self.device = device or EmulatedDevice([memory], 0.002, 0.001)
        settings = Settings(daemon.socket_dir, staging_bytes=num_slots * layout.block_bytes, **settings)
        self.cache = DeviceCache(self.device, memory, layout, settings)
        info = replace(worker_info(role, layout=self.cache.pool_layout), target="")
        info = replace(info, fingerprint=fingerprint or info.fingerprint)
        self.agent = TransferAgent(settings, info, device_cache=self.cache)
        self.sent = set()
        self.received = set()
        self.failed = set()
        self.holds = set()
        self.reports = []
        self.first_tokens = {}
        self.token_senders = {}
        self._rng = np.random.default_rng(layout.tp_rank)

    async def __aenter__(self):
        await asyncio.to_thread(self.agent.start)
        await self.follow_sidecar()
        return self

    async def __aexit__(self, *_):
        await asyncio.to_thread(self.agent.close)
        self.cache.close()

    async def follow_sidecar(self):
        """Switch to the live session, as a step does, and return it."""
        if (session := self.agent.connection.select_session()) is not self.agent.connection.attachment:
            await asyncio.to_thread(self.cache.use, session, self.agent.endpoint.pool_dir)
            self.agent.connection.use(session)
        return session

    def write(self, blocks, values):
        self.kv[:, blocks] = values

    def compute(self, request, blocks, prompt):
        """Run the step that fills ``blocks``, which are consecutive ones of ``prompt``."""
        self.holds.add(hold := next(_numbers))
        first = list(prompt).index(blocks[0])
        is_last = blocks[-1] == prompt[-1]
        offer = Prompt(request, request, (tuple(prompt),) if is_last else (), has_all_tokens=True, num_blocks=(len(prompt),))
        chunks = (Chunk(request, tuple(blocks), hold if is_last else 0, first),)
        self.agent.begin(
            StepPlan((offer,), chunks=chunks) if is_last else StepPlan(started=(offer,) * (not first), chunks=chunks)
        )
        self.token_senders |= self.agent.list_token_senders()
        self.write(blocks, self._rng.integers(1 << 32, size=self.kv[:, blocks].shape))
        copies = self.agent.end()
        if not is_last:
            self.cache.hold_until(hold, copies)

    def prefill(self, request, blocks):
        self.compute(request, blocks, blocks)
        self.poll(request)

    def load(self, request, blocks, *senders, num_cached=0, early=False):
        self.write(blocks[num_cached:], 1)  # the last write of the blocks' previous owner
        source = Source("engine", tuple(sender.agent.address for sender in senders), request, early=early)
        self.agent.load([Load(request, source, tuple(blocks), num_cached * self.layout.block_tokens)])

    def poll(self, *finished):
        ended = self.agent.take_finished(finished)
        self.sent |= ended.sent
        self.received |= ended.received
        self.failed |= ended.failed
        self.reports += ended.reports
        self.first_tokens |= {load.request: metadata for load, metadata in ended.first_tokens}
        self.holds.update(ended.held)
        self.holds -= set(self.cache.take_released())
        return self

    async def until(self, condition):
        async def check():
            self.poll()
            return condition()

        await eventually(check, "the condition holds", 60)

    async def until_received(self, *requests):
        await self.until(lambda: self.received >= set(requests))
        assert self.failed.isdisjoint(requests)

    async def until_free(self):
        await self.until(lambda: not self.holds and self.cache.memory.slots.num_free == self.cache.pool_layout.blocks)
