"""Declares what a disk tier needs from the cache pool that owns it, so that the tier need not import the pool."""

from __future__ import annotations

from typing import Protocol

from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.order.gate import Gate, GatedPool
from kvferry.kvstore.daemon.pools.base import WorkerSession
from kvferry.types import NodeAddress


class DiskOwner(GatedPool, Protocol):
    """The part of ``CachePool`` that the disk tier uses."""

    address: NodeAddress
    gate: Gate
    is_engine_managed: bool

    @property
    def session(self) -> WorkerSession: ...
    def serves(self, store: Store) -> bool: ...
    def is_dead(self, key: BlockKey) -> bool: ...
