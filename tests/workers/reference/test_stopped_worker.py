"""A worker that is told to stop: nothing writes to its blocks once the daemon may give them to others."""

from __future__ import annotations

import asyncio
import signal
import threading
from pathlib import Path as FilePath
from typing import Any

import pytest
import torch

from kvferry.common.protocol.generation import SamplingParams
from kvferry.config import PathPolicy, WorkerConfig
from kvferry.control import PrefillWork
from kvferry.errors import KvferryError
from kvferry.keys import NO_NAMESPACE
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.pools.state import WorkerSession
from kvferry.proto.codec import api, rpc
from kvferry.types import RequestId, Role
from kvferry.workers.attachment import Attachment
from kvferry.workers.reference import main
from kvferry.workers.reference.engine import Engine
from kvferry.workers.reference.loader import load_model
from kvferry.workers.reference.paged_attention import ATTENTION
from kvferry.workers.reference.service import WorkerService
from tests.kvstore.daemon.replication.peers import daemons
from tests.support.tiny_models import tiny_llama


async def test_stopping_worker_finishes_its_engine_step_before_it_detaches_from_the_sidecar(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The step goes on only once either has happened: the engine is told to end, or the worker has left."""
    begun = threading.Event()
    go = threading.Event()
    order = list[str]()
    said = list[str]()
    ready = asyncio.Event()
    attach = WorkerService.attach
    compute = Engine._compute
    fail_all = Engine.fail_all
    detach = CachePool.detach

    def attached(service: WorkerService, engine: Engine, attachment: Attachment) -> None:
        attach(service, engine, attachment)
        ready.set()

    def step(engine: Engine, slices: Any) -> None:
        begun.set()
        assert go.wait(10)
        compute(engine, slices)
        order.append("the step ends")

    def told(engine: Engine, error: KvferryError) -> Any:
        said.append(str(error))
        ended = fail_all(engine, error)
        go.set()
        return ended

    def left(node: CachePool, attendance: WorkerSession) -> None:
        order.append("the worker leaves")
        go.set()
        detach(node, attendance)

    monkeypatch.setattr(WorkerService, "attach", attached)
    monkeypatch.setattr(Engine, "_compute", step)
    monkeypatch.setattr(Engine, "fail_all", told)
    monkeypatch.setattr(CachePool, "detach", left)
    path = tiny_llama(tmp_path / "model", 0)
    model = load_model(path, torch.float32, ATTENTION, 1)
    async with daemons(tmp_path, PathPolicy.SHM, "a") as (daemon,):
        config = WorkerConfig(role=Role.PREFILL, socket_dir=daemon.socket_dir, block_tokens=4)
        worker = asyncio.create_task(main._serve(config, model, path))
        async with asyncio.timeout(10):
            await ready.wait()
        channel = rpc.connect(daemon.node.state.worker.target)
        work = PrefillWork(RequestId("r"), NO_NAMESPACE, tuple(range(20)), SamplingParams(), None)
        answer = asyncio.create_task(anext(rpc.stream(channel, api.PREFILL, work, 10.0, "worker")))
        assert await asyncio.to_thread(begun.wait, 10)
        signal.raise_signal(signal.SIGTERM)
        await worker
        await asyncio.gather(answer, return_exceptions=True)
        await channel.close()
    assert order == ["the step ends", "the worker leaves"]
    assert said[0] == "the worker is stopping: shutdown was requested. Retry."
