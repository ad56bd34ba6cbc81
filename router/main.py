"""``kvferry router``: the embedded directory, the cluster's picture and the HTTP front in one process."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import random
import signal
import socket
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Any

import uvicorn
from starlette.applications import Starlette

from kvferry import logs
from kvferry.clock import SystemClock
from kvferry.config import RouterConfig
from kvferry.control import Announce, Empty
from kvferry.errors import ConfigError, ModelFilesError
from kvferry.handoff import HandoffReport
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, InventoryDigest, InventoryReport, Replica
from kvferry.lifeline import die_with_parent
from kvferry.metrics import Metrics
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.redact import redact
from kvferry.router import app
from kvferry.router.cluster import Cluster
from kvferry.router.dispatch import Dispatcher
from kvferry.router.front import Front
from kvferry.router.members import Pair
from kvferry.router.probe import probe
from kvferry.router.tokenizer import Tokenizers
from kvferry.router.watch import Watch
from kvferry.types import NodeAddress

__all__ = ["DirectoryService", "Router", "run"]

log = logging.getLogger(__name__)

_STOP_SECONDS = 1
_TICK_SECONDS = 1.0
_TOKENIZER_SECONDS = 60.0  # large ones take some seconds
_MOST_MILLISECONDS = 2**31 - 1  # that the kernel takes
# Load balancers keep idle connections for 60 s, and a request sent while we hang up would be lost.
_IDLE_SECONDS = 75


class DirectoryService:
    """The embedded directory for daemons elsewhere."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory

    def handlers(self) -> list[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        """What :func:`kvferry.proto.codec.rpc.new_server` takes."""
        return [
            (api.ANNOUNCE, self.announce),
            (api.WITHDRAW, self.withdraw),
            (api.LIST_NODES, self.nodes),
            (api.REPORT_INVENTORY, self.report),
            (api.LOCATE, self.locate),
        ]

    async def announce(self, request: Announce, _: rpc.Call) -> Empty:
        await self._directory.announce(request.node, request.ttl_seconds)
        return Empty()

    async def withdraw(self, address: NodeAddress, _: rpc.Call) -> Empty:
        await self._directory.withdraw(address)
        return Empty()

    async def nodes(self, _: Empty, __: rpc.Call) -> tuple[NodeInfo, ...]:
        return await self._directory.nodes()

    async def report(self, report: InventoryReport, _: rpc.Call) -> InventoryDigest:
        return await self._directory.report(report)

    async def locate(self, keys: Sequence[BlockKey], _: rpc.Call) -> tuple[Replica, ...]:
        return await self._directory.locate(keys)


class Router:
    """The parts of one router, put together; ``application`` is its ASGI application."""

    def __init__(self, config: RouterConfig, directory: Directory) -> None:
        clock = SystemClock()
        metrics = Metrics()
        self._channels = Channels(clock, idle_seconds=config.request_timeout + 60)
        self._cluster = Cluster(directory, self._channels, clock, random.SystemRandom(), metrics, config.placement)
        self._dispatcher = Dispatcher(self._cluster, self._channels, clock, metrics)
        self._tokenizers = Tokenizers()
        front = Front(
            clock=clock,
            dispatcher=self._dispatcher,
            tokenizers=self._tokenizers,
            metrics=metrics,
            request_timeout=config.request_timeout,
            max_body_bytes=config.max_body_bytes,
            max_requests=config.max_requests,
        )
        watch = Watch(self._cluster.members, self._channels, clock, metrics)
        self.application = app.build(front, self._cluster, watch)

    async def watch_cluster(self) -> None:
        """Keep the picture of the cluster up to date until cancelled."""
        await self._cluster.run(self._prove)

    async def _prove(self, pair: Pair) -> HandoffReport:
        # The tokenizer first: a pair that is ready answers its first request as fast as the next.
        try:
            async with asyncio.timeout(_TOKENIZER_SECONDS):
                await self._tokenizers.of(pair.decode.worker)
        except TimeoutError:
            directory = pair.decode.worker.model_dir
            raise ModelFilesError(
                f"the tokenizer in {directory} cannot be loaded",
                why=f"reading it takes more than {_TOKENIZER_SECONDS:g} s",
                hint="Check that the file system is responsive.",
            ) from None
        return await probe(self._dispatcher, pair)

    async def close(self) -> None:
        """Finish what requests left to be done, then hang up."""
        await self._dispatcher.close()
        await self._channels.close()


def run(config: RouterConfig) -> int:
    """Serve until SIGTERM or SIGINT. Raises ConfigError where an address or the directory cannot be used."""
    logs.set_up("router", config.log_level)
    if config.die_with_parent:
        die_with_parent()
    if bool(config.prefill) != bool(config.decode):
        given, missing = ("--prefill", "--decode") if config.prefill else ("--decode", "--prefill")
        raise ConfigError(f"{given} needs {missing}", hint="Pass both flags for vLLM, or neither for reference workers.")
    asyncio.run(_front_engines(config) if config.prefill else _serve(config))
    return 0


class _Server(uvicorn.Server):
    """Leaves signals to us: uvicorn would send itself the caught one again at the end, and the exit status would be it.

    And sleeps: uvicorn would look ten times a second whether to end.
    """

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._stopped = asyncio.Event()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop)
        yield

    async def main_loop(self) -> None:
        while not await self.on_tick(0):  # renews the date header
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_TICK_SECONDS):
                    await self._stopped.wait()

    def _stop(self) -> None:
        """New connections are refused from now on; a second signal ends what still runs, too."""
        if self.should_exit:
            self.force_exit = True
            for task in self.server_state.tasks:
                task.cancel()
        self.should_exit = True
        self._stopped.set()


async def _serve_http(application: Starlette, listener: socket.socket, stop_seconds: int) -> None:
    """Until a signal ends it, and what runs then has ended, or ``stop_seconds`` have passed."""
    options = uvicorn.Config(
        application,
        log_config=None,
        access_log=False,
        lifespan="off",
        server_header=False,
        timeout_keep_alive=_IDLE_SECONDS,
        timeout_graceful_shutdown=stop_seconds,
    )
    host, port = listener.getsockname()[:2]
    log.info("serving on http://%s:%s", host, port)
    server = _Server(options)
    await server.serve(sockets=[listener])
    if server.server_state.tasks:  # they were cancelled, and tell their clients so
        await asyncio.wait(server.server_state.tasks, timeout=_STOP_SECONDS)


async def _front_engines(config: RouterConfig) -> None:
    """Over vLLMs that run already: without a directory and daemons."""
    from kvferry.router.fronting import app as fronting  # its client is for this alone

    with _listen(config.host, config.port, config.request_timeout) as listener:
        async with fronting.serving(config) as application:
            await _serve_http(application, listener, config.stop_seconds)


async def _serve(config: RouterConfig) -> None:
    async with AsyncExitStack() as stack:
        directory = await _open_directory(config, stack)
        listener = _listen(config.host, config.port, config.request_timeout)
        stack.callback(listener.close)
        router = Router(config, directory)
        stack.push_async_callback(router.close)
        watching = asyncio.create_task(router.watch_cluster())
        try:
            serving = asyncio.create_task(_serve_http(router.application, listener, config.stop_seconds))
            await asyncio.wait({serving, watching}, return_when=asyncio.FIRST_COMPLETED)
            if watching.done():
                watching.result()  # it ends by a defect only
            await serving
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)


async def _open_directory(config: RouterConfig, stack: AsyncExitStack) -> Directory:
    if config.directory != "embedded":
        if "://" not in config.directory:
            raise ConfigError(f"--directory {redact(config.directory)!r} is not valid", hint="Use embedded or redis://…")
        from kvferry.kvstore.redis_directory import RedisDirectory  # its client is an extra

        shared = RedisDirectory(config.directory)
        stack.push_async_callback(shared.close)
        return shared
    directory = EmbeddedDirectory(SystemClock())
    server = await rpc.new_server([DirectoryService(directory).handlers()])
    target = rpc.bind(server, config.directory_listen)
    await server.start()
    stack.push_async_callback(server.stop, _STOP_SECONDS)
    log.info("directory on %s", target)
    return directory


def _listen(host: str, port: int, silent_seconds: float) -> socket.socket:
    """Connections whose client has taken nothing of what waits for it for so long are ended: their requests are over by then.

    They pass on each event at once. Asyncio sees to that only where a socket names its protocol, which these do not, and then a
    stream's first event waits 40 ms for the client to acknowledge the headers.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        if not 0 <= port < 1 << 16:
            raise OSError(errno.EINVAL, "the port must be between 0 and 65535")
        listener = socket.create_server((host, port), family=family, backlog=1024)
        milliseconds = max(1, int(min(silent_seconds * 1e3, _MOST_MILLISECONDS)))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)  # connections inherit both
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return listener
    except OSError as error:
        why = error.strerror or str(error)
        raise ConfigError(f"cannot listen on {host}:{port}", why=why, hint="Choose another --port or --host.") from error
