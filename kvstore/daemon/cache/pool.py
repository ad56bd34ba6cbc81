"""A block pool in which the sidecar, and not the engine, allocates and caches the blocks.

It holds stored KV or model weights.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from kvferry.clock import SystemClock
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.cache.deleter import Deleter
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.tiers.costs import Backlog, CostModel, PrefetchOutcome, ReadCounters
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.node import NodeInfo, NodeState, NodeStatus
from kvferry.stored import Reuse
from kvferry.types import Role

if TYPE_CHECKING:  # The object tier needs an optional package, so it is not imported at run time.
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier


@dataclass(eq=False, kw_only=True)
class CachePool(BasePool):
    """A pool of KV blocks that the sidecar manages as a prefix cache, with optional disk and object store tiers.

    Attributes:
        open_tiers: Opens the pool's disk tier and object store tier.
    """

    open_tiers: Callable[[CachePool], tuple[DiskTier | None, ObjectTier | None]] = lambda pool: (None, None)
    max_retention_seconds: float = 24 * 3600.0
    order: Order = field(default_factory=lambda: Order(SystemClock()))
    reads: ReadCounters = field(init=False, default_factory=ReadCounters)
    gate: Gate = field(init=False)
    deleter: Deleter = field(init=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.holds.max_retention_seconds = self.max_retention_seconds
        self.pending_writes = PendingWrites(self._count_prefix)
        self.costs = CostModel()
        self.backlogs: WeakValueDictionary[str, Backlog] = WeakValueDictionary()
        self.prefetches = dict.fromkeys(PrefetchOutcome, 0)
        self.links.is_stored = self._is_stored
        self.gate = Gate(self.state, self.order)
        self.disk: DiskTier | None
        self.disk, self.objects = self.open_tiers(self)
        self.gate.disk = self.disk
        self.deleter = Deleter(self.state, self.gate, self.disk)

    def describe(self) -> NodeInfo:
        worker = self.state.worker_or_none
        if worker is None and self._has_blocks_to_migrate():
            worker = self.state.last_worker  # A successor accepts blocks only from a node that names their model.
        return replace(super().describe(), worker=worker, key_salt=self.links.salt)

    def _has_blocks_to_migrate(self) -> bool:
        is_store = self.state.last_worker is not None and self.state.last_worker.role is Role.STORE
        return is_store and self.lifecycle.state is NodeState.DRAINING and self.state.generation_or_none is not None

    def status(self) -> NodeStatus:
        store = self.state.store_or_none
        return replace(
            super().status(),
            predicted_hit_ratios=store.ask(lambda pool, _: pool.predictor.predict()) if store else (),
            disk=self.disk.use() if self.disk else None,
            disk_error=self._describe_disk_failure(),
            objects=self.objects.use() if self.objects else None,
            reads=self.reads.counts(),
            replicas=self.reads.num_replicas,
            reuse=Reuse(self.lookups.num_prompt_blocks, tuple(self.lookups.num_hit_blocks), self.costs.get_measured()),
            key_salt=self.links.salt,
            client_salts=self.links.client_salts,
            former_worker=None if self.state.session_or_none else self.state.last_worker,
        )

    def _describe_disk_failure(self) -> str:
        if self.disk is None:
            return ""
        storage = self.gate.order.storage
        return self.disk.describe_failure() or (storage.describe_failure(self.disk.directories) if storage else "")

    def _count_prefix(self, keys: Sequence[BlockKey]) -> int:
        return self.state.last_generation.store.count_prefix(keys)

    def _is_stored(self, key: BlockKey) -> bool:
        store = self.state.store_or_none
        index = self.disk.index() if self.disk else None
        return key in (index or ()) or (store is not None and store.find((key,)) != (None,))
