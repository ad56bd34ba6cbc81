"""Stores and restores a prompt through sidecars that share only a bucket."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from kvferry.keys import BlockKey, Namespace, block_keys
from kvferry.kvstore.objects.runs import RUN_BLOCKS
from kvferry.types import OwnerId
from tests.support.daemons import FINGERPRINT, LAYOUT, Daemon, StoreDaemon, Worker, directory_server, worker_info

BLOCKS = 2 * RUN_BLOCKS + 3
KEYS = block_keys(Namespace(""), FINGERPRINT, LAYOUT.block_tokens, list(range(BLOCKS * LAYOUT.block_tokens)))
W = OwnerId("r/prefill")


@contextlib.asynccontextmanager
async def daemon(folder: Path, name: str, url: str, fingerprint=FINGERPRINT, within=()) -> AsyncIterator[tuple[Daemon, Worker]]:
    """One life of a daemon that knows of no neighbour, with a worker. ``within`` selects an earlier release."""
    socket = folder / f"{name}.sock"
    async with directory_server(socket) as directory:
        pool_bytes = 2 * BLOCKS * LAYOUT.block_bytes
        kind = Daemon if within else StoreDaemon
        running = kind(name, folder, f"unix:{socket}", f"--object-url={url}", pool_bytes=pool_bytes, within=within)
        try:
            await running.ready(directory)
            async with Worker(running.socket_dir, worker_info(fingerprint=fingerprint), is_released=bool(within)) as worker:
                yield running, worker
        finally:
            await running.close()


async def store(worker: Worker, keys: Sequence[BlockKey]) -> npt.NDArray[np.float32]:
    """Compute blocks, and let go of them; their content."""
    held = await worker.acquire(W, len(keys), keys)
    worker.fill(held.blocks, seed=1)
    content = worker.tokens(held.blocks, len(keys) * LAYOUT.block_tokens)
    await worker.seal(W, held.blocks, keys)
    await worker.release(W)
    return content


async def found(worker: Worker) -> npt.NDArray[np.float32]:
    """The content of what the daemon brings in of KEYS."""
    held = await worker.acquire(W, len(KEYS), KEYS)
    content = worker.tokens(held.blocks, held.cached_blocks * LAYOUT.block_tokens)
    await worker.release(W)
    return content
