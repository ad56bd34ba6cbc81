"""Suspends the receiving daemon during a transfer, and resumes it after the source blocks have been reused."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
from pathlib import Path as FilePath

import numpy as np
import numpy.typing as npt
import pytest

from kvferry.common.waiting import shield
from kvferry.config import PathPolicy
from kvferry.control import Acquire, FetchBlocks
from kvferry.errors import DeadlineExceededError, KvferryError, OutOfBlocksError, Stage
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.transfers.outgoing import OutgoingTransfers
from kvferry.layout import DType, Layout
from kvferry.proto.codec import api
from kvferry.transfer.transport import TrafficClass
from kvferry.types import OwnerId, Path, Role
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.directory.holders import draw_keys
from tests.support.daemons import (
    LocalStore,
    StoreDaemon,
    Worker,
    all_free,
    directory_server,
    eventually,
    worker_info,
    workers_listed,
)

LAYOUT = Layout(layers=8, tensors=2, heads=2, head_dim=64, dtype=DType.FLOAT32, block_tokens=16)
# 6 MiB, more than sockets hold, and little enough that all of it can be on its way at once. Each transfer takes all blocks, so
# that none is left out of what is reused.
BLOCKS = 48
TOKENS = BLOCKS * LAYOUT.block_tokens
INFO = worker_info(Role.STORE, LAYOUT, TOKENS)
DEADLINE = 1.5
NUM_ROUNDS = 3


@pytest.mark.parametrize("path", [Path.SHM, Path.TCP], ids=lambda path: path.value)
async def test_late_writes_of_a_suspended_sidecar_do_not_reach_reused_blocks(
    path: Path, tmp_path: FilePath, run_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source blocks are overwritten during the suspension, and the destination blocks are granted again right after it."""
    rng = random.Random(run_seed)
    pool_bytes = BLOCKS * LAYOUT.block_bytes
    socket = tmp_path / "directory.sock"
    copy = OutgoingTransfers.copy
    errors = asyncio.Queue[KvferryError]()

    async def copy_with_suspension(pushes, life, owner, ticket, *_, **__):
        written = asyncio.Queue[int]()
        written.put_nowait(rng.randrange(BLOCKS) * LAYOUT.block_tokens)
        sending = asyncio.create_task(copy(pushes, life, owner, ticket, DEADLINE, TrafficClass.STORE, written))
        await asyncio.sleep(rng.uniform(0, 0.01))
        target.process.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(os.waitid, os.P_PID, target.process.pid, os.WSTOPPED)  # The signal is asynchronous.
        written.put_nowait(TOKENS)
        sending.add_done_callback(lambda _: errors.put_nowait(sending.exception()))
        return await shield(sending)

    async def fetch(keys: list[BlockKey]) -> int:
        return await target.ask(api.FETCH_BLOCKS, FetchBlocks(source.node.address, tuple(keys), spare_only=False))

    async def fetch_when_free(keys: list[BlockKey]) -> None:
        async with asyncio.timeout(30):
            while True:
                with contextlib.suppress(OutOfBlocksError):
                    assert await fetch(keys) == BLOCKS
                    return

    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        target = StoreDaemon("d", tmp_path, f"unix:{socket}", f"--path={path.value}", pool_bytes=pool_bytes)
        stack.push_async_callback(target.close)
        source = LocalStore("p", tmp_path, f"unix:{socket}", PathPolicy((path,)), pool_bytes)
        await source.start()
        stack.push_async_callback(source.close)
        await target.ready(directory)
        writer = await stack.enter_async_context(Worker(source.socket_dir, INFO))
        reader = await stack.enter_async_context(Worker(target.socket_dir, INFO))
        await workers_listed(tmp_path, 2)
        await store(writer, "before", draw_keys("before", BLOCKS), seed=99)
        await fetch_when_free(draw_keys("before", BLOCKS))  # What follows needs no new connection.
        for number in range(NUM_ROUNDS):
            first = draw_keys(f"first {number}", BLOCKS)
            second = draw_keys(f"second {number}", BLOCKS)
            content = await store(writer, "first", first, seed=2 * number)
            with monkeypatch.context() as patch:
                patch.setattr(OutgoingTransfers, "copy", copy_with_suspension)
                fetching = asyncio.create_task(fetch(first))
                try:
                    error = await asyncio.wait_for(errors.get(), 60)
                    assert isinstance(error, DeadlineExceededError)
                    assert (error.where.stage, error.where.peer, error.where.path) == (
                        Stage.HANDOFF,
                        str(target.info.address),
                        path,
                    )
                    await eventually(lambda: all_free(source), "the source is free although its peer is stopped")
                    later = await store(writer, "second", second, seed=2 * number + 1)
                finally:
                    target.process.send_signal(signal.SIGCONT)
            with contextlib.suppress(KvferryError):
                await fetching
            found = await _read(reader, first)
            assert np.array_equal(found, content[:, :, : found.shape[2]]), "the blocks are lost or right"
            await fetch_when_free(second)
            for _ in range(2):
                assert np.array_equal(await _read(reader, second), later), f"seed {run_seed}, {number}"
                await asyncio.sleep(0.2)  # Nothing comes later either.


async def _read(worker: Worker, keys: list[BlockKey]) -> npt.NDArray[np.float32]:
    """Return the KV of the prefix that is in the worker's own store."""
    owner = OwnerId("reading")
    num_cached = sum(map(bool, await worker.call(api.PROBE_BLOCKS, tuple(keys))))
    if not num_cached:
        return worker.tokens((), 0)
    held = await worker.call(api.ACQUIRE, Acquire(owner, tuple(keys[:num_cached]), num_cached, skip_restore=True))
    content = worker.tokens(held.blocks, held.cached_blocks * LAYOUT.block_tokens)
    await worker.release(owner)
    return content
