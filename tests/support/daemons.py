"""Real daemon processes, the directory they announce to, and a small worker that speaks to them as a real one does."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path as FilePath
from typing import Any, Generic, Self, TypeVar
from unittest import mock

import grpc.aio
import numpy as np
import numpy.typing as npt

from kvferry.clock import SystemClock
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.control import Acquire, Acquired, Attached, Empty, OpenPool, PoolPurpose, Seal
from kvferry.errors import OverloadedError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.arena import Arena
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.identity import PoolId, Purpose
from kvferry.kvstore.daemon.main import serve
from kvferry.kvstore.daemon.membership.directory_client import GrpcDirectory
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.sidecar import Sidecar
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.layout import DType, Layout
from kvferry.node import NodeInfo, NodeStatus, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.router.main import DirectoryService
from kvferry.transfer.transport import TrafficClass
from kvferry.types import BlockId, OwnerId, RequestId, Role
from kvferry.workers.attachment import attach_memory, request_pool
from tests.support.credentials import join_local_fleet
from tests.support.preloading import preload_sidecar

T = TypeVar("T")

LAYOUT = Layout(layers=3, tensors=2, heads=2, head_dim=8, dtype=DType.FLOAT32, block_tokens=4)
FINGERPRINT = Fingerprint("tiny", "r1", "float32")
CALL_SECONDS = 90.0
ROOT = FilePath(__file__).parents[2]


def worker_info(
    role: Role = Role.BOTH, layout: Layout = LAYOUT, context: int = 64, fingerprint: Fingerprint = FINGERPRINT
) -> WorkerInfo:
    return WorkerInfo(role, "127.0.0.1:1", "tiny", "/nowhere", context, layout, fingerprint)


def rank_info(role: Role = Role.BOTH, layout: Layout = LAYOUT, num_blocks: int = 9) -> WorkerInfo:
    """Describe a rank, which allocates the blocks of a transfer pool itself."""
    return replace(worker_info(role, replace(layout, blocks=num_blocks)), target="")


async def open_store(socket_dir: FilePath) -> FilePath:
    """Return the socket directory of a sidecar's first store, which has ``--store-bytes`` or else ``--pool-bytes``."""
    pool = await request_pool(socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0, num_ranks=1, is_required=True))
    return socket_dir / pool.name


def get_sidecar(primary: BasePool) -> Sidecar:
    """Return the sidecar in this process whose primary pool ``serve`` has yielded."""
    return primary.annotate.__self__


async def find_store(primary: BasePool, socket_dir: FilePath) -> CachePool:
    """Open and return the first store of a sidecar in this process."""
    await open_store(socket_dir)
    return get_sidecar(primary)._nodes[PoolId(Purpose.STORE, 0)]


async def eventually(condition: Callable[[], Awaitable[bool]], what: str, seconds: float = 10.0) -> None:
    """Wait for what other processes do."""
    async with asyncio.timeout(seconds):
        while not await condition():  # noqa: ASYNC110 - nothing in this process could set an event
            await asyncio.sleep(0.02)


async def workers_listed(folder: FilePath, count: int) -> None:
    """Wait until the directory that is served in ``folder`` knows of so many workers."""
    directory = GrpcDirectory(f"unix:{folder / 'directory.sock'}", CALL_SECONDS)

    async def known() -> bool:
        return sum(node.worker is not None for node in await directory.nodes()) == count

    try:
        await eventually(known, "listed")
    finally:
        await directory.close()


def _connect(target: str) -> grpc.aio.Channel:
    """As ``rpc.connect``, but with more patience for a daemon that stands still. Of two values for an option the first counts."""
    with mock.patch.object(rpc, "_OPTIONS", (("grpc.min_reconnect_backoff_ms", 20_000), *rpc._OPTIONS)):
        return rpc.connect(target)


@contextlib.asynccontextmanager
async def directory_server(path: FilePath, *, knows_blocks: bool = False) -> AsyncIterator[EmbeddedDirectory]:
    """An embedded directory served on a unix socket, as a router does; of nodes alone, unless it ``knows_blocks`` too."""
    directory = EmbeddedDirectory(SystemClock())
    handlers = DirectoryService(directory).handlers()
    of_nodes = [handler for handler in handlers if handler[0] not in (api.REPORT_INVENTORY, api.LOCATE, api.LOCATE_IN_TURN)]
    server = await rpc.new_server([handlers if knows_blocks else of_nodes])
    rpc.bind(server, f"unix:{path}")
    await server.start()
    try:
        yield directory
    finally:
        await server.stop(0)


class Control:
    """A daemon as a router sees it. ``info`` is what it announced."""

    def __init__(self, name: str, folder: FilePath) -> None:
        self.name = name
        self.socket_dir = folder / name
        self.info: NodeInfo | None = None
        self._channels: list[grpc.aio.Channel] = []

    def channel(self, target: str = "") -> grpc.aio.Channel:
        """A new channel, to the control API if no other target is named; closed by :meth:`close`."""
        assert self.info is not None
        channel = _connect(target or self.info.control)
        self._channels.append(channel)
        return channel

    async def status(self) -> NodeStatus:
        return await self.ask(api.GET_STATUS, Empty())

    async def ask(self, method: rpc.Rpc[Any, T], request: object) -> T:
        return await rpc.call(self.channel(), method, request, CALL_SECONDS, self.name)

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()


class LocalDaemon(Control):
    """A daemon that serves in this process: as real but for the process, and much quicker to start."""

    def __init__(self, name: str, folder: FilePath, directory: str, path: PathPolicy, pool_bytes: int) -> None:
        super().__init__(name, folder)
        self._config = DaemonConfig(node=name, socket_dir=self.socket_dir, directory=directory, path=path, pool_bytes=pool_bytes)
        self._stop = asyncio.Event()
        self.node: BasePool
        self._task: asyncio.Task[None]

    async def start(self) -> None:
        started = asyncio.Event()
        self._task = asyncio.create_task(self._run(started))
        await started.wait()
        self.info = self.node.describe()

    async def close(self) -> None:
        await super().close()
        self._stop.set()
        await self._task

    async def _run(self, started: asyncio.Event) -> None:
        async with serve(self._config) as self.node:
            started.set()
            await self._stop.wait()


class LocalStore(LocalDaemon):
    """A daemon in this process whose ``node``, ``info`` and calls are those of its store.

    :meth:`open_grant`, :meth:`send` and :meth:`await_grant` are the steps of a pull, for a test that comes between them.
    """

    node: CachePool

    async def start(self) -> None:
        await super().start()
        self.primary: BasePool = self.node
        self.node = await find_store(self.primary, self.socket_dir)
        self.info = self.node.describe()

    def open_grant(self, request: str, tokens: int, keys: Sequence[BlockKey] = (), seconds: float = 10.0) -> Ticket:
        node = self.node
        grant = node.holds.open_grant(RequestId(request), tokens, keys, seconds)
        store = node.state.generation.store
        return Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)

    async def send(self, owner: str, ticket: Ticket, written: asyncio.Queue[int] | None = None) -> HandoffReport:
        """Send the blocks of ``owner``. If given, ``written`` says up to which token they are ready."""
        generation = self.node.state.generation
        return await self.node.pushes.copy(generation, OwnerId(owner), ticket, CALL_SECONDS, TrafficClass.STORE, written)

    async def await_grant(self, ticket: Ticket) -> tuple[BlockId, ...]:
        return await self.node.incoming.await_grant(ticket.grant.grant, ticket.grant.epoch)


class Daemon(Control):
    """A daemon process, started by the command ``within`` where it is to live elsewhere."""

    def __init__(
        self, name: str, folder: FilePath, directory: str, *flags: str, pool_bytes: int = 64 << 10, within: Sequence[str] = ()
    ) -> None:
        super().__init__(name, folder)
        join_local_fleet()
        self._incarnation = ""  # That of the last life that was ready.
        self.log = folder / f"{name}.log"
        own = (f"--node={name}", f"--socket-dir={self.socket_dir}", f"--directory={directory}", f"--pool-bytes={pool_bytes}")
        self._command = [*within, sys.executable, "-m", "kvferry.cli", "daemon", *own, *flags]
        self._command[self._command.index(sys.executable)] = preload_sidecar()
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stderr=log, stdout=log, cwd=ROOT)

    async def ready(self, directory: EmbeddedDirectory) -> NodeInfo:
        """Wait until this process life has announced itself."""
        info = await self._await_entry(directory, self.name)
        self._incarnation = info.address.incarnation
        return info

    async def _await_entry(self, directory: EmbeddedDirectory, name: str) -> NodeInfo:
        before = self._incarnation

        async def announced() -> bool:
            assert self.process.poll() is None, self.log.read_text()
            for node in await directory.nodes():
                if node.address.node == name and node.address.incarnation != before:
                    self.info = node
                    return True
            return False

        await eventually(announced, "announced", seconds=30.0)
        assert self.info is not None
        return self.info

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    async def stop(self) -> int:
        """SIGTERM, and the exit status."""
        self.process.send_signal(signal.SIGTERM)
        return await asyncio.to_thread(self.process.wait, 30)

    async def close(self) -> None:
        await super().close()
        if self.process.poll() is None:
            self.kill()


class StoreDaemon(Daemon):
    """A daemon process whose ``info`` and calls are those of its store, once it is :meth:`ready`."""

    async def ready(self, directory: EmbeddedDirectory) -> NodeInfo:
        await self._await_entry(directory, self.name)
        await open_store(self.socket_dir)
        info = await self._await_entry(directory, f"{self.name}.store0")
        self._incarnation = info.address.incarnation
        return info


D = TypeVar("D", bound=Control)


@dataclass
class Pair(Generic[D]):
    """A source and a target, to which workers attach in the tests."""

    source: D
    target: D
    directory: EmbeddedDirectory


@contextlib.asynccontextmanager
async def processes(folder: FilePath, *flags: str, pool_bytes: int = 64 << 10) -> AsyncIterator[Pair[Daemon]]:
    """Each daemon a process of its own."""
    socket = folder / "directory.sock"
    async with directory_server(socket) as directory:
        source, target = (Daemon(name, folder, f"unix:{socket}", *flags, pool_bytes=pool_bytes) for name in ("p", "d"))
        try:
            await source.ready(directory)
            await target.ready(directory)
            yield Pair(source, target, directory)
        finally:
            await source.close()
            await target.close()


async def attach_worker(channel, info: WorkerInfo, patience_seconds: float = CALL_SECONDS):
    """Return an attachment's stream and first message. Like a real worker, wait until the sidecar has seen the last one leave."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + patience_seconds
    while True:
        stream = rpc.stream(channel, api.ATTACH, info, None, "daemon")
        try:
            return stream, await anext(stream)
        except OverloadedError:
            if loop.time() >= deadline:
                raise
        await asyncio.sleep(0.02)


class Worker:
    """An attached worker without an engine. Use as an async context manager.

    Given a sidecar's own directory, a rank attaches to the primary pool, and any other worker to the first store. The sidecar of
    an earlier release (``is_released``) has no such store, and caches blocks in its primary pool.
    """

    def __init__(
        self,
        socket_dir: FilePath,
        info: WorkerInfo,
        control: str = "",
        patience_seconds: float = CALL_SECONDS,
        *,
        is_released: bool = False,
    ) -> None:
        self._control = control
        self._info = info
        self._patience_seconds = patience_seconds
        self._socket_dir = socket_dir
        self._is_released = is_released
        self.attached: Attached
        self.arena: Arena

    async def __aenter__(self) -> Self:
        pool_dir = self._socket_dir
        if not (self._info.gives_blocks or self._is_released or re.fullmatch(r"(store|weights)\d+", pool_dir.name)):
            pool_dir = await open_store(pool_dir)
        self._channel = _connect(self._control or f"unix:{pool_dir / 'control.sock'}")
        try:
            self._stream, self.attached = await attach_worker(self._channel, self._info, self._patience_seconds)
        except BaseException:
            await self._channel.close()
            raise
        with mock.patch("kvferry.kvstore.arena._VERSION", 2) if self._is_released else contextlib.nullcontext():
            self.arena = await asyncio.to_thread(attach_memory, pool_dir, self.attached, CALL_SECONDS)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stream.aclose()
        await self._channel.close()
        self.arena.close()

    async def over(self) -> None:
        """Wait for the end of the attachment; raises what ended it."""
        await anext(self._stream)

    @property
    def layout(self) -> Layout:
        return self.attached.layout

    def pages(self) -> npt.NDArray[np.float32]:
        """The pool as the engine sees it: [layer, tensor, block, token, head, dim]."""
        raw = self.arena.array[: self.layout.pool_bytes].view(np.float32)
        return raw.reshape(self.layout.pool_shape)

    def tokens(self, blocks: Sequence[BlockId], count: int) -> npt.NDArray[np.float32]:
        """A copy of the KV of the first ``count`` tokens that ``blocks`` hold: [layer, tensor, token, head, dim]."""
        layers, tensors, _, size, heads, dim = self.layout.pool_shape
        return self.pages()[:, :, list(blocks)].reshape(layers, tensors, len(blocks) * size, heads, dim)[:, :, :count].copy()

    def fill(self, blocks: Sequence[BlockId], seed: int) -> None:
        """Random content in ``blocks``."""
        shape = self.pages()[:, :, list(blocks)].shape
        self.pages()[:, :, list(blocks)] = np.random.default_rng(seed).random(shape, dtype=np.float32)

    async def call(self, method: rpc.Rpc[Any, Any], request: object, seconds: float = CALL_SECONDS) -> Any:
        return await rpc.call(self._channel, method, request, seconds, "daemon")

    async def acquire(self, owner: OwnerId, blocks: int, keys: Sequence[BlockKey] = ()) -> Acquired:
        found: Acquired = await self.call(api.ACQUIRE, Acquire(owner, tuple(keys), blocks))
        return found

    async def seal(self, owner: OwnerId, blocks: Sequence[BlockId], keys: Sequence[BlockKey]) -> None:
        await self.call(api.SEAL, Seal(owner, tuple(blocks), tuple(keys)))

    async def release(self, owner: OwnerId) -> None:
        await self.call(api.RELEASE, owner)


async def all_free(daemon: Control) -> bool:
    """Whether every block of the daemon's pool is free and nobody holds any."""
    status = await daemon.status()
    return status.pool.total > 0 and status.pool.free == status.pool.total and not status.holdings


async def wait_until_grown(daemon: Control, num_blocks: int) -> None:
    """Wait until a store, which gets its memory in the background, has this many blocks."""

    async def has_grown() -> bool:
        return (await daemon.status()).pool.total >= num_blocks

    await eventually(has_grown, "grown", 60)


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
