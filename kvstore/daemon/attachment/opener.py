"""Decides which pools a worker gets when it calls OpenRank or OpenPool, and how much memory and which disks each has."""

from __future__ import annotations

import asyncio
import logging
import mmap
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from kvferry.common.values import format_size
from kvferry.config import DEFAULT_POOL_BYTES, DaemonConfig
from kvferry.config.common import AUTO_SIZE, is_unset
from kvferry.config.daemon import NO_ENGINE_URL
from kvferry.control import RESHARDING_OFFSET, OpenedPool, OpenPool, OpenRank, PoolPurpose, RankPools
from kvferry.errors import ConfigError, MemoryUnavailableError, PeerUnavailableError, Stage, Where
from kvferry.kvstore.auto_sizes import size_disk, size_store
from kvferry.kvstore.daemon.attachment.refusals import AttachRefusals
from kvferry.kvstore.daemon.identity import PRIMARY, PoolId, Purpose
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.memory import find_nodes
from kvferry.kvstore.daemon.pools.placement import StorePlacement
from kvferry.kvstore.daemon.threads import in_own_thread
from kvferry.kvstore.daemon.tiers.opening import list_disk_dirs
from kvferry.kvstore.numa import NumaNode
from kvferry.kvstore.pool.key_links import RankGroup
from kvferry.kvstore.progress import Progress
from kvferry.node import EngineInfo, NodeInfo
from kvferry.types import Eviction, Role

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.erasing.objects import BucketFloors

log = logging.getLogger(__name__)

_DEFAULT_ENGINE_PORT = "8000"
_CLIENT_PURPOSES = {PoolPurpose.STORE: Purpose.STORE, PoolPurpose.WEIGHTS: Purpose.WEIGHTS}


@dataclass(frozen=True, slots=True)
class PoolSpec:
    """A pool to create, on the NUMA nodes ``nodes``. A sparse one gets its memory in the background."""

    id: PoolId
    config: DaemonConfig
    disk_dirs: Sequence[Path] = ()
    nodes: tuple[NumaNode, ...] = ()
    is_sparse: bool = False


@dataclass(eq=False)
class PoolOpener:
    """Opens the pools of one sidecar for its workers. Event loop only.

    Args:
        ensure: Returns a pool, after creating it and adding it to ``pools`` if it is new.
        register: Makes a rank's pool available for hand-offs.
        release_primary_arena: Frees the primary pool's memory if no rank has used it.
    """

    config: DaemonConfig
    pools: Mapping[PoolId, BasePool]
    refusals: AttachRefusals
    progress: Progress
    bucket: BucketFloors | None
    _: KW_ONLY
    ensure: Callable[[PoolSpec], Awaitable[BasePool]]
    register: Callable[[OpenRank, PoolId], Awaitable[None]]
    release_primary_arena: Callable[[], Awaitable[None]]
    is_running: Callable[[], bool]

    def __post_init__(self) -> None:
        self._opening = asyncio.Lock()
        # An engine's ranks store their KV shards of the same tokens under different block keys. This maps each engine's index to
        # the tables that match up those keys. Engines that store their KV in the same pools share an entry.
        self._store_ranks: defaultdict[int, RankGroup] = defaultdict(RankGroup)
        # RPC callers address the store pool of local rank N as ``storeN``. This maps that alias to the pool's real name, because
        # several ranks may share one pool.
        self.shared_stores: dict[str, str] = {}
        self._auto_store_bytes: dict[PoolId, int] = {}
        self._placement = StorePlacement()
        self._first_rank: OpenRank | None = None
        self._engine_shape: tuple[int, int, bool] | None = None

    async def open_rank(self, request: OpenRank) -> RankPools:
        """Return an engine rank's pools for transfers and for the store.

        Pools are created on first use and kept, so a restarted engine finds its cached blocks.
        """
        shape = request.tp_size, request.pp_size, request.wants_store
        # The engine has restarted with other parallelism or store settings, so forget why earlier attempts to attach were
        # refused. Those errors could otherwise remain forever, because the engine may no longer use the same pools.
        if self._engine_shape not in (None, shape):
            self.refusals.clear()
        self._engine_shape = shape
        transfer = PoolId(Purpose.TRANSFER, request.local_rank) if request.local_rank else PRIMARY
        with self.refusals.recording(transfer.name):
            return await self._ensure_rank_pools(request, transfer)

    async def open_pool(self, request: OpenPool) -> OpenedPool:
        """Return a client's store or weights pool, which is created on first use."""
        config = self.config
        pool_id = PoolId(_CLIENT_PURPOSES[request.purpose], request.local_rank)
        self._require_serving()
        async with self._opening:
            if request.purpose is PoolPurpose.WEIGHTS:
                growing = replace(_without_tiers(config), pool_bytes=mmap.PAGESIZE, eviction=Eviction.LRU, grow_pool=True)
                pool = await self.ensure(PoolSpec(pool_id, growing))
                pool.min_bytes = request.min_bytes
            elif config.store_bytes or request.is_required:
                nodes = find_nodes("", is_shared=request.num_ranks > 1)
                takes_pool_bytes = not config.store_bytes and pool_id not in self.pools
                with self.refusals.recording(pool_id.name):
                    if takes_pool_bytes and config.pool_bytes != DEFAULT_POOL_BYTES:  # The sidecar must not hold them twice.
                        await self.release_primary_arena()
                    pool = await self._ensure_store(
                        pool_id,
                        rank=request.rank,
                        num_ranks=request.num_ranks or 1,
                        nodes=nodes,
                    )
            else:
                raise ConfigError(f"the sidecar {config.node} has no KV store", hint="Start it with --store-bytes.")
        if not request.num_ranks:
            pool.require_vacant()
        store = pool.state.store_or_none
        if store is None or not store.counts().cached:
            return OpenedPool(pool_id.name, pool.control)
        return OpenedPool(pool_id.name, pool.control, store.layout, store.fingerprint)

    def describe_engine(self, info: NodeInfo) -> NodeInfo:
        """Add the engine to the primary pool's directory entry, if this sidecar serves rank 0 and was given a role or URL."""
        config = self.config
        rank = self._first_rank
        worker = self.pools[PRIMARY].state.worker_or_none
        if not (rank and worker):
            return info
        info = replace(info, store_error=rank.store_obstacle if config.store_bytes else "")
        is_routed = bool(config.role or config.engine_url or rank.url)
        # A plain SGLang server attaches even if it only uses the store. Listing it without a URL shows that it is not starting.
        is_plain = rank.kind == "sglang" and worker.role is Role.BOTH and not rank.dp_rank
        if rank.rank or not (is_routed or is_plain):
            # Only the sidecar of an engine's first rank advertises that engine to the routers. For the other ranks, set the
            # directory entry's ``sidecar`` field, which tells routers that the pool belongs to an engine listed elsewhere. They
            # would otherwise take it for a separate instance that is still starting.
            return replace(info, sidecar=config.node) if rank.rank or rank.dp_rank else info
        url = (config.engine_url or rank.url or _DEFAULT_ENGINE_PORT) if is_routed else NO_ENGINE_URL
        if url == NO_ENGINE_URL:
            url = ""
        elif url.isdecimal():
            address = info.endpoint.tcp if info.control.startswith("unix:") else info.control
            url = f"http://{address.rpartition(':')[0]}:{url}"
        return replace(info, engine=EngineInfo(rank.kind, url, rank.tp_size, replace(worker, role=config.role or worker.role)))

    async def _ensure_rank_pools(self, request: OpenRank, transfer: PoolId) -> RankPools:
        config = self.config
        primary = self.pools[PRIMARY]
        first = request.store_rank if request.num_store_ranks else request.local_rank
        store = PoolId(Purpose.STORE, first) if config.store_bytes and request.wants_store else None
        store_nodes = await self._placement.choose_nodes(request) if store and store not in self.pools else ()
        self._require_serving()
        async with self._opening:
            sized = configure_transfer_pool(config)
            if request.local_rank >= RESHARDING_OFFSET:  # --pool-bytes would double the rank's memory.
                sized = replace(sized, pool_bytes=mmap.PAGESIZE, grow_pool=True)
            nodes = find_nodes(request.pci_address)
            pool = await self.ensure(PoolSpec(transfer, sized, nodes=nodes))
            pool.require_vacant()
            if store:
                num_ranks = request.tp_size * request.pp_size
                rank = request.dp_rank * num_ranks + request.rank - (request.local_rank - first)
                is_only = bool(request.num_store_ranks) and request.pp_size == 1
                opened = await self._ensure_store(
                    store,
                    rank=rank,
                    num_ranks=request.num_store_ranks or 1,
                    nodes=store_nodes,
                    is_only=is_only,
                )
                self.shared_stores[PoolId(Purpose.STORE, request.local_rank).name] = store.name
                per_pool = min(request.num_store_ranks or 1, request.tp_size)
                engine, index = divmod(first, num_ranks)
                opened.links.join(self._store_ranks[engine], index // per_pool, num_ranks // per_pool)
        if transfer == PRIMARY:
            self._first_rank = request
            if config.store_bytes and request.store_obstacle:
                log.warning("the engine cannot use the KV store, because %s", request.store_obstacle)
            has_store = config.store_bytes or PoolId(Purpose.STORE, 0) in self.pools
            if not has_store and (config.disk_dir or config.object_url):
                log.warning("--disk-dir and --object-url have no effect for this engine without --store-bytes")
        await self.register(request, transfer)
        connector = "" if primary.control.startswith("unix:") else primary.control
        return RankPools(
            transfer.name, store.name if store else "", connector, is_store_shared=bool(store and request.num_store_ranks)
        )

    def _require_serving(self) -> None:
        primary = self.pools[PRIMARY]
        if not self.is_running() or not primary.lifecycle.takes_work:
            raise PeerUnavailableError(f"{primary.address} is starting or draining", where=Where(stage=Stage.ATTACH))

    async def _ensure_store(
        self, pool_id: PoolId, *, rank: int, num_ranks: int, nodes: tuple[NumaNode, ...], is_only: bool = False
    ) -> BasePool:
        """Return the KV store pool that ``num_ranks`` ranks share. If needed, create it with their combined memory and disks.

        ``rank`` is the global number of the first of those ranks.

        ``num_ranks`` can be too low, because vLLM does not always report how many engines share the sidecar. So that no disk goes
        unused, a sidecar's only store pool (``is_only``) also takes the existing disk directories of higher local ranks.
        """
        if self.bucket is not None:
            await self.bucket.wait_for_start()
        local_rank = pool_id.local_rank
        quotas = tuple(replace(each, bytes=each.bytes * num_ranks) for each in self.config.quota)
        config = replace(self.config, pool_bytes=self._choose_store_bytes(pool_id, num_ranks) * num_ranks, quota=quotas)
        disk_dirs = list_disk_dirs(config.disk_dir, rank, range(local_rank, local_rank + num_ranks)) if config.disk_dir else []
        if is_only and config.disk_dir:
            further = (config.disk_dir / f"rank{each}" for each in count(local_rank + num_ranks))
            disk_dirs += takewhile(Path.is_dir, further)
        is_new = pool_id not in self.pools
        try:
            pool = await self.ensure(PoolSpec(pool_id, config, disk_dirs, nodes, is_sparse=True))
        # The engine shows this error to the user, who may have set either store_bytes or --store-bytes, so name both.
        except MemoryUnavailableError as error:
            flag = "store_bytes (--store-bytes), which is per rank" if config.store_bytes else "--pool-bytes"
            hint = error.hint.replace("--pool-bytes", flag)
            log.warning("the store cannot be created: %s: %s. %s", error.what, error.why, hint)
            raise MemoryUnavailableError(error.what, where=error.where, why=error.why, hint=hint) from error
        if is_new and config.store_bytes == AUTO_SIZE:  # It may have shrunk.
            self._auto_store_bytes[pool_id] = pool.arena_bytes // num_ranks
        elif pool.arena_bytes < config.pool_bytes:
            log.warning("%s was sized for fewer ranks; restart the sidecar to give it --store-bytes for each", pool.address)
        return pool

    def _choose_store_bytes(self, pool_id: PoolId, num_ranks: int) -> int:
        """Return the memory of each rank in a store pool."""
        if self.config.store_bytes != AUTO_SIZE:
            return self.config.store_bytes or self.config.pool_bytes
        if pool_id not in self.pools:
            size = size_store(num_ranks, self.config.arena_dir)
            log.info("%s takes %s of memory for each rank: %s", pool_id.name, format_size(size.nbytes), size.why)
            self._auto_store_bytes[pool_id] = size.nbytes
        return self._auto_store_bytes[pool_id]


async def choose_disk_bytes(config: DaemonConfig, disk_dirs: Sequence[Path], hung: Sequence[Path]) -> DaemonConfig:
    """Return a pool's ``config`` with a number for the size of its disk tier."""
    follows_store = is_unset(config.disk_bytes) and config.store_bytes == AUTO_SIZE
    if config.disk_dir is None or not (follows_store or config.disk_bytes == AUTO_SIZE):
        return config
    working = [path for path in disk_dirs or [config.disk_dir] if path not in hung]
    size = await in_own_thread(partial(size_disk, working))
    log.info("%s takes %s of disk for each rank: %s", config.node, format_size(size.nbytes), size.why)
    return replace(config, disk_bytes=size.nbytes)


def configure_transfer_pool(config: DaemonConfig) -> DaemonConfig:
    """Return the settings of a pool for hand-offs. Without --pool-bytes, it has one OS page until its rank attaches."""
    nbytes = mmap.PAGESIZE if config.pool_bytes == DEFAULT_POOL_BYTES else config.pool_bytes
    return replace(_without_tiers(config), pool_bytes=nbytes)


def _without_tiers(config: DaemonConfig) -> DaemonConfig:
    return replace(config, disk_dir=None, object_url="", quota=())
