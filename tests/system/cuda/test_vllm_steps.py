"""What the vLLM connector does in a rank's steps, with real sidecars. The tests play vLLM's scheduler and model."""

import contextlib
import threading
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from kvferry.config import PathPolicy
from kvferry.workers.device.accelerator import CudaDevice
from kvferry.workers.device.base import HostDevice
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.small_copies import Download, upload
from kvferry.workers.session.sharing import Share
from kvferry.workers.vllm.cache.memory import CacheMemory
from kvferry.workers.vllm.compat.first_token import watch_sampling
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.store.rank import RankStore
from tests.fakes.vllm_store import StoreEngine, describe_rank
from tests.kvstore.daemon.cluster import cluster_in
from tests.support.daemons import LocalDaemon, directory_server
from tests.system.cuda.conftest import GPU
from tests.system.cuda.kernels import busy_gpu, queue, view_on_host
from tests.workers.vllm.handoff.device_ranks import BLOCK_MAJOR, CACHE, DeviceRank
from tests.workers.vllm.store.store_rig import FULL, SIZE, STORE_BYTES, WHOLE, wait_for_counts

pytestmark = pytest.mark.usefixtures("in_vllm")

SOURCE = list(range(1, 38, 2))
TARGET = list(range(38, 0, -2))
FIRST_TOKEN = 7


class GpuRank(DeviceRank):
    """A rank with a compute stream of its own. No step may wait for the GPU."""

    def __init__(self, daemon, layout):
        self._memory = torch.zeros(layout.pool_bytes, dtype=torch.uint8).to(GPU)
        self._stream = torch.cuda.Stream()
        super().__init__(daemon, layout.blocks, layout, view_on_host(self._memory).numpy(), device=CudaDevice(GPU))

    @contextlib.contextmanager
    def step(self):
        with torch.cuda.stream(self._stream), busy_gpu():
            yield

    def send_token(self, tokens):
        self.token_senders["r"](bytes([tokens["r"]]))

    def write(self, blocks, values):
        queue(partial(super().write, blocks, values))

    def poll(self, *finished):
        with self.step():
            return super().poll(*finished)


class GpuStoreEngine(StoreEngine):
    def _step(self, *arguments):
        torch.cuda.set_device(GPU)
        with busy_gpu():
            super()._step(*arguments)


def sample_tokens():
    """Like vLLM's asynchronous output, the result has its tokens on their way to the host."""
    tokens = Download(torch.full((1, 1), FIRST_TOKEN, device=GPU))

    class Output:
        def get_output(self):
            return SimpleNamespace(req_ids=["r"], sampled_token_ids=tokens.wait()[0])

    return Output()


async def hand_off(folder, layout=CACHE):
    """Hand off a prompt of two chunks with its first token, and return whether its KV has arrived intact."""
    async with directory_server(folder / "directory.sock"), contextlib.AsyncExitStack() as stack:
        ranks = []
        for name in ("prefill", "decode"):
            daemon = LocalDaemon(name, folder, f"unix:{folder}/directory.sock", PathPolicy.AUTO, 1 << 20)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            ranks.append(await stack.enter_async_context(GpuRank(daemon, layout)))
        sender, receiver = ranks
        runner = SimpleNamespace(sample_tokens=sample_tokens)
        watch_sampling(runner, lambda: sender.send_token)
        sender.agent.send_first_tokens()
        with receiver.step():
            receiver.load("r", TARGET, sender, early=True)
        for chunk in (SOURCE[:15], SOURCE[15:]):
            with sender.step():
                sender.compute("r", chunk, SOURCE)
                output = runner.sample_tokens()
        # Reading the output runs the kernels, which would hide a copy that does not wait for them.
        await sender.until(lambda: len(sender.holds) == 1)
        output.get_output()
        await receiver.until_received("r")
        torch.cuda.synchronize()
        assert receiver.first_tokens["r"] == bytes([FIRST_TOKEN])
        return np.array_equal(receiver.kv[:, TARGET], sender.kv[:, SOURCE])


async def store_and_load(folder):
    """Return whether a prompt's KV is intact after it has been stored, and loaded into blocks that a kernel still writes."""
    memory = torch.zeros(WHOLE.pool_bytes, dtype=torch.uint8).to(GPU)
    pages = memory.view(WHOLE.layers, WHOLE.blocks, -1)
    computed = np.random.default_rng(0).integers(256, size=pages.shape, dtype=np.uint8)
    prompt = range(len(TARGET) * SIZE)
    async with cluster_in(folder) as cluster:
        node = await cluster.sidecar("a", store_bytes=STORE_BYTES)
        copier = cluster.stack.enter_context(contextlib.closing(Copier(CudaDevice(GPU))))
        async with GpuStoreEngine(
            folder / "a", FULL, [describe_rank(Share(WHOLE), CacheMemory([memory]), copier=copier)]
        ) as engine:
            pages.copy_(upload(computed, GPU))
            await engine.compute(prompt, [SOURCE])
            await wait_for_counts(node, len(TARGET))
            pages.fill_(1)
            assert await engine.load(prompt, [TARGET]) == len(prompt)
            return np.array_equal(pages.cpu().numpy()[:, TARGET], computed[:, SOURCE])


def drop_events(monkeypatch, owner, name):
    """Make the events that a method records complete at once, so that nothing waits for the work before them."""
    method = getattr(owner, name)
    record_event = CudaDevice.record_event
    callers = set()

    def call(*arguments, **options):
        callers.add(threading.get_ident())
        result = method(*arguments, **options)
        callers.remove(threading.get_ident())
        return result

    def record(device):
        return HostDevice().record_event() if threading.get_ident() in callers else record_event(device)

    monkeypatch.setattr(owner, name, call)
    monkeypatch.setattr(CudaDevice, "record_event", record)


PLANTED = {
    "send before the forward pass": (hand_off, TransferAgent, "end"),
    "receive before the previous owner's kernels": (hand_off, TransferAgent, "load"),
    "report before the copy's end": (hand_off, CudaDevice, "start_copy"),
    "store before the forward pass": (store_and_load, RankStore, "write"),
    "load before the previous owner's kernels": (store_and_load, RankStore, "read"),
}


@pytest.mark.parametrize("layout", [CACHE, BLOCK_MAJOR], ids=["layer-major", "block-major"])
async def test_kv_and_first_token_arrive_without_a_step_waiting(tmp_path, layout):
    assert await hand_off(tmp_path, layout)


async def test_kv_is_stored_and_loaded_without_a_step_waiting(tmp_path):
    assert await store_and_load(tmp_path)


@pytest.mark.parametrize("bug", PLANTED)
async def test_planted_missing_wait_corrupts_kv(tmp_path, monkeypatch, bug):
    transfer, owner, name = PLANTED[bug]
    drop_events(monkeypatch, owner, name)
    assert not await transfer(tmp_path)
