"""Starts sidecars in this process, and caches prompts in them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path as FilePath

import numpy as np

from kvferry.config import PathPolicy
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.types import OwnerId
from tests.support.daemons import LocalStore, Worker, directory_server


@contextlib.asynccontextmanager
async def daemons(folder: FilePath, *names: str, **settings: object) -> AsyncIterator[tuple[EmbeddedDirectory, list[LocalStore]]]:
    """Daemons in this process, whose books are checked at the end."""
    socket = folder / "directory.sock"
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        found = []
        for name in names:
            daemon = LocalStore(name, folder, f"unix:{socket}", PathPolicy.AUTO, 64 << 10)
            daemon._config = replace(daemon._config, **settings)
            await daemon.start()
            stack.push_async_callback(daemon.close)
            found.append(daemon)
        yield directory, found
        for daemon in found:
            if daemon.node.state.generation_or_none is not None:
                daemon.node.state.generation_or_none.store.check_invariants()


async def store(worker: Worker, owner: str, keys: list[BlockKey], seed: int) -> np.ndarray:
    """Leave a prompt in the cache, whose first blocks may be there already; its pages."""
    got = await worker.acquire(OwnerId(owner), len(keys), keys)
    worker.fill(got.blocks[got.cached_blocks :], seed)
    await worker.seal(OwnerId(owner), got.blocks, keys)
    pages = worker.tokens(got.blocks, len(keys) * worker.layout.block_tokens)
    await worker.release(OwnerId(owner))
    return pages
