"""A worker whose daemon dies gives its memory back at once: the daemon's next life may find no room for its own otherwise."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from dataclasses import replace
from pathlib import Path as FilePath

import torch

from kvferry.common.protocol.generation import SamplingParams, Token
from kvferry.config import WorkerConfig
from kvferry.control import PrefillWork
from kvferry.errors import PeerUnavailableError
from kvferry.keys import NO_NAMESPACE
from kvferry.types import RequestId, Role
from kvferry.workers.attachment import Attachment, keep_attached
from kvferry.workers.reference import main
from kvferry.workers.reference.loader import load_model
from kvferry.workers.reference.paged_attention import ATTENTION
from kvferry.workers.reference.service import WorkerService
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.settings import Settings
from tests.support.daemons import LAYOUT, Daemon, directory_server, eventually, worker_info
from tests.support.tiny_models import tiny_llama
from tests.workers.reference.engine_rig import Recorder


async def test_worker_unmaps_the_shared_memory_of_a_killed_sidecar(tmp_path: FilePath) -> None:
    path = tiny_llama(tmp_path / "model", 0)
    model = load_model(path, torch.float32, ATTENTION, 1)
    config = WorkerConfig(role=Role.PREFILL, socket_dir=tmp_path / "a", block_tokens=4)
    info = main._describe(config, model, path, "127.0.0.1:1")
    runner = main._EngineRunner(config, model, info, WorkerService(config.role))
    before = _arenas()
    changes = asyncio.Queue[int]()

    async def attached(attachment: Attachment) -> None:
        await runner.attached(attachment)
        changes.put_nowait(_arenas())

    async def detached(error: PeerUnavailableError) -> None:
        await runner.detached(error)
        changes.put_nowait(_arenas())

    async with directory_server(tmp_path / "d"):
        daemon = Daemon("a", tmp_path, f"unix:{tmp_path / 'd'}", pool_bytes=1 << 20)
        tie = asyncio.create_task(keep_attached(daemon.socket_dir, info, attached, detached))
        try:
            for life in range(2):
                assert await changes.get() > before
                await _compute(runner, f"r{life}")
                daemon.kill()
                assert await changes.get() <= before
                daemon.start()
        finally:
            tie.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await tie
            await daemon.close()
            runner.stop()


async def test_idle_vllm_unmaps_the_arenas_of_lost_sidecars(tmp_path: FilePath) -> None:
    """It moves its KV with its next step, which may be hours later."""
    before = _arenas()
    async with directory_server(tmp_path / "d"):
        daemon = Daemon("a", tmp_path, f"unix:{tmp_path / 'd'}", pool_bytes=1 << 20)
        agent = TransferAgent(Settings(daemon.socket_dir), replace(worker_info(layout=replace(LAYOUT, blocks=9)), target=""))

        async def has(daemon_there: bool) -> bool:
            return (agent.connection._live is not None) is daemon_there

        async def given_back() -> bool:
            return _arenas() == before

        try:
            await asyncio.to_thread(agent.start)
            for _ in range(3):
                await eventually(lambda: has(True), "attached", 60)
                assert _arenas() > before
                daemon.kill()
                await eventually(lambda: has(False), "lost", 60)
                await eventually(given_back, "its memory is given back", 60)
                daemon.start()
        finally:
            await asyncio.to_thread(agent.close)
            await daemon.close()


async def _compute(runner: main._EngineRunner, name: str) -> None:
    """Have the engine write and read pages."""
    loop = asyncio.get_running_loop()
    told = asyncio.Event()

    class Listener(Recorder):
        def on_token(self, token: Token, cached_tokens: int) -> None:
            loop.call_soon_threadsafe(told.set)

    assert runner._engine is not None
    runner._engine.prefill(PrefillWork(RequestId(name), NO_NAMESPACE, tuple(range(20)), SamplingParams(), None), Listener())
    await told.wait()


def _arenas() -> int:
    """Descriptors and mappings of arenas in this process."""
    gc.collect()
    descriptors = []
    for entry in FilePath("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # that of the listing itself
            descriptors.append(str(entry.readlink()))
    mappings = FilePath("/proc/self/maps").read_text().splitlines()
    return sum("kvferry-arena" in line for line in (*descriptors, *mappings))
