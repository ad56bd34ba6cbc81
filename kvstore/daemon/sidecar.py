"""The sidecar, which runs all memory pools of one engine on this host. They share its addresses and drain together.

The primary pool exists from the start. Workers add further pools with the RPCs OpenRank and OpenPool, each for a
:class:`~.identity.Purpose` that decides how the sidecar treats it. ``attachment/opener.py`` chooses those pools.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Any

from kvferry.clock import SystemClock
from kvferry.common import logs, open_files
from kvferry.common.protocol.pool_lists import ListPools, PoolList, build_pool_list
from kvferry.common.supervisor import describe_failures
from kvferry.common.values import name_list
from kvferry.common.waiting import shield
from kvferry.config import DEFAULT_POOL_BYTES, DaemonConfig
from kvferry.config.common import AUTO_SIZE
from kvferry.control import Empty, OpenRank
from kvferry.errors import KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.handoff import DataEndpoint, HandoffReport, Ticket
from kvferry.kvstore.daemon.attachment.opener import PoolOpener, PoolSpec, choose_disk_bytes, configure_transfer_pool
from kvferry.kvstore.daemon.attachment.refusals import AttachRefusals
from kvferry.kvstore.daemon.attachment.sockets import DeviceSocket, MemorySocket, OfferSocket, SocketDir
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.erasing.history import erase_history
from kvferry.kvstore.daemon.erasing.memory import FreeMemory
from kvferry.kvstore.daemon.erasing.service import OrderService
from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.kvstore.daemon.handoff.data_port import DataPort
from kvferry.kvstore.daemon.handoff.pulls import OnSent, PullAnswer, StorePull
from kvferry.kvstore.daemon.identity import PRIMARY, PoolId, Purpose
from kvferry.kvstore.daemon.links.ahead import connect_ahead
from kvferry.kvstore.daemon.links.prober import Prober
from kvferry.kvstore.daemon.links.service import LinkService
from kvferry.kvstore.daemon.membership.directory_client import open_directory
from kvferry.kvstore.daemon.monitoring.exporter import Exporter
from kvferry.kvstore.daemon.monitoring.rdma_fallbacks import RdmaFallbacks
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.memory import PoolMemory
from kvferry.kvstore.daemon.replication.drain import Drain
from kvferry.kvstore.daemon.replication.hand_over import HandOver
from kvferry.kvstore.daemon.rpc.cache import CACHE_METHODS
from kvferry.kvstore.daemon.rpc.connector import ConnectorService
from kvferry.kvstore.daemon.rpc.services import PoolServices, with_low_priority
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.drives import find_hung
from kvferry.kvstore.daemon.tiers.opening import open_bucket_floors, open_tiers
from kvferry.kvstore.daemon.tiers.unopened_disks import UnopenedDisks
from kvferry.kvstore.directory import Directory, EmbeddedDirectory
from kvferry.kvstore.machine_memory import available_memory, free_huge_pages
from kvferry.kvstore.progress import Progress
from kvferry.kvstore.socket_paths import resolve_socket_dir
from kvferry.node import NodeInfo, Port
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels, keep_closing_idle
from kvferry.proto.codec.framed import serve_framed
from kvferry.transfer.fabric.stalls import StallWatch
from kvferry.transfer.send.rate_limit import RateLimiter
from kvferry.transfer.transport import TrafficClass
from kvferry.transfer.verbs.adapters import find_expected_ports
from kvferry.types import Incarnation, NodeAddress, NodeId

log = logging.getLogger(__name__)

_STOP_SECONDS = 0.5
# At shutdown, the disk and object tiers must show progress in writing cached blocks this often. A client or engine that started
# its own sidecar kills it after twice this long without progress, which leaves time for the rest of the shutdown.
_FLUSH_SECONDS = 5.0
# A gRPC channel to a peer is closed this long after its last call.
_IDLE_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class _Pool:
    """A pool with its RPC services and sockets. ``loops`` are its background tasks, each of which runs until cancelled."""

    node: BasePool
    services: PoolServices
    sockets: SocketDir
    loops: list[Callable[[], Coroutine[Any, Any, None]]]
    release_arena: Callable[[], Awaitable[None]]


class Sidecar:
    """Owns a sidecar's pools, listeners and background tasks, which serve within the context :meth:`running`.

    Closing ``stack`` afterwards releases all resources. ``is_hurried`` returns whether a shutdown must not wait any longer for
    peers, or for the disk and object tiers. Event loop only.
    """

    def __init__(self, config: DaemonConfig, stack: AsyncExitStack, is_hurried: Callable[[], bool] = lambda: False) -> None:
        self._config = config
        self._stack = stack
        self._pools: dict[PoolId, _Pool] = {}
        self._nodes: dict[PoolId, BasePool] = {}
        self._handlers: dict[str, dict[str, rpc.Handler]] = {}  # The handlers of DaemonService, by pool and method.
        self._servers = AsyncExitStack()
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._refusals = AttachRefusals(self._announce)
        self._data_port = stack.enter_context(closing(DataPort(config.data_listen, config.data_advertise)))
        self._directory: Directory = EmbeddedDirectory(SystemClock())
        if config.directory:
            self._directory = remote = open_directory(config.directory)
            stack.push_async_callback(remote.close)
        self._channels = Channels(SystemClock(), _IDLE_SECONDS)
        stack.push_async_callback(self._channels.close)
        # The boot ID identifies the host, because all containers on one host see the same value.
        self._host = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        self._incarnation = Incarnation(secrets.token_hex(8))
        self._order = Order(SystemClock())
        address = NodeAddress(NodeId(config.node), self._incarnation)
        socket_dir = resolve_socket_dir(config.socket_dir)
        self._ordering = OrderService(self._order, address, self._directory, self._channels, socket_dir, config.disk_dir)
        self._bucket = open_bucket_floors(config.object_url, self._order, str(address)) if config.object_url else None
        self._stalls = StallWatch(name_list(config.data_from), self._announce)
        self._connector = ConnectorService(
            self._channels,
            self._data_port,
            f"handoffs-{self._incarnation}",
            config.role,
            self._stalls,
            self._serve_pull,
            self._announce,
        )
        stack.push_async_callback(self._connector.close)
        limiter = RateLimiter(config.max_send_rate) if config.max_send_rate else None
        self._fabric = FabricMonitor(self._data_port.bound_host, limiter)
        self._progress = Progress(config.socket_dir)
        self._exporter = Exporter(self._progress.describe, self._is_waiting_for_rdma)
        self._exporter.add_fabric(self._fabric)
        self._links = LinkService(config)
        self._fallbacks = RdmaFallbacks(config.path, find_expected_ports(config.rdma), SystemClock())
        self._opener = PoolOpener(
            config,
            self._nodes,
            self._refusals,
            self._progress,
            self._bucket,
            ensure=self._ensure_pool,
            register=self._register_rank,
            release_primary_arena=self._release_primary_arena,
            is_running=lambda: bool(self._tasks),
        )
        self._drain: Drain
        self._is_hurried = is_hurried
        self._hand_over = HandOver(self._progress, is_hurried)
        self.hands_over = True
        """Whether peers take over the stores' blocks at the shutdown."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[BasePool]:
        """Open the sidecar's first pool and the listeners, and yield that pool."""
        config = self._config
        async with self._servers:
            # Serve /health first, so that a liveness probe does not kill a sidecar that is allocating a large pool.
            if config.metrics_listen:
                await self._servers.enter_async_context(self._exporter.serving(config.metrics_listen))
            primary = await self._create_pool(PoolSpec(PRIMARY, configure_transfer_pool(config)))
            _warn_if_store_cannot_fit(config)
            node = primary.node
            self._drain = Drain(node, SystemClock(), self._connector.count_requests)
            create_prober = partial(Prober, config, self._data_port, self._fabric, self._links.list_ports)
            prober = create_prober(address=node.address, endpoint=node.endpoint, refusals=node.refusals, stalls=self._stalls)
            self._servers.push_async_callback(prober.close)
            methods = [method for method, _ in await self._serve_pool(PRIMARY, primary)]
            routed = [(method, partial(self._dispatch, method.method)) for method in (*methods, *CACHE_METHODS)]
            daemon: rpc.Handlers = [*routed, (api.LIST_POOLS, self._list_pools)]
            services: list[rpc.Handlers] = [daemon, self._connector.inbound_handlers(), self._links.build_handlers(prober)]
            max_connections = open_files.count_control_connections()
            server = await rpc.new_server(services, node.refusals.at(Port.CONTROL), max_connections=max_connections)
            node.control = rpc.bind(server, config.listen, config.advertise, flag="--listen")
            self._ordering.exchange.control = node.control
            await server.start()
            self._servers.push_async_callback(rpc.stop, server, _STOP_SECONDS)
            fields = logs.shown(address=node.address, control=node.control, data=node.endpoint.tcp, unix=primary.sockets.path)
            log.info("ready for an engine to attach: %s", fields)
            async with self._group:
                self._spawn(*primary.loops, self._drain.run, partial(self._links.run, prober), self._fabric.run)
                self._spawn(self._ordering.run, self._stalls.run, partial(keep_closing_idle, self._channels, _IDLE_SECONDS / 8))
                if self._bucket is not None:
                    self._spawn(self._bucket.run)
                if config.disk_dir:
                    self._spawn(UnopenedDisks(self._order, config.disk_dir, self._list_opened_dirs).run)
                self._spawn(partial(self._data_port.run, lambda: list(self._nodes.values())))
                if config.directory:
                    self._spawn(partial(connect_ahead, self._directory, self._connector, node.address))
                yield node
                await self._flush()
                for task in self._tasks:
                    task.cancel()
                self._tasks.clear()
            await asyncio.gather(*(pool.services.leave() for pool in self._pools.values()))

    async def _flush(self) -> None:
        """Pass the cached blocks to peers, save those that the tiers lack, and save the order of puts and deletes."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(pool.services.flush(_FLUSH_SECONDS, self._extend_flush)) for pool in self._pools.values()]
            # An engine that has asked for the hand-over has also decided when it ends.
            if self.hands_over and not self._hand_over.has_begun and self._drain.count_left():
                tasks.append(group.create_task(self._hand_over.wait_for(self._drain.migrate())))
            _, unfinished = await asyncio.wait(tasks, timeout=_STOP_SECONDS)
            if unfinished:  # A supervisor may kill this process before the tiers have finished.
                await self._ordering.flush()
        await self._ordering.flush()

    async def _serve_hand_over(self, _: Empty, __: rpc.Call) -> Empty:
        flushes = (pool.services.flush(_FLUSH_SECONDS, is_last=False) for pool in self._pools.values())
        await self._hand_over.wait_for(self._drain.migrate(), *flushes)
        return Empty()

    def _extend_flush(self, progress: str) -> bool:
        """Report the progress of the tiers at shutdown, and return whether they may go on."""
        self._progress.report("flush", progress)
        return not self._is_hurried()

    def _list_opened_dirs(self) -> list[Path]:
        directories: list[Path] = []
        for pool in self._pools.values():
            if isinstance(pool.node, CachePool) and pool.node.disk is not None:
                directories += pool.node.disk.directories
        return directories

    def _is_moving_kv(self) -> bool:
        nodes = [pool.node for pool_id, pool in self._pools.items() if pool_id.purpose.holds_kv]
        return any(node.pushes.num_in_flight or node.incoming.is_busy for node in nodes)

    async def _ensure_pool(self, spec: PoolSpec) -> BasePool:
        pool_id = spec.id
        if pool_id not in self._pools:
            named = replace(spec.config, node=f"{spec.config.node}.{pool_id.name}")
            pool = await self._create_pool(replace(spec, config=named))
            if not self._tasks:  # The sidecar began to shut down while the pool's memory was being allocated.
                raise PeerUnavailableError(f"{self._config.node} is stopping", where=Where(stage=Stage.ATTACH))
            self._spawn(*pool.loops)
            if pool_id.purpose.holds_kv:
                self._drain.add(pool.node, pool.services.migration)
            await shield(self._serve_pool(pool_id, pool))
        return self._nodes[pool_id]

    async def _register_rank(self, request: OpenRank, pool_id: PoolId) -> None:
        pool = self._pools[pool_id]
        await self._connector.register(request, pool.node, pool.sockets.engine)

    async def _release_primary_arena(self) -> None:
        await self._pools[PRIMARY].release_arena()

    async def _create_pool(self, spec: PoolSpec) -> _Pool:
        config = spec.config
        name = spec.id.name
        purpose = spec.id.purpose
        is_primary = purpose is Purpose.PRIMARY
        async with AsyncExitStack() as stack:
            sockets = stack.enter_context(closing(SocketDir(resolve_socket_dir(config.socket_dir) / name)))
            memory = stack.enter_context(closing(await self._allocate(spec)))
            memory_socket = stack.enter_context(closing(MemorySocket(sockets.memory, memory.arena)))

            def grow(nbytes: int) -> int:
                try:
                    return memory.grow(nbytes)
                finally:
                    memory_socket.arena = memory.arena

            def shrink() -> int:
                try:
                    return memory.shrink()
                finally:
                    memory_socket.arena = memory.arena

            # A disk or object tier keeps a reference to the pool's memory, so a pool with one cannot grow or move to another NUMA
            # node.
            has_tiers = bool(config.disk_dir or config.object_url)
            can_grow = not (has_tiers or spec.is_sparse) and (config.grow_pool or self._config.pool_bytes == DEFAULT_POOL_BYTES)
            kind: Callable[..., BasePool] = BasePool if purpose.hands_off else CachePool
            if purpose is Purpose.STORE:
                kind = partial(kind, order=self._order)
            if has_tiers:
                hung = await find_hung(spec.disk_dirs)
                config = await choose_disk_bytes(config, spec.disk_dirs, hung)
                # The disks may still hold deleted data, so they must not open before its records are loaded.
                await self._ordering.storage.wait_until_loaded()
                arena = memory.arena.array
                opening = partial(open_tiers, config, arena, stack, disk_dirs=spec.disk_dirs, hung=hung, floors=self._bucket)
                kind = partial(kind, open_tiers=lambda pool: opening(state=pool.state, gate=pool.gate, costs=pool.costs))
            node: BasePool = kind(
                NodeAddress(NodeId(config.node), self._incarnation),
                DataEndpoint(host=self._host, unix=str(sockets.data), tcp=self._data_port.advertised),
                memory.arena.size,
                SystemClock(),
                lambda layout, fingerprint, settled: memory.open_generation(node, layout, fingerprint, settled),
                control="" if is_primary else rpc.with_route(self._nodes[PRIMARY].control, name),
                grow=grow if can_grow else None,
                place=lambda pci_address: grow if not has_tiers and memory.place(pci_address) else None,
                growth=memory.growth,
                annotate=self._annotate_primary if is_primary else partial(replace, sidecar=self._config.node),
                on_sent=self._count_sent,
                on_received=self._exporter.count_received,
            )
            stack.push_async_callback(node.close)
            node.stalls = self._stalls
            node.holds.max_retention_seconds = config.max_retention
            directory = self._directory if purpose.holds_kv else EmbeddedDirectory(SystemClock())
            services = PoolServices(node, directory, SystemRandom(), self._connector.send_pull)
            if purpose.holds_kv:
                services.on_attach = partial(self._refusals.record, name)
            pool = _Pool(node, services, sockets, [services.run], partial(node.release_arena, shrink, grow))
            pool.loops.append(partial(memory_socket.run, node.state, node.mappings))
            if purpose is Purpose.STORE and isinstance(node, CachePool):
                self._ordering.add_pool(node.gate)
                pool.loops.append(FreeMemory(node.state, self._order, node.leftovers).run)
            if memory.growth is not None:
                memory.growth.is_attached = lambda: node.state.session_or_none is not None
                memory.growth.on_change = self._announce
                pool.loops.append(memory.growth.run)
            if purpose.hands_off:
                device = stack.enter_context(closing(DeviceSocket(sockets.device, node, memory, self._data_port)))
                offers = stack.enter_context(closing(OfferSocket(sockets.offers, node)))
                pool.loops.extend((device.run, partial(offers.run, self._connector.open_channel)))
            pool.loops.append(partial(erase_history, self._order, node.lookups))
            self._pools[spec.id] = pool
            self._nodes[spec.id] = node
            self._exporter.add_pool(node)
            self._links.memories.append(memory)
            self._stack.push_async_exit(stack.pop_all())
        return pool

    async def _allocate(self, spec: PoolSpec) -> PoolMemory:
        config = spec.config
        rails = self._links.tcp_rails
        may_shrink = spec.id.purpose is Purpose.STORE and config.store_bytes == AUTO_SIZE
        create = partial(PoolMemory, config, config.pool_bytes, self._fabric, rails, self._progress, spec.nodes)
        allocation = in_own_thread(
            partial(create, may_shrink=may_shrink, is_sparse=spec.is_sparse, count_staging=self._count_staging_bytes)
        )
        try:
            return await shield(allocation)
        except asyncio.CancelledError:
            allocation.add_done_callback(lambda _: None if allocation.exception() else allocation.result().close())
            raise

    def _count_staging_bytes(self) -> int:
        """Return the memory of all pools but the stores. Thread-safe."""
        pools = self._pools.copy()
        return sum(pool.node.arena_bytes for pool_id, pool in pools.items() if pool_id.purpose is not Purpose.STORE)

    async def _serve_pool(self, pool_id: PoolId, pool: _Pool) -> rpc.Handlers:
        """Serve a pool's Unix sockets, register its DaemonService handlers under its name, and return those handlers."""
        handlers: rpc.Handlers = [
            *pool.services.build_daemon_handlers(self._drain),
            (api.SYNC_ORDER, self._ordering.exchange.serve),
            (api.DROP_VALUES, self._ordering.drop_values),
            (api.ERASE, self._ordering.erase),
            (api.LIST_ERASES, self._ordering.list_erases),
        ]
        attachment: rpc.Handlers = [
            *pool.services.build_attachment_handlers(),
            (api.OPEN_RANK, lambda request, _: self._opener.open_rank(request)),
            (api.OPEN_POOL, lambda request, _: self._opener.open_pool(request)),
            (api.REMOVE_VALUES, self._ordering.remove_values),
            (api.MIGRATE_STORES, self._serve_hand_over),
        ]
        if not pool_id.purpose.holds_kv:
            attachment = with_low_priority(attachment, self._is_moving_kv)
        self._handlers[pool_id.name] = {method.method: handler for method, handler in handlers}
        await self._servers.enter_async_context(serve_framed(pool.sockets.path, attachment))
        # Drain is also served on the Unix socket, for the engine container's preStop hook. So is the eviction of bad blocks.
        local = [(method, handler) for method, handler in handlers if method in (api.DRAIN, api.EVICT_PROMPT)]
        server = await rpc.new_server([attachment, local], is_local=True)
        rpc.bind(server, f"unix:{pool.sockets.control}")
        await server.start()
        self._servers.push_async_callback(rpc.stop, server, _STOP_SECONDS)
        return handlers

    async def _list_pools(self, request: ListPools, _: rpc.Call) -> PoolList:
        nodes = [pool.node for pool in self._pools.values() if pool.node.address.node in request.nodes]
        statuses = []
        for node in nodes:
            statuses.append(node.status())
            await asyncio.sleep(0)  # Yield between pools, so that reading their status does not delay hand-offs.
        return build_pool_list(request, statuses)

    def _dispatch(self, method: str, request: object, call: rpc.Call) -> object:
        """Pass a DaemonService call to the pool that the caller has addressed, as in ``HOST:PORT#POOL``."""
        handlers = self._handlers.get(call.route) or self._handlers.get(self._opener.shared_stores.get(call.route, "-"))
        if handlers is None:
            raise PeerUnavailableError(f"{self._config.node} has no pool {call.route!r}", why="its rank has not attached")
        if method not in handlers:
            raise ProtocolError(f"the pool {call.route!r} does not support {method}", why="it is not a store")
        return handlers[method](request, call)

    def _serve_pull(self, route: str, pull: StorePull, ticket: Ticket | None, on_sent: OnSent) -> Awaitable[PullAnswer]:
        """Pass a peer's pull to the pool that it has addressed."""
        name = route if route in self._handlers else self._opener.shared_stores.get(route)
        for pool_id, pool in self._pools.items():
            if pool_id.name == name:
                return pool.services.serve_pull(pull, ticket, on_sent, None if pool_id.purpose.holds_kv else self._is_moving_kv)
        raise PeerUnavailableError(f"{self._config.node} has no pool {route!r}", why="its rank has not attached")

    def _count_sent(self, traffic: TrafficClass, report: HandoffReport, error: KvferryError | None) -> None:
        self._exporter.count_sent(traffic, report, error)
        self._links.observe(traffic, report, error)
        if error is None:
            self._fallbacks.observe(report, is_handoff=traffic is TrafficClass.HANDOFF)

    def _is_waiting_for_rdma(self) -> bool:
        return self._fallbacks.is_waiting(has_ports=all(memory.ports for memory in self._links.memories))

    def _announce(self) -> None:
        self._nodes[PRIMARY].changed.set()

    def _annotate_primary(self, info: NodeInfo) -> NodeInfo:
        """Add sidecar-wide details to ``info``, the entry that the sidecar's first pool publishes in the directory service.

        These are the rack, and any reason why RDMA, the KV store or the engine is unusable.
        """
        config = self._config
        causes = [memory.adapters.explain() for memory in self._links.memories if not memory.ports]
        rdma_error = self._fallbacks.explain(has_ports=not causes, cause=max(causes, default=""))
        info = replace(info, rack=config.rack, rdma_error=rdma_error, attach_error=self._refusals.explain())
        info = replace(info, loop_error=describe_failures())
        shortages = [pool.node.growth.explain() for pool in self._pools.values() if pool.node.growth is not None]
        info = replace(info, unreachable_peers=self._connector.list_unreachable())
        info = replace(info, stalled_peers=self._stalls.list_stalled(), memory_error=next(filter(None, shortages), ""))
        return self._opener.describe_engine(info)

    def _spawn(self, *loops: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._tasks.update(self._group.create_task(run()) for run in loops)


def _warn_if_store_cannot_fit(config: DaemonConfig) -> None:
    """Warn at start-up if memory is too small for the store, which is allocated only when an engine attaches."""
    if config.store_bytes and config.arena_dir is None:
        memory = available_memory()
        huge = free_huge_pages()
        if config.store_bytes > max(memory.size, huge.free * huge.page_bytes):
            fields = logs.shown(store_bytes=config.store_bytes, available=memory.size, limit=memory.limit)
            log.warning("the memory that is free now cannot hold the store of even one rank, which will stay smaller: %s", fields)
