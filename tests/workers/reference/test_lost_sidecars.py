"""A worker whose daemon dies gives its memory back at once: the daemon's next life may find no room for its own otherwise."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from dataclasses import replace
from pathlib import Path as FilePath

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import WorkerConfig
from kvferry.keys import NO_NAMESPACE
from kvferry.types import Role
from kvferry.workers.reference import main
from kvferry.workers.reference.jobs import Job
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.settings import Settings
from tests.fakes.mock_engine import write_model
from tests.support.daemons import LAYOUT, Daemon, directory_server, eventually, worker_info
from tests.workers.reference.rig import ScriptedModel, serve_alone, wait_for


async def test_worker_unmaps_the_memory_of_a_killed_sidecar_goes_on_generating_and_attaches_again(tmp_path: FilePath) -> None:
    model = ScriptedModel()
    prompt = tuple(range(1, 40))
    before = _arenas()
    async with directory_server(tmp_path / "d"), contextlib.AsyncExitStack() as stack:
        daemon = Daemon("a", tmp_path, f"unix:{tmp_path / 'd'}", pool_bytes=1 << 20)
        stack.push_async_callback(daemon.close)
        config = WorkerConfig(role=Role.BOTH, socket_dir=daemon.socket_dir)
        instance = await stack.enter_async_context(main.serve(config, model, write_model(tmp_path / "tiny")))

        async def generate() -> tuple[list[int], int]:
            job = Job(NO_NAMESPACE, prompt)
            return await serve_alone(instance, job, SamplingParams(60)), job.num_cached

        expected, _ = await generate()
        assert _arenas() > before
        model.pause_at = 50
        running = asyncio.create_task(generate())
        await wait_for(model.paused.is_set, "the request generates")
        daemon.kill()
        await wait_for(lambda: not instance.cache.is_attached and _arenas() <= before, "the memory is unmapped")
        model.pause_at = None
        assert await running == (expected, 32)
        assert await generate() == (expected, 0)

        async def has_store() -> bool:
            return await generate() == (expected, 32)

        daemon.start()
        await wait_for(lambda: instance.cache.is_attached, "the worker attaches again")
        await wait_for(has_store, "the worker uses the new store")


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


def _arenas() -> int:
    """Descriptors and mappings of arenas in this process."""
    gc.collect()
    descriptors = []
    for entry in FilePath("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # that of the listing itself
            descriptors.append(str(entry.readlink()))
    mappings = FilePath("/proc/self/maps").read_text().splitlines()
    return sum("kvferry-arena" in line for line in (*descriptors, *mappings))
