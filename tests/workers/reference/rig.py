"""The real worker on a scripted model, and its sidecar, in the test's own process. This needs no torch."""

import asyncio
import contextlib
import secrets
import threading
import time
import zlib
from dataclasses import replace

from kvferry.clock import SystemClock
from kvferry.common.protocol.generation import Order
from kvferry.config import DaemonConfig, WorkerConfig
from kvferry.control import Empty
from kvferry.kvstore.daemon import main as daemon
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import RequestId
from kvferry.workers.reference import main as worker
from kvferry.workers.reference.text import TextStream
from tests.fakes.mock_engine import MockModel, build_token, write_model
from tests.support.daemons import directory_server

EOS = 0


async def wait_for(condition, what, seconds=30.0):
    deadline = time.monotonic() + seconds
    while not (await result if asyncio.iscoroutine(result := condition()) else result):
        assert time.monotonic() < deadline, f"timed out: {what}"
        await asyncio.sleep(0.01)


def build_order(attempt, **fields):
    return Order("cmpl-1", 0, 0, RequestId(attempt), **fields)


class ScriptedModel(MockModel):
    """A model that a test can pause, break, or give its output.

    Attributes:
        answer: The tokens that follow every prompt, before EOS. If it is None, they depend on the KV and on the seed.
        pause_at: A step that reaches this length waits until the attribute changes, or until the step is abandoned.
        fail_at: Each of these lengths fails the first step that reaches it.
        chunks: All that it was asked to compute.
    """

    eos_token_ids = frozenset([EOS])

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.answer = None
        self.pause_at = None
        self.fail_at = []
        self.chunks = []
        self.paused = threading.Event()

    def forward(self, kv, chunks, after_layer):
        self.chunks += chunks
        length = max(chunk.first + len(chunk.token_ids) for chunk in chunks)
        try:
            while length >= (self.pause_at or length + 1):
                self.paused.set()
                after_layer()
                time.sleep(0.005)
        finally:
            self.paused.clear()
        if self.fail_at and length >= self.fail_at[0]:
            del self.fail_at[0]
            raise RuntimeError("a planted fault")
        return super().forward(kv, chunks, after_layer)

    def sample(self, kv, sampling):
        if self.answer is None:
            seed = sampling.seed % 2**32 if sampling.temperature else 0
            return build_token(1 + zlib.crc32(kv.tobytes(), seed) % 255, sampling)
        history = kv[0, 0, :, 0, 0].tolist()
        num_sent = max(count for count in range(len(self.answer) + 1) if history[len(history) - count :] == self.answer[:count])
        return build_token([*self.answer, EOS][num_sent], sampling)


class Node:
    """A worker and its sidecar, whose store has ``num_blocks`` of 16 tokens. ``options`` are the worker's."""

    def __init__(self, name, role, model=None, *, num_blocks=64, model_dir=None, **options):
        self.name = name
        self.role = role
        self.model = model or ScriptedModel(context=512)
        self.model_dir = model_dir
        self._num_blocks = num_blocks
        self._options = options
        self._sidecar = contextlib.AsyncExitStack()
        self._worker = contextlib.AsyncExitStack()

    async def start(self, folder):
        self._folder = folder
        self.model_dir = self.model_dir or write_model(folder / "tiny")
        await self.start_sidecar()
        await self.start_worker()

    async def start_sidecar(self):
        config = DaemonConfig(
            node=self.name,
            socket_dir=self._folder / self.name,
            directory=f"unix:{self._folder}/directory",
            pool_bytes=self._num_blocks * self.model.spec.layout.block_bytes,
        )
        self.sidecar = await self._sidecar.enter_async_context(daemon.serve(config))

    async def start_worker(self):
        config = WorkerConfig(role=self.role, socket_dir=self._folder / self.name, **self._options)
        self.instance = await self._worker.enter_async_context(worker.serve(config, self.model, self.model_dir))

    async def stop_sidecar(self):
        await self._sidecar.aclose()

    async def stop_worker(self):
        await self._worker.aclose()

    @property
    def url(self):
        return self.sidecar.describe().engine.url

    @property
    def is_idle(self):
        scheduler = self.instance.engine.scheduler
        return not (scheduler.usage or scheduler.waiting or scheduler.running)

    async def has_idle_store(self):
        channels = Channels(SystemClock(), 60)
        try:
            channel = channels.to(f"{self.sidecar.describe().control}#store0")
            status = await rpc.call(channel, api.GET_STATUS, Empty(), 30, self.name)
        finally:
            await channels.close()
        return status.pool.free == status.pool.total > 0


@contextlib.asynccontextmanager
async def running(folder, *nodes):
    """Run the nodes, and yield their directory."""
    async with directory_server(folder / "directory", knows_blocks=True) as directory:
        try:
            for node in nodes:
                await node.start(folder)
            yield directory
        finally:
            await asyncio.gather(*(node.stop_worker() for node in nodes))
            for node in nodes:
                await node.stop_sidecar()


async def serve_alone(instance, job, sampling, **order_fields):
    """Return the token IDs that an instance generates for a router's order."""
    order = build_order(**{"attempt": secrets.token_hex(8), **order_fields})
    pieces = instance.generate(job, order, sampling, TextStream(lambda _: "", ()))
    async with contextlib.aclosing(pieces):
        return [piece.token.token_id async for piece in pieces]


async def split(prefill, decode, job, sampling):
    """Return the token IDs that a pair generates. ``job`` is the decode instance's."""
    attempt = secrets.token_hex(8)
    sending = prefill.instance.prefill(replace(job), build_order(attempt))
    receiving = serve_alone(decode.instance, job, sampling, attempt=attempt, source=prefill.instance.cache.address)
    return (await asyncio.gather(sending, receiving))[1]
