"""Assembles one pool of a sidecar from its memory, node, tiers, RPC handlers and background tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Any

from kvferry.clock import SystemClock
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError, PeerUnavailableError, Stage, Where
from kvferry.handoff import DataEndpoint
from kvferry.kvstore.arena import Arena
from kvferry.kvstore.daemon.attachment.device_socket import DeviceSocket
from kvferry.kvstore.daemon.attachment.evictions import EvictionFeed
from kvferry.kvstore.daemon.attachment.memory_socket import MemorySocket
from kvferry.kvstore.daemon.attachment.socket_dir import SocketDir
from kvferry.kvstore.daemon.handoff.outgoing import OutgoingTransfers
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.kvstore.daemon.membership.drain import Drain
from kvferry.kvstore.daemon.membership.reporter import Reporter
from kvferry.kvstore.daemon.pools.memory import PoolMemory
from kvferry.kvstore.daemon.pools.node import Node
from kvferry.kvstore.daemon.replication.fetcher import Fetcher
from kvferry.kvstore.daemon.replication.migration import Migration, MigrationReceiver
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.rpc.blocks import BlocksService
from kvferry.kvstore.daemon.rpc.client import ClientService
from kvferry.kvstore.daemon.rpc.services import AttachmentService, DrainService, PeerService, RouterService
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.restorer import Restorer, Source
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.disk.files import DiskFolder
from kvferry.proto.codec import rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import Incarnation, NodeAddress, NodeId

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier


__all__ = ["Handlers", "Pool", "SharedResources"]

Handlers = Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]


@dataclass(frozen=True, slots=True)
class SharedResources:
    """What all pools of a sidecar share. ``data_address`` is the advertised HOST:PORT of the data port."""

    incarnation: Incarnation
    data_address: str
    directory: Directory
    channels: Channels


class Pool:
    """One arena and its services. The cluster sees it as a node, and one worker can attach through its socket directory.

    ``config`` has the pool's own node name and tiers. Resources are released when ``stack`` is closed.
    """

    def __init__(
        self,
        config: DaemonConfig,
        shared: SharedResources,
        sockets: SocketDir,
        memory: PoolMemory,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        self.sockets = sockets
        self._shared = shared
        self._memory = memory
        self._memory_socket = stack.enter_context(contextlib.closing(MemorySocket(sockets.memory, memory.arena)))
        address = NodeAddress(NodeId(config.node), shared.incarnation)
        self.node: Node = Node(
            address,
            DataEndpoint(host=_read_host_id(), unix=str(sockets.data), tcp=shared.data_address),
            memory.arena.size,
            OutgoingTransfers(address, SystemClock()),
            lambda layout, fingerprint, settled: memory.open_generation(self.node, layout, fingerprint, settled),
        )
        node = self.node
        stack.push_async_callback(node.close)
        self._device_socket = stack.enter_context(contextlib.closing(DeviceSocket(sockets.device, node, memory)))
        self._announcer = Announcer(shared.directory, node.describe)
        node.changed = self._announcer.changed
        self.migration = Migration(node, shared.directory, SystemRandom())
        self._replicator = Replicator(node, shared.directory, SystemRandom())
        self._disk: DiskTier | None = None
        self._objects: ObjectTier | None = None
        if config.disk_dir is not None:
            self._disk = DiskTier(node, memory.arena.array, DiskFolder(config.disk_dir), config.disk_bytes, config.disk_write)
            stack.push_async_callback(self._disk.close)
            node.disk, node.disk_error = self._disk.use, self._disk.describe_failure
        if config.object_url:
            self._objects = _open_object_tier(config.object_url, node, memory.arena)
            stack.push_async_callback(self._objects.close)
            node.objects = self._objects.use
        self._get_contents = self._disk.stored if self._disk else lambda: node.store_or_none

    def allow_growth(self) -> None:
        """Let the arena grow to the size of an engine's KV cache, unless a tier holds a view of it."""
        if self._disk is None and self._objects is None:
            self.node.grow = self._grow

    def build_daemon_handlers(self, drain: Drain) -> Handlers:
        """Return the pool's DaemonService."""
        node, directory = self.node, self._shared.directory
        services = (
            RouterService(node),
            BlocksService(node, self._disk, self._objects),
            DrainService(drain, MigrationReceiver(node, directory)),
            PeerService(ReadServer(node, self._replicator, self._disk), Fetcher(node, directory), self._replicator),
        )
        return [handler for service in services for handler in service.handlers()]

    def build_attachment_handlers(self) -> Handlers:
        """Return the pool's AttachmentService."""
        peers = PeerReader(self.node, self._shared.directory, self._shared.channels, SystemClock(), SystemRandom())
        sources: list[Source] = [source for source in (self._disk, peers, self._objects) if source is not None]
        restorer = Restorer(self.node, sources, self._disk)
        return [
            *AttachmentService(self.node, restorer, EvictionFeed(self._get_contents)).handlers(),
            *ClientService(self.node, restorer, self._shared.channels).handlers(),
        ]

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        reporter = Reporter(self._shared.directory, self.node.address, self._get_contents)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._memory_socket.run(self.node.doorbell))
            group.create_task(self._device_socket.run())
            group.create_task(self.node.sweep())
            for part in (self._announcer, reporter, self.node.lookups, self._replicator, self._disk, self._objects):
                if part is not None:
                    group.create_task(part.run())

    async def leave(self) -> None:
        """End the worker's session and withdraw from the directory. Call this after :meth:`run` has ended."""
        where = Where(stage=Stage.ATTACH, peer=str(self.node.address))
        self.node.end(
            PeerUnavailableError("the daemon ended the session", where=where, why="it is stopping", hint="Attach again.")
        )
        await self._announcer.withdraw()

    def _grow(self, nbytes: int) -> int:
        size = self._memory.grow(nbytes)
        self._memory_socket.arena = self._memory.arena
        return size


def _open_object_tier(url: str, node: Node, arena: Arena) -> ObjectTier:
    """Open the object tier. Raises ConfigError if the URL is invalid or obstore is not installed."""
    try:
        from kvferry.kvstore.daemon.tiers.objects import ObjectTier  # optional dependency
        from kvferry.kvstore.objects.bucket import Bucket
    except ModuleNotFoundError as error:
        raise ConfigError(
            "--object-url needs the obstore package", why=str(error), hint="Install it: pip install 'kvferry[object]'."
        ) from error
    return ObjectTier(node, arena.array, Bucket(url, SystemClock()), SystemClock())


def _read_host_id() -> str:
    """Return an ID that all processes of this host share, including those in containers."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
