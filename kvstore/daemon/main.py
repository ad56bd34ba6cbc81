"""``kvferry daemon``: takes the memory, opens the sockets, serves until it is told to stop, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
import resource
import secrets
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from kvferry import logs
from kvferry.clock import SystemClock
from kvferry.config import DaemonConfig, PathPolicy, require_reachable
from kvferry.errors import ConfigError, KvferryError, PeerUnavailableError, Stage, Where
from kvferry.handoff import DataEndpoint
from kvferry.keys import Fingerprint
from kvferry.kvstore.arena import Arena, create_arena
from kvferry.kvstore.daemon.attachment.evictions import EvictionFeed
from kvferry.kvstore.daemon.attachment.memory_socket import MemorySocket
from kvferry.kvstore.daemon.attachment.socket_dir import SocketDir
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.handoff.outgoing import OutgoingTransfers
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.kvstore.daemon.membership.directory_client import open_directory
from kvferry.kvstore.daemon.membership.drain import Drain
from kvferry.kvstore.daemon.membership.reporter import Reporter
from kvferry.kvstore.daemon.pools.generation import PoolGeneration
from kvferry.kvstore.daemon.pools.node import GenerationFactory, Node
from kvferry.kvstore.daemon.pools.store import GrantNumbers, Store
from kvferry.kvstore.daemon.replication.fetcher import Fetcher
from kvferry.kvstore.daemon.replication.migration import Migration, MigrationReceiver
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.rpc.blocks import BlocksService
from kvferry.kvstore.daemon.rpc.services import AttachmentService, DrainService, PeerService, RouterService
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.restorer import Restorer, Source
from kvferry.kvstore.disk.files import DiskFolder
from kvferry.kvstore.eviction import policy_of
from kvferry.layout import Layout
from kvferry.lifeline import die_with_parent
from kvferry.node import Port
from kvferry.priority import go_first
from kvferry.proto.codec import rpc
from kvferry.proto.codec.channels import Channels
from kvferry.refusals import Refusals
from kvferry.transfer.checksummer import Checksummer
from kvferry.transfer.engine import Engine
from kvferry.transfer.paths import transports
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transports.tcp import TcpOptions
from kvferry.transfer.verbs.adapters import allowed_ports
from kvferry.transfer.verbs.device import Port as RdmaPort
from kvferry.transfer.wire import Identity
from kvferry.types import GrantId, Incarnation, NodeAddress, NodeId
from kvferry.types import Path as DataPath

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

__all__ = ["run", "serve"]

log = logging.getLogger(__name__)

_STOP_SECONDS = 0.5
# Connections to neighbours whose blocks nobody has asked for are closed.
_IDLE_SECONDS = 300.0

Handlers = Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]


def run(config: DaemonConfig) -> int:
    """Serve until SIGTERM or SIGINT, or until drained. Raises a typed error, leaving nothing, where something cannot be had."""
    logs.set_up(f"daemon[{config.node}]", config.log_level)
    if config.die_with_parent:
        die_with_parent()
    go_first()
    os.umask(0o077)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # where a sandbox forbids it, fewer peers have room
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    asyncio.run(_serve_until_signalled(config))
    return 0


async def _serve_until_signalled(config: DaemonConfig) -> None:
    """A signal breaks off a start that is still under way, too."""
    stop, started = asyncio.Event(), asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    serving, stopping = asyncio.create_task(_serve_until(stop, started, config)), asyncio.create_task(stop.wait())
    await asyncio.wait((serving, stopping), return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if not started.is_set():
        serving.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await serving


async def _serve_until(stop: asyncio.Event, started: asyncio.Event, config: DaemonConfig) -> None:
    async with serve(config) as node:
        started.set()
        waiting = [asyncio.create_task(event.wait()) for event in (stop, node.drained)]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task in waiting:
            task.cancel()
        log.info("stopping")


@contextlib.asynccontextmanager
async def serve(config: DaemonConfig) -> AsyncIterator[Node]:
    """A daemon that serves inside this context. Raises as :func:`run` does."""
    require_reachable("--listen", config.listen, config.advertise)
    require_reachable("--data-listen", config.data_listen, config.data_advertise)
    address = NodeAddress(NodeId(config.node), Incarnation(secrets.token_hex(8)))
    async with contextlib.AsyncExitStack() as stack:
        sockets = stack.enter_context(contextlib.closing(SocketDir(config.socket_dir)))
        arena = await in_own_thread(lambda: create_arena(config.pool_bytes, config.arena_dir))  # zeroes all of it
        stack.callback(arena.close)
        data_port = stack.enter_context(contextlib.closing(DataPort(config.data_listen, config.data_advertise)))
        memory = stack.enter_context(contextlib.closing(MemorySocket(sockets.memory, arena)))
        directory = open_directory(config.directory)
        _warn_if_hidden(config)
        stack.push_async_callback(directory.close)
        host = _host_id()
        ports = await in_own_thread(lambda: allowed_ports(config.path, arena.array))  # pins all of it
        refusals = Refusals()
        node = Node(
            address=address,
            endpoint=DataEndpoint(host=host, unix=str(sockets.data), tcp=data_port.advertised),
            arena_bytes=arena.size,
            pushes=OutgoingTransfers(address, SystemClock()),
            new_life=_lives(config, address, host, arena, ports, sockets.data, data_port.listen, refusals),
            refusals=refusals,
        )
        announcer = Announcer(directory, node.describe)
        node.changed = announcer.changed
        stack.push_async_callback(node.close)
        drain = Drain(node, Migration(node, directory, SystemRandom()), SystemClock())
        disk = None
        if config.disk_dir is not None:
            disk = DiskTier(node, arena.array, DiskFolder(config.disk_dir), config.disk_bytes, config.disk_write)
            stack.push_async_callback(disk.close)
            node.disk = disk.use
        stored = disk.stored if disk else lambda: node.store_or_none
        reporter = Reporter(directory, address, stored)
        channels = Channels(SystemClock(), _IDLE_SECONDS)
        stack.push_async_callback(channels.close)
        neighbours = PeerReader(node, directory, channels, SystemClock(), SystemRandom())
        replicas = Replicator(node, directory, SystemRandom())
        objects = [_object_tier(config.object_url, node, arena)] if config.object_url else []
        for tier in objects:
            stack.push_async_callback(tier.close)
            node.objects = tier.use
        public = (
            RouterService(node),
            BlocksService(node, disk),
            DrainService(drain, MigrationReceiver(node, directory)),
            PeerService(ReadServer(node, replicas, disk), Fetcher(node, directory), replicas),
        )
        public_handlers = [handler for service in public for handler in service.handlers()]
        sources: list[Source] = [neighbours, *objects]
        restoring = Restorer(node, [disk, *sources] if disk else sources)
        private = AttachmentService(node, restoring, EvictionFeed(stored)).handlers()
        await _open_servers(config, node, public_handlers, private, sockets.control, stack)
        log.info("%s", logs.shown(address=address, control=node.control, data=data_port.advertised, unix=sockets.path))
        async with asyncio.TaskGroup() as group:  # one that breaks ends the daemon
            tiers = [tier.run() for tier in ([disk] if disk else []) + objects]
            own = (node.sweep(), node.lookups.run(), drain.run(), replicas.run())
            running = (announcer.run(), reporter.run(), memory.run(node.doorbell), *own, *tiers)
            tasks = [group.create_task(task) for task in running]
            yield node
            for task in tasks:
                task.cancel()
        where = Where(stage=Stage.ATTACH, peer=str(address))
        node.end(PeerUnavailableError("the daemon ends the attachment", where=where, why="it is stopping", hint="Attach again."))
        await announcer.withdraw()


def _object_tier(url: str, node: Node, arena: Arena) -> ObjectTier:
    """Raises ConfigError where ``url`` is no object store's, or the library is missing."""
    try:
        from kvferry.kvstore.daemon.tiers.objects import ObjectTier  # needs an extra that nothing else here does
        from kvferry.kvstore.objects.bucket import Bucket
    except ModuleNotFoundError as error:
        raise ConfigError(
            "--object-url needs the obstore package", why=str(error), hint="Install it: pip install 'kvferry[object]'."
        ) from error
    return ObjectTier(node, arena.array, Bucket(url, SystemClock()), SystemClock())


def _reached(policy: PathPolicy, ports: Sequence[RdmaPort], arena: Arena) -> tuple[Regions, int]:
    """The arena as peers reach it: by the RDMA ``ports`` too, unless those fail and there are other paths."""
    try:
        return _registered(ports, arena)
    except KvferryError as error:
        if not ports or policy.paths == (DataPath.RDMA,):
            raise
        log.warning("pages do not travel by RDMA any more %s", logs.shown(error=error))
    return _registered((), arena)


def _registered(ports: Sequence[RdmaPort], arena: Arena) -> tuple[Regions, int]:
    with contextlib.ExitStack() as stack:
        regions = stack.enter_context(contextlib.closing(Regions(ports=ports)))
        pool = regions.register(arena.array, arena.fd, readable=False)  # no peer has a reason to read yet
        stack.pop_all()
        return regions, pool


def _lives(
    config: DaemonConfig,
    address: NodeAddress,
    host: str,
    arena: Arena,
    ports: Sequence[RdmaPort],
    unix: Path,
    tcp: str,
    refusals: Refusals,
) -> GenerationFactory:
    """How a pool's life over ``arena`` is made."""
    clock = SystemClock()
    chance = SystemRandom()
    numbers = GrantNumbers(chance)
    weights = {each.namespace: each.weight for each in config.bandwidth}
    sources = tuple(source.strip() for source in config.data_from.split(",") if source.strip())
    tcp_options = TcpOptions(config.streams, sources)

    def new_life(layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]) -> PoolGeneration:
        with contextlib.ExitStack() as stack:
            regions, pool = _reached(config.path, ports, arena)
            stack.callback(regions.close)
            checks = Checksummer(layout, regions, pool)
            policy = policy_of(config.eviction, layout.blocks, config.ttl, layout.block_tokens)
            quotas = {quota.namespace: quota.blocks(layout) for quota in config.quota}
            store = Store(
                layout, fingerprint, numbers, clock, regions.endpoint, pool, settled, config.verify, checks, policy, quotas
            )
            paths = transports(Identity(address, layout, fingerprint), regions, clock, tcp_options)
            engine = Engine(address, layout, paths, config.path, host, clock, chance, checks=checks, weights=weights)
            stack.callback(engine.close)
            receiver = Receiver(address, fingerprint, layout, regions, store, unix, tcp, refusals, config.verify)
            stack.pop_all()
            return PoolGeneration(regions, store, engine, receiver)

    return new_life


async def _open_servers(
    config: DaemonConfig, node: Node, public: Handlers, private: Handlers, control: Path, stack: contextlib.AsyncExitStack
) -> None:
    """Serve ``public`` on TCP, and the worker on the unix socket ``control``, until ``stack`` is closed."""
    others = await rpc.new_server([public], node.refusals.at(Port.CONTROL))
    worker = await rpc.new_server([private])
    node.control = rpc.bind(others, config.listen, config.advertise)
    rpc.bind(worker, f"unix:{control}")
    for server in (others, worker):
        await server.start()
        stack.push_async_callback(server.stop, _STOP_SECONDS)


def _host_id() -> str:
    """Equal for all processes of one running machine. Containers share it; whether they share sockets, connecting tells."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _warn_if_hidden(config: DaemonConfig) -> None:
    """Other machines may find this daemon in the directory, and cannot reach it."""
    told = config.advertise or config.listen
    if _is_local(told) and not _is_local(config.directory):
        log.warning(
            "only this machine can reach the daemon, and its directory is elsewhere: %s. Others need --listen and --data-listen.",
            logs.shown(control=told),
        )


def _is_local(address: str) -> bool:
    """Whether a unix socket, HOST:PORT or a URL of these names no other machine. Of several hosts the first one counts."""
    if address.startswith("unix:"):
        return True
    try:
        host = urlsplit(address if "://" in address else f"//{address}").hostname
        return host in (None, "localhost") or ipaddress.ip_address(host).is_loopback
    except ValueError:  # another name
        return False
