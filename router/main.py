"""The ``kvferry router`` process: its listener, its directory and its signal handling."""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import secrets
import signal
import socket
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

import uvloop

from kvferry.clock import SystemClock
from kvferry.common import logs, open_files, tracing
from kvferry.common.host_addresses import warn_if_local_name
from kvferry.common.lifeline import die_with_parent
from kvferry.common.listeners import open_listener
from kvferry.common.protocol.digest import hash_values
from kvferry.common.redact import redact
from kvferry.config import RouterConfig
from kvferry.control import Announce, Empty
from kvferry.errors import ConfigError
from kvferry.keys import BlockKey
from kvferry.kvstore.directory import Directory, EmbeddedDirectory, InventoryDigest, InventoryReport, Replica
from kvferry.node import NodeInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.directory import LIST_CHANGED_NODES, Listing
from kvferry.router.admin.control.search import find_replicas
from kvferry.router.admin.transports import create_grpc_handlers
from kvferry.router.api.auth import list_http_warnings
from kvferry.router.api.connections import count_max_requests
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.app import Router
from kvferry.router.credentials import RouterCredentials
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.process.allocator import keep_spare_memory
from kvferry.router.process.collector import collect_garbage
from kvferry.router.process.huge_pages import collapse_heap
from kvferry.router.shared.saved import SavedTopics
from kvferry.security.state import StateDirectory
from kvferry.types import NodeAddress

log = logging.getLogger(__name__)

_STOP_SECONDS = 1
_MAX_USER_TIMEOUT_MS = 2**31 - 1
# With Python's default, most collections would only traverse requests that are about to end.
MAX_YOUNG_OBJECTS = 10_000


class DirectoryService:
    """Serves the embedded directory to daemons over gRPC."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        # Versions start at random, so that a caller's version from before a restart matches none.
        self._listing = Listing((), 1 + secrets.randbits(62))

    def handlers(self) -> list[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        """Return the handlers for :func:`kvferry.proto.codec.rpc.new_server`."""
        return [
            (api.ANNOUNCE, self.announce),
            (api.WITHDRAW, self.withdraw),
            (LIST_CHANGED_NODES, self._list_changed_nodes),
            (api.REPORT_INVENTORY, self.report),
            (api.LOCATE, self.locate),
            (api.LOCATE_IN_TURN, self.locate),
            (api.LOCATE_EACH, lambda keys, _: self._directory.locate_each(keys)),
        ]

    async def announce(self, request: Announce, _: rpc.Call) -> Empty:
        await self._directory.announce(request.node, request.ttl_seconds)
        return Empty()

    async def withdraw(self, address: NodeAddress, _: rpc.Call) -> Empty:
        await self._directory.withdraw(address)
        return Empty()

    async def nodes(self, _: Empty, __: rpc.Call) -> tuple[NodeInfo, ...]:
        return await self._directory.nodes()

    async def _list_changed_nodes(self, known_version: int, call: rpc.Call) -> Listing:
        nodes = await self.nodes(Empty(), call)
        if nodes is not self._listing.nodes:
            self._listing = Listing(nodes, self._listing.version + 1)
        listing = self._listing
        changed = () if known_version == listing.version else listing.nodes
        return Listing(changed, listing.version, is_incomplete=not await self._directory.is_complete())

    async def report(self, report: InventoryReport, _: rpc.Call) -> InventoryDigest:
        return await self._directory.report(report)

    async def locate(self, keys: Sequence[BlockKey] | str, _: rpc.Call) -> tuple[Replica, ...]:
        if isinstance(keys, str):
            return await find_replicas(await self._directory.nodes(), keys)
        return await self._directory.locate(keys)


def run(config: RouterConfig) -> int:
    """Serve until SIGTERM or SIGINT. Raises ConfigError if an address or the directory cannot be used."""
    logs.set_up("router", config.log_level, config.log_format)
    tracing.set_up("kvferry-router")
    if config.die_with_parent:
        die_with_parent()
    open_files.raise_limit()
    if bool(config.prefill) != bool(config.decode):
        given, missing = ("--prefill", "--decode") if config.prefill else ("--decode", "--prefill")
        raise ConfigError(f"{given} needs {missing}", hint="Pass both flags, or neither if sidecars announce the instances.")
    for warning in list_http_warnings(config):
        log.warning("%s", warning)
    uvloop.run(_serve(config))
    return 0


async def _serve(config: RouterConfig) -> None:
    async with AsyncExitStack() as stack:
        credentials = RouterCredentials(config, stack)
        await credentials.start()
        directory = await _open_directory(config, stack)
        listener = stack.enter_context(_listen(config.host, config.port, get_idle_seconds(config)))
        router = Router(config, directory, credentials.keys)
        stack.push_async_callback(router.close)
        router.cluster.has_new_directory = isinstance(directory, EmbeddedDirectory) and not config.prefill
        if saved := _locate_orders(config):
            router.restore_orders(saved)
        router.cluster.gate.max_open = count_max_requests()
        log.info("the open-file limit allows %d concurrent requests", count_max_requests())
        log.info("placement is %s", config.placement_plugin or config.placement.value)
        await _serve_admin(router, config, stack)
        credentials.announce(listener)
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, router.stop)
        gc.freeze()  # A full collection would otherwise stop all requests to traverse every module.
        collapse_heap()
        keep_spare_memory()
        gc.set_threshold(MAX_YOUNG_OBJECTS)
        stack.callback(asyncio.create_task(collect_garbage()).cancel)
        await router.serve(listener)


def _locate_orders(config: RouterConfig) -> SavedTopics | None:
    """Return where the router saves its orders, or None if Redis keeps them or there is no state directory.

    A user's routers on one host share that directory, so the addresses by which each finds its instances name its files.
    """
    if "://" in config.directory or (config.directory_listen.endswith(":0") and not config.prefill):
        return None
    try:
        state = StateDirectory.locate()
    except ConfigError:
        return None
    fleet = hash_values(config.directory_listen, *sorted(config.prefill), *sorted(config.decode))
    return SavedTopics(state, f"orders-{fleet[:12]}")


async def _serve_admin(router: Router, config: RouterConfig, stack: AsyncExitStack) -> None:
    """Serve the admin API over gRPC. Only --mtls-dir comes with a certificate for its clients. Otherwise they send a key."""
    server = await rpc.new_server([create_grpc_handlers(router.admin, router.authenticator)])
    router.admin.grpc_address = rpc.bind(server, config.admin_listen, flag="--admin-listen", checks_keys=config.mtls_dir is None)
    await server.start()
    stack.push_async_callback(rpc.stop, server, _STOP_SECONDS)
    log.info("admin API on %s", router.admin.grpc_address)


async def _open_directory(config: RouterConfig, stack: AsyncExitStack) -> Directory:
    # A router over vLLM may inherit a daemon's HOST:PORT from KVFERRY_DIRECTORY, and ignores it.
    if config.directory != "embedded" and "://" not in config.directory and not config.prefill:
        raise ConfigError(f"--directory {redact(config.directory)!r} is not valid", hint="Use embedded or redis://…")
    if "://" in config.directory:
        from kvferry.kvstore.directory.redis_url import require_protected_redis
        from kvferry.kvstore.redis_directory import RedisDirectory  # The Redis client is an optional dependency.

        shared = RedisDirectory(config.directory)
        stack.push_async_callback(shared.close)
        require_protected_redis(config.directory)
        return shared
    clock = RunningClock(SystemClock())  # Sidecars cannot renew their entries while the router does not run.
    stack.callback(asyncio.create_task(clock.run()).cancel)
    directory = EmbeddedDirectory(clock)
    server = await rpc.new_server([DirectoryService(directory).handlers()])
    target = rpc.bind(server, config.directory_listen, flag="--directory-listen")
    await server.start()
    stack.push_async_callback(rpc.stop, server, _STOP_SECONDS)
    log.info("directory on %s", target)
    return directory


def _listen(host: str, port: int, silent_seconds: float) -> socket.socket:
    """Open the HTTP listener. The kernel drops a connection whose client accepts no pending data for ``silent_seconds``.

    Without TCP_NODELAY, the first event of a stream would wait 40 ms for the client to acknowledge the headers.
    """
    warn_if_local_name(host, "--host")
    try:
        if not 0 <= port < 1 << 16:
            raise OSError(errno.EINVAL, "the port must be between 0 and 65535")
        listener = open_listener(host, port, backlog=1024)
        milliseconds = max(1, int(min(silent_seconds * 1e3, _MAX_USER_TIMEOUT_MS)))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)  # connections inherit both
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return listener
    except OSError as error:
        why = error.strerror or str(error)
        raise ConfigError(f"cannot listen on {host}:{port}", why=why, hint="Choose another --port or --host.") from error
