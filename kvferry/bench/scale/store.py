"""A sidecar process with a store, and the calls that a client and an operator make to it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import TypeVar

import numpy as np

from kvferry.bench.scale.processes import ProbedProcess
from kvferry.control import Drain, Empty, FindBlocks, ListPrompts
from kvferry.errors import InternalError
from kvferry.keys import BlockKey, Namespace
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.workers.client import AsyncClient, KVSpec
from kvferry.workers.client.spec import KeySpace

Q = TypeVar("Q")
A = TypeVar("A")

TENANT = Namespace("bench")
_WAIT_SECONDS = 600.0
_MIN_POLL_SECONDS = 0.002
_POLL_FRACTION = 0.02  # Polls get rarer as a wait goes on, and add at most this fraction to it.


class Workload:
    """Numbered prefixes of ``prefix_blocks`` blocks each, which share no blocks."""

    def __init__(self, block_bytes: int, prefix_blocks: int) -> None:
        self.block_bytes = block_bytes
        self.prefix_blocks = prefix_blocks
        self.spec = KVSpec("bench", layers=1, heads=1, head_dim=block_bytes, dtype="uint8", block_tokens=1, latent=True)
        self.kv = np.random.default_rng(0).integers(0, 256, (1, 1, prefix_blocks, 1, block_bytes), np.uint8)
        self._keys = KeySpace(self.spec, TENANT, "")

    def list_tokens(self, prefix: int, num_blocks: int | None = None) -> list[int]:
        return [prefix] * (num_blocks or self.prefix_blocks)

    def list_keys(self, prefix: int, num_blocks: int | None = None) -> tuple[BlockKey, ...]:
        return self._keys.hash_tokens(self.list_tokens(prefix, num_blocks))


class Store:
    """One sidecar's store. Call :meth:`start`, and then :meth:`find` once the client has made its first call."""

    process: ProbedProcess
    client: AsyncClient
    info: NodeInfo

    def __init__(self, name: str, run_dir: Path, workload: Workload) -> None:
        self._name = name
        self._run_dir = run_dir
        self._workload = workload
        self._stack = AsyncExitStack()

    async def start(self, store_bytes: int, directory: str) -> None:
        """Start the sidecar, and wait until it listens."""
        self._store_bytes = store_bytes
        socket_dir = self._run_dir / self._name
        flags = [f"--node={self._name}", f"--socket-dir={socket_dir}", f"--store-bytes={store_bytes}"]
        flags += [f"--directory={directory}", "--pool-bytes=1MiB", "--ready-fd=1"]
        self.process = await ProbedProcess.start(self._stack, self._run_dir, self._name, "daemon", *flags)
        await self.process.read_line()
        self.client = AsyncClient(self._workload.spec, socket_dir, namespace=TENANT, timeout=_WAIT_SECONDS)
        self._stack.push_async_callback(self.client.close)

    async def close(self) -> None:
        await self._stack.aclose()

    async def find(self, directory: Directory) -> None:
        """Wait until the directory lists the store, and connect to its control port."""

        async def is_listed() -> bool:
            for info in await directory.nodes():
                if info.worker is not None and info.sidecar == self._name:
                    self.info = info
                    return True
            return False

        await wait_until(is_listed, "the directory did not list a store")
        self._directory = directory
        self._channel = await self._stack.enter_async_context(rpc.connect(self.info.control))

    async def put(self, prefix: int, num_blocks: int | None = None) -> None:
        tokens = self._workload.list_tokens(prefix, num_blocks)
        await self.client.put(tokens, self._workload.kv[:, :, : len(tokens)])

    async def get(self, prefix: int, num_blocks: int) -> None:
        """Read the first blocks of a prefix. Raises InternalError if they are missing or wrong."""
        found = await self.client.get(self._workload.list_tokens(prefix, num_blocks))
        if not np.array_equal(found, self._workload.kv[:, :, :num_blocks]):
            raise InternalError("a read missed, or returned other data than was stored")

    async def count_cached(self) -> int:
        return (await self._call(api.GET_STATUS, Empty())).pool.cached

    async def wait_until_grown(self) -> None:
        """Wait until the store has all its memory, or has stopped short of it."""

        async def is_grown() -> bool:
            status = await self._call(api.GET_STATUS, Empty())
            is_complete = status.pool.total * self._workload.block_bytes >= self._store_bytes
            return is_complete or any(info.memory_error for info in await self._directory.nodes())

        await wait_until(is_grown, "a store did not stop growing")

    async def has(self, keys: Sequence[BlockKey]) -> bool:
        return await self._call(api.FIND_BLOCKS, FindBlocks(tuple(keys))) == len(keys)

    async def list_prefixes(self) -> None:
        """Request the dashboard's table of prefixes."""
        await self._call(api.LIST_PROMPTS, ListPrompts("", 0, disk=True, shared=True))

    async def erase(self, tenant: Namespace) -> None:
        """Erase a tenant, and wait until its bytes are gone. A router would poll too rarely to time that."""
        scope = Scope(tenant_of(tenant))
        poll = Erase(scope, (await self._call(api.ERASE, Erase(scope))).stamp, is_poll=True)

        async def is_done() -> bool:
            return all(tier.is_done for tier in (await self._call(api.ERASE, poll)).tiers)

        await wait_until(is_done, "an erase did not finish")

    async def drain(self, on_progress: Callable[[int], Awaitable[None]]) -> None:
        """Drain the sidecar. ``on_progress`` gets the number of migrated blocks while the process still runs."""
        steps = rpc.stream(self._channel, api.DRAIN, Drain(_WAIT_SECONDS), None, self._name)
        async with aclosing(steps):
            async for progress in steps:
                if progress.done:
                    return
                await on_progress(progress.handed_over)

    async def _call(self, method: rpc.Rpc[Q, A], request: Q) -> A:
        return await rpc.call(self._channel, method, request, _WAIT_SECONDS, self._name)


async def wait_until(condition: Callable[[], Awaitable[bool]], failure: str) -> None:
    """Poll ``condition``. Raises InternalError with the message ``failure`` if it stays false."""
    started = time.monotonic()
    while not await condition():
        waited = time.monotonic() - started
        if waited > _WAIT_SECONDS:
            raise InternalError(f"{failure} within {_WAIT_SECONDS:g} s")
        await asyncio.sleep(max(_MIN_POLL_SECONDS, waited * _POLL_FRACTION))
