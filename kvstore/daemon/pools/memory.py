"""Allocates a pool's shared memory (arena), and registers it and the worker's GPU memory with the transports.

The arena stays registered when the pool changes its model or layout.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

import numpy as np

from kvferry.clock import SystemClock
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.config.rdma_settings import RdmaSettings
from kvferry.errors import ConfigError, KvferryError, MemoryUnavailableError
from kvferry.keys import Fingerprint
from kvferry.kvstore.arena import Arena, create_arena, create_sparse_arena
from kvferry.kvstore.auto_sizes import create_store_arena
from kvferry.kvstore.daemon.blocks.backing import ArenaBacking
from kvferry.kvstore.daemon.blocks.device_grants import DeviceGrants
from kvferry.kvstore.daemon.blocks.growth import Growth
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.kvstore.daemon.blocks.store import PoolGeneration, Store
from kvferry.kvstore.daemon.fabric import FabricMonitor
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.eviction import policy_of
from kvferry.kvstore.machine_memory import count_lockable_bytes
from kvferry.kvstore.numa import NumaNode, choose_nodes, list_nodes
from kvferry.kvstore.progress import Progress
from kvferry.layout import Layout
from kvferry.transfer.engine import Engine
from kvferry.transfer.integrity.checksummer import Checksummer
from kvferry.transfer.protocol.wire import Identity, make_device_address
from kvferry.transfer.receiver import Receiver
from kvferry.transfer.regions import Regions
from kvferry.transfer.transports.paths import transports
from kvferry.transfer.transports.tcp import DEFAULT_MAX_STREAMS, DEFAULT_STREAMS, TcpOptions
from kvferry.transfer.transports.tcp_rails import TcpRails
from kvferry.transfer.verbs.adapters import Adapters, allowed_ports, has_ready_port
from kvferry.transfer.verbs.binding import choose_binding
from kvferry.transfer.verbs.device import Port as RdmaPort
from kvferry.transfer.verbs.device import has_rdma_stack, locate_pci_device
from kvferry.transfer.verbs.dmabuf_region import DmaBuf, Piece
from kvferry.transfer.verbs.steering import Steering
from kvferry.transfer.verbs.watcher import WATCHER
from kvferry.types import GrantId
from kvferry.types import Path as DataPath

log = logging.getLogger(__name__)

_REGION = 0  # The pool's shared memory is its only registered region, and so has the index 0.


class DeviceMemory(NamedTuple):
    """The objects with which the sidecar transfers KV directly to and from a worker's GPU cache by GPUDirect RDMA.

    ``engine`` sends, ``receiver`` receives, and ``grants`` tracks which blocks peers may write.
    """

    engine: Engine
    grants: DeviceGrants
    receiver: Receiver


class PoolMemory:
    """Owns a pool's shared memory, the arena.

    Construction and :meth:`grow` zero and pin all of it unless it is sparse, so call them off the event loop.

    Args:
        nodes: The NUMA nodes to spread the arena over.
        may_shrink: The first arena may be smaller than ``nbytes``, because that size is automatic.
        is_sparse: Whether the arena gets its memory in the background. Such an arena is never replaced.
        count_staging: Returns the bytes of the sidecar's arenas that are not stores.

    Attributes:
        growth: Gives a sparse arena its memory. None for any other.
    """

    def __init__(
        self,
        config: DaemonConfig,
        nbytes: int,
        fabric: FabricMonitor,
        tcp_rails: TcpRails,
        progress: Progress | None = None,
        nodes: tuple[NumaNode, ...] = (),
        *,
        may_shrink: bool = False,
        is_sparse: bool = False,
        count_staging: Callable[[], int] = int,
    ) -> None:
        self._config = config
        self._progress = progress or Progress(config.socket_dir)
        self._wanted_nodes = nodes
        self._fabric = fabric
        self._tcp_rails = tcp_rails
        self._steering = Steering()
        self._numbers = GrantNumbers(SystemRandom())
        self._device_numbers = count(1)
        self._backing: ArenaBacking | None = None
        self.growth: Growth | None = None
        self._allocate(nbytes, may_shrink=may_shrink, is_sparse=is_sparse)
        if (arena := self.arena).is_sparse:
            self._backing = ArenaBacking(
                arena, config.arena_dir, nodes, lambda: self._regions, self._register_anew, count_staging
            )
            self.growth = Growth(config, self._backing, arena.size, arena.page_bytes, is_auto=may_shrink)

    @property
    def adapters(self) -> Adapters:
        return self._regions.adapters

    @property
    def ports(self) -> tuple[RdmaPort, ...]:
        """The RDMA ports that the pool uses. They stay listed while its memory is being replaced and is not registered."""
        return self._ports

    def place(self, pci_address: str) -> bool:
        """Allocate the pool's memory on this GPU's NUMA node from now on, and return whether it must be reallocated."""
        if self.arena.is_sparse:
            return False
        self._wanted_nodes = find_nodes(pci_address) or self._wanted_nodes
        return self._needs_new_arena()

    def grow(self, nbytes: int) -> int:
        """Make the pool's memory (arena) at least ``nbytes`` large, and return its size. No block store may be open on it.

        The old arena is freed first, so that both need not fit at once. It is never resized or reused, because a frozen process
        may still have it mapped. On failure, an arena of the old size is reserved again. If that fails too, call this again
        before opening a block store.
        """
        old_bytes = self.arena.size
        if nbytes <= old_bytes and not self._needs_new_arena():
            return old_bytes
        self.close()
        try:
            self._allocate(max(nbytes, old_bytes))
        except KvferryError:
            try:
                self._allocate(old_bytes)
            except KvferryError as error:
                log.warning("the pool has no arena until the next engine attaches: %s", error)
            raise
        return self.arena.size

    def shrink(self) -> int:
        """Replace the arena with one of a single page, and return its size. No block store may be open on it."""
        self.close()
        self._allocate(mmap.PAGESIZE)
        return self.arena.size

    def open_generation(
        self, node: BasePool, layout: Layout, fingerprint: Fingerprint, settled: Callable[[GrantId], None]
    ) -> PoolGeneration:
        """Create an empty block store for one model and layout in the pool's memory, with its sender and receiver."""
        config = self._config
        regions = self._regions
        address = node.address
        clock = SystemClock()
        self._steering.gpu = locate_pci_device(node.state.worker.pci_address)
        checks = Checksummer(layout, regions, _REGION)
        policy = policy_of(config.eviction, layout.blocks, config.ttl, layout.block_tokens)
        quotas = {quota.namespace: quota.blocks(layout) for quota in config.quota}
        store = Store(
            layout,
            fingerprint,
            self._numbers,
            clock,
            regions.endpoint,
            _REGION,
            settled,
            config.verify,
            checks,
            policy,
            quotas,
            num_usable=self.growth.num_usable if self.growth else None,
        )
        engine = self._open_engine(node, Identity(address, layout, fingerprint), regions, config.path, checks)
        with contextlib.ExitStack() as stack:
            stack.callback(engine.close)
            unix = Path(node.endpoint.unix)
            refusals = node.refusals
            verify = config.verify
            receiver = Receiver(address, fingerprint, layout, regions, store, unix, None, refusals, verify, merges_writes=True)
            stack.pop_all()
        return PoolGeneration(regions, store, engine, receiver)

    def require_rdma(self) -> None:
        """Raise ConfigError if the sidecar cannot use RDMA, which GPUDirect needs.

        A sidecar without an RDMA port passes if it watches for new ports and the kernel's RDMA subsystem is loaded. If that
        subsystem loads later, the engine's rank asks again to register its GPU cache.
        """
        if not (self.adapters or (self.adapters.is_following and has_rdma_stack())):
            raise ConfigError("the sidecar uses no RDMA device", hint="Check its --path, and run kvferry doctor.")

    @contextlib.contextmanager
    def open_device(
        self, node: BasePool, identity: Identity, buffers: Sequence[DmaBuf], pieces: Sequence[Piece]
    ) -> Iterator[DeviceMemory]:
        """Register a GPU KV cache, given as dma-bufs, for RDMA and yield its sender and receiver. Raises KvferryError on failure.

        The GPU cache gets its own protection domains, so its rkeys are invalid on the queue pairs of the pool's host memory.
        Leaving the context destroys those domains with their queue pairs and registrations. Before that, the caller must call
        ``grants.close`` on the yielded object, which fails the unfinished incoming transfers.
        """
        if not self.adapters.is_following:
            self.require_rdma()
        with contextlib.ExitStack() as stack:
            regions = stack.enter_context(contextlib.closing(Regions(ports=self.adapters.ports)))
            regions.adapters.steering = self._steering
            regions.adapters.uses = self.adapters.uses
            regions.register_dma_bufs(buffers, pieces)
            self._follow_host(regions)
            engine = self._open_engine(node, identity, regions, PathPolicy((DataPath.RDMA,)), None)
            stack.callback(engine.close)
            target = replace(identity, address=make_device_address(identity.address, next(self._device_numbers)))
            endpoint = replace(node.endpoint, unix="")
            numbers = GrantNumbers(SystemRandom())
            grants = DeviceGrants(target, endpoint, numbers, SystemClock(), regions.endpoint, node.incoming.notify)
            receiver = Receiver(
                target.address,
                target.fingerprint,
                target.layout,
                regions,
                grants,
                None,
                None,
                node.refusals,
                self._config.verify,
                merges_writes=True,
            )
            stack.callback(receiver.close)
            yield DeviceMemory(engine, grants, receiver)
        grants.settle_all()

    def close(self) -> None:
        if self._backing is not None:
            self._backing.close()
        self._regions.close()
        self.arena.close()

    def _open_engine(
        self, node: BasePool, identity: Identity, regions: Regions, policy: PathPolicy, checks: Checksummer | None
    ) -> Engine:
        config = self._config
        clock = SystemClock()
        self._fabric.watch_ports(regions.adapters.ports)
        tcp = TcpOptions(
            streams=config.streams or DEFAULT_STREAMS,
            max_streams=config.streams or DEFAULT_MAX_STREAMS,
            on_connect=self._fabric.watch_connection,
            rails=self._tcp_rails,
            stalls=node.stalls,
        )
        paths = transports(identity, regions, clock, tcp)
        weights = {each.namespace: each.weight for each in config.bandwidth}
        return Engine(
            node.address,
            identity.layout,
            paths,
            policy,
            node.endpoint.host,
            clock,
            SystemRandom(),
            checks=checks,
            weights=weights,
            limiter=self._fabric.limiter,
        )

    def _needs_new_arena(self) -> bool:
        # Moving the pool to other NUMA nodes needs new memory, because pages that a NIC has pinned cannot migrate.
        return self.arena.fd < 0 or self._nodes != self._wanted_nodes

    def _allocate(self, nbytes: int, *, may_shrink: bool = False, is_sparse: bool = False) -> None:
        config = self._config
        progress = self._progress
        nodes = self._wanted_nodes
        what = f"{nbytes / (1 << 30):.1f} GiB for {config.node}"

        def report(num_reserved: int) -> None:
            progress.report(self, f"allocating {what}: {min(100, 100 * num_reserved // nbytes)}%")

        if nodes:
            log.info("placing %s on NUMA node %s", what, ", ".join(str(node.number) for node in nodes))
        with progress.track(self), contextlib.ExitStack() as stack:
            create = create_store_arena if may_shrink else create_arena
            sparse = _try_sparse(nbytes, config.arena_dir) if is_sparse else None
            arena = sparse or create(nbytes, config.arena_dir, nodes=nodes, on_progress=report)
            stack.callback(arena.close)
            with progress.watch_thread(self, f"registering {what} for transfers"):
                self._register(arena)
            stack.pop_all()
        self.arena: Arena = arena
        self._nodes: tuple[NumaNode, ...] = nodes

    def _register(self, arena: Arena) -> None:
        config = self._config
        # A sparse arena's registration fails only when it has grown, so count how many devices the locked-memory limit allows.
        # Each of them pins it up to twice meanwhile.
        may_fall_back = arena.is_sparse and config.path.paths != (DataPath.RDMA,)
        max_ports = count_lockable_bytes() // (2 * arena.size) if may_fall_back else None
        regions = _register_with_fallback(config.path, arena, config.rdma, max_ports)
        regions.adapters.steering = self._steering
        self._regions: Regions = regions
        self._ports = regions.adapters.ports
        regions.adapters.on_change = self._record_ports
        if max_ports is None or max_ports > len(self._ports):
            self._follow_host(regions)

    def _register_anew(self) -> None:
        self._regions.close()
        self._register(self.arena)

    def _follow_host(self, regions: Regions) -> None:
        if DataPath.RDMA in self._config.path.paths:
            WATCHER.follow(regions.adapters, self._config.rdma)

    def _record_ports(self, ports: Sequence[RdmaPort]) -> None:
        self._ports = tuple(ports)
        self._fabric.watch_ports(ports)


def find_nodes(pci_address: str, *, is_shared: bool = False) -> tuple[NumaNode, ...]:
    """Return the NUMA nodes for the pool of the GPU at ``pci_address``, or for one that several ranks share."""
    gpu = locate_pci_device(pci_address)
    return choose_nodes(list_nodes(), gpu.numa_node if gpu else None, is_shared=is_shared)


def _try_sparse(nbytes: int, arena_dir: Path | None) -> Arena | None:
    """Create a sparse arena, or return None if the host cannot, as in a sandbox without /proc or file locks."""
    try:
        return create_sparse_arena(nbytes, arena_dir)
    except MemoryUnavailableError as error:
        log.warning("the store takes all of its memory now, because it cannot grow: %s", error.why)
        return None


def _register_with_fallback(policy: PathPolicy, arena: Arena, settings: RdmaSettings, max_ports: int | None = None) -> Regions:
    """Register the pool's memory for transfers, and fall back to transports other than RDMA if no RDMA port is usable.

    If ``policy`` allows only RDMA, there is no fallback. A port that is up but unusable then raises KvferryError. If no port is
    up, the call succeeds, but transfers fail until one comes up.
    """
    # Find the usable RDMA ports by registering a single page, because a trial with the whole pool would pin its memory twice.
    # Only if the real registration then fails, repeat the trial with the whole pool, to find the ports that fit the locked-memory
    # limit. A sparse arena has no page to try.
    samples = [np.zeros(mmap.PAGESIZE, np.uint8)] if arena.is_sparse else [arena.array[: mmap.PAGESIZE], arena.array]
    for sample in samples:
        try:
            ports = allowed_ports(policy, sample, settings)
        except KvferryError as error:
            if has_ready_port(settings):
                raise
            choose_binding()
            log.warning("waiting for an RDMA port, because --path allows nothing else: %s", error)
            break
        if max_ports is not None and len(ports) > max_ports:
            log.warning("the store uses %d of %d RDMA ports, because it exceeds `ulimit -l` on more", max_ports, len(ports))
            ports = ports[:max_ports]
        if not ports:
            break
        try:
            return _register(ports, arena)
        except KvferryError as error:
            if sample is samples[-1] and policy.paths == (DataPath.RDMA,):
                raise
            log.warning("cannot register the arena with the RDMA ports: %s", error)
    return _register((), arena)


def _register(ports: Sequence[RdmaPort], arena: Arena) -> Regions:
    with contextlib.ExitStack() as stack:
        regions = stack.enter_context(contextlib.closing(Regions(ports=ports)))
        # Peers get no read access, because all transfers are writes.
        regions.register(arena.array, arena.fd, is_sparse=arena.is_sparse)
        stack.pop_all()
    return regions
