"""Timestamps the values that a pool stores, and decides which blocks in its memory are dead: replaced, deleted or erased.

Every tier and peer delivers into memory, so it is enough to check the first block of a prefix or value there, before a client or
peer gets it.

A value is data that a client stores under a key of its own choice, and can replace or delete.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Protocol

from kvferry.errors import PeerUnavailableError, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.store import PoolGeneration, Store
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.objects.runs import folder_of
from kvferry.kvstore.order.gaps import DiskGaps, may_be_outdated
from kvferry.kvstore.order.stamps import UNKNOWN_STAMP
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.value_heads import Version, read_header, read_version, write_stamp
from kvferry.layout import CROSS_LAYER
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.transfer.regions import Bytes
from kvferry.types import BlockId, Pin, Role

_ARENA_REGION = 0
# A put that finishes within this time after an erase may have started before that erase, so its blocks count as erased too.
_ERASE_SECONDS = 1.0


@lru_cache(maxsize=1024)
def hash_tenant(namespace: Namespace) -> int:
    """Return the ID by which erase records and disk records name a namespace's tenant."""
    return tenant_of(get_tenant(namespace))


class GatedDisk(Protocol):
    """The disk tier's methods that a pool needs to check whether its data was replaced, deleted or erased."""

    @property
    def directories(self) -> Sequence[Path]: ...
    @property
    def is_whole(self) -> bool: ...
    def index(self) -> DiskIndex | None: ...
    def describe_failure(self) -> str: ...
    def may_have(self, root: BlockKey, min_stamp: int = 0) -> bool: ...
    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int: ...


class GatedPool(Protocol):
    """The cache pool's attributes that are needed to find and discard its replaced, deleted or erased blocks."""

    order: Order

    @property
    def disk(self) -> GatedDisk | None: ...
    @property
    def generation(self) -> PoolGeneration: ...
    @property
    def last_generation(self) -> PoolGeneration: ...
    @property
    def store_or_none(self) -> Store | None: ...
    @property
    def worker(self) -> WorkerInfo: ...
    def discard(self, keys: Collection[BlockKey]) -> int: ...


class Gate:
    """Keeps the pool ``node`` from serving replaced, deleted or erased data.

    ``origin`` identifies this pool's own entries in the sidecar's change logs. Event loop only.
    """

    def __init__(self, node: GatedPool) -> None:
        self._node = node
        self._order = node.order
        self.origin = next(node.order.origins)
        self._named_store: Store | None = None
        self._format_name = ""

    @property
    def open_format(self) -> str:
        """An ID for the disk files that the pool has open, or "" if any of its disk directories is out of service.

        Each model and KV layout has its own files, so the ID combines those two with the path of the first directory.
        """
        disk = self._node.disk
        is_open = disk is not None and disk.is_whole and self._named_store is self._node.store_or_none
        return self._format_name if is_open else ""

    def may_have(self, head: BlockKey) -> bool:
        """Return whether the client's value whose first block has the key ``head`` may be on this pool's disk, now or later.

        A copy in memory counts, because it may still be written to disk. The result is False for a pool without a disk.
        """
        disk = self._node.disk
        store = self._node.store_or_none
        if disk is None or store is None:
            return False
        return disk.may_have(head) or store.count_prefix((head,)) > 0

    def stamp_put(self, head: BlockKey, block: BlockId) -> bool:
        """Timestamp a value that a client has just stored, which makes it the latest version of its key.

        Return whether the caller must wait for the put's record to reach a disk (:meth:`save_put`) before it acknowledges the
        put.
        """
        order = self._order
        store = self._node.generation.store
        arena = self._get_arena()
        version = read_version(arena, store.layout, block)
        if version is None or version.stamp or store.find((head,)) != (block,):
            return False
        keys = (head,) if version.alias is None else (head, version.alias)
        replaces = self._node.disk is not None and max(map(order.puts.find, keys)) > max(map(order.deletes.find, keys))
        stamp = order.clock.stamp()
        write_stamp(arena, store.layout, block, stamp)
        for key in keys:
            order.record(order.puts, key, stamp, self.origin)
        if self._node.disk is None or version.is_immutable:
            return replaces
        has_lease = order.lease.admit(stamp)
        return replaces or not has_lease or self._may_replace_unlogged_copy(keys)

    async def save_put(self) -> None:
        """Wait until the record of the latest put is durable on a disk.

        If a crash lost it, another rank or a peer could bring back the version that the put replaced.

        A disk that has failed does not stop the put. The record still goes to the peers, and to a log file in the sidecar's
        socket directory.
        """
        disk = self._node.disk
        has_failed = disk is not None and disk.index() is None and disk.describe_failure()
        if self._order.storage is not None and not has_failed:
            self._order.lease.is_stuck = bool(await self._order.storage.save())

    def update_disk_gaps(self, store: Store) -> DiskGaps:
        """Update and return the timestamps of the latest put and the latest delete that the pool's disk has missed for good.

        The sidecar logs puts and deletes in ring buffers, and removes the outdated values from disk in the background. While the
        disk is closed or has failed, log entries can be overwritten before that happens. A value on disk that is older than the
        returned timestamps may therefore be stale.
        """
        disk = self._node.disk
        if disk is None or store.layout.order != CROSS_LAYER:
            return DiskGaps()
        if store is not self._named_store:
            self._named_store = store
            self._format_name = f"{disk.directories[0]}:{folder_of(store.stored_layout, store.fingerprint)}"
        gaps = self._order.ensure_disk_gaps(self._format_name)
        gaps.update(self._order.logs)
        return gaps

    def may_lend(self, key: BlockKey) -> bool:
        """Return whether a block in memory may be sent to a peer.

        KV blocks may always be sent. A value that a client has stored is withheld if it may have been replaced or deleted without
        this pool's knowledge. The peer cannot be relied on to reject it, because its fixed-size logs may have overwritten the
        record of that put or delete.
        """
        order = self._order
        if not (order.puts.fleet_horizon or order.deletes.fleet_horizon) or (version := self.read_version(key)) is None:
            return True
        if self.is_dead(key) or may_be_outdated(version, order.puts.missed, order.deletes.missed):
            return False
        return not may_be_outdated(version, *self.update_disk_gaps(self._node.last_generation.store).fleet)

    def record_deletes(self, heads: Iterable[BlockKey]) -> None:
        """Record the deletion of these values for the whole fleet.

        Values with a hard pin, which forbids eviction, are skipped and stay valid. The caller waits for them to be unpinned.
        """
        order = self._order
        stored = self._node.last_generation.store.ask(lambda pool, _: pool.stored())
        stamp = order.clock.stamp()
        for head in heads:
            if (block := stored.get(head)) is None or block.pin is not Pin.HARD:
                order.record(order.deletes, head, stamp, self.origin)

    def read_version(self, key: BlockKey) -> Version | None:
        """Read the version, including the put timestamp, from the header of a value that a client has stored.

        ``key`` is the key of the value's first block. Return None if that block is not in memory or does not start a value.
        """
        store = self._node.last_generation.store
        if store.layout.order != CROSS_LAYER or (block := store.find((key,))[0]) is None:
            return None
        return read_version(self._get_arena(), store.layout, block)

    def describe_chain(self, first: BlockKey) -> tuple[Namespace, int]:
        """Return the namespace and put timestamp to send to a peer with the prefix or value that starts at ``first``.

        Only clients' values have a timestamp, so it is 0 for KV.
        """
        block = self._node.last_generation.store.ask(lambda pool, _: pool.stored().get(first))
        version = self.read_version(first)
        return block.namespace if block else NO_NAMESPACE, version.stamp if version else 0

    def is_dead(self, key: BlockKey, namespace: Namespace = NO_NAMESPACE) -> bool:
        """Return whether memory has a block under ``key`` that was replaced, deleted or erased."""
        order = self._order
        if order.is_empty or (store := self._node.store_or_none) is None:
            return False
        version = self.read_version(key)
        if version is not None and self._is_replaced(store, key, version):
            return True
        if not order.floors or (block := store.peek(key)) is None:
            return False
        tenant = hash_tenant(namespace or block.namespace)
        for floor in order.floors.select(store.weights, tenant, key if version else None):
            if version is not None and version.stamp < floor.get_stamp(key):
                return True
            if block.stored_at <= order.erased_at.get(floor.scope, -math.inf) and key not in floor.kept_heads:
                is_later = block.stored_at > order.issued_by[floor.scope] + _ERASE_SECONDS
                if not is_later or store.copied_at[block.id] >= block.stored_at:
                    return True
        return False

    def clear(self, keys: Sequence[BlockKey], namespace: Namespace = NO_NAMESPACE) -> bool:
        """Evict the prefix or client's value with the block ``keys`` from memory if it was replaced, deleted or erased.

        Return True if no stale copy remains. Return False if its first block is stale but cannot be evicted, because it is in
        use.
        """
        if not keys or not self.is_dead(keys[0], namespace):
            return True
        self._node.discard(keys[:1])
        return not self._node.last_generation.store.count_prefix(keys[:1])

    def is_erased_since(self, namespace: Namespace, since: float) -> bool:
        """Return whether a namespace was erased after the monotonic time ``since``."""
        floors = self._order.floors.select(self._node.last_generation.store.weights, hash_tenant(namespace))
        return any(since <= self._order.erased_at[floor.scope] for floor in floors)

    async def require_source(self, source: NodeInfo, namespace: Namespace) -> bool:
        """Exchange erase records with a peer before taking its blocks, and return whether that worked.

        Raises PeerUnavailableError if the exchange failed and an erase covers this namespace, because the peer could then send
        erased blocks.
        """
        exchange = self._order.exchange
        if exchange is None or await exchange.prepare_source(source):
            return True
        weights = self._node.last_generation.store.weights
        for floor in self._order.floors:
            # If the blocks' tenant (namespace) is unknown, assume that an erase of any tenant covers them. Sidecars of earlier
            # releases do not send the tenant when they migrate or replicate blocks.
            if floor.scope.covers(weights, hash_tenant(namespace) if namespace else floor.scope.tenant or 0):
                why = "it is unreachable or runs an earlier release, so it has not applied an erase"
                raise PeerUnavailableError("the peer may have erased blocks", where=Where(peer=str(source.address)), why=why)
        return False

    async def select_offered(self, keys: Sequence[BlockKey], stamp: int, namespace: Namespace) -> Sequence[BlockKey]:
        """Return which of ``keys`` to accept from a peer that wants to copy a prefix or a client's value to this pool.

        ``stamp`` is the time at which the peer's version of the value was put. An older local version is evicted. If a different
        local version remains, only the first key is returned: the pool already has that block, so nothing is transferred.
        """
        node = self._node
        store = node.generation.store
        if not keys:
            return keys
        head = keys[0]
        self._order.note_put(head, stamp)
        may_be_value = node.worker.role is Role.STORE and store.layout.order == CROSS_LAYER
        if may_be_value and node.disk is not None and not store.count_prefix((head,)) and node.disk.may_have(head):
            await node.disk.bring((head,), 0, namespace)
        if not self.clear(keys, namespace):
            return keys[:1]
        block = store.find((head,))[0]
        header = read_header(self._get_arena(), store.layout, block) if may_be_value and block is not None else None
        if header is None or header.list_keys(head, store.layout.block_bytes)[: len(keys)] == tuple(keys):
            return keys
        return keys[:1]

    def check_arrival(self, key: BlockKey, block: BlockId, *, is_source_current: bool) -> None:
        """Discard a value that a peer has just sent, whose first block is ``block``, unless it is known to be the latest."""
        store = self._node.last_generation.store
        if (version := self.read_version(key)) is None or store.find((key,)) != (block,):
            return
        if self.is_dead(key) or self._is_doubtful(key, version, is_source_current=is_source_current):
            disk = self._node.disk
            # Evict the possibly stale value that the peer has sent. The reason ASKED also deletes the key from disk, whereas
            # NEEDED affects only memory. Use NEEDED if the disk may have its own version, which may be valid.
            why = Removal.NEEDED if disk is not None and disk.may_have(key) else Removal.ASKED
            store.ask(lambda pool, _: pool.evict((key,), why))
        elif version.stamp:
            self._order.note_put(key, version.stamp)
        else:
            # The peer's copy has no put timestamp, so mark its age as unknown. Otherwise a later restore would take the time of
            # its write to the local disk for that of its put, and make it look newer than it is.
            write_stamp(self._get_arena(), store.layout, block, UNKNOWN_STAMP)

    def _may_replace_unlogged_copy(self, keys: Sequence[BlockKey]) -> bool:
        """Return whether a put of the value with these ``keys`` may leave an older version on a disk that this pool cannot clean.

        That is another local pool's disk, or disk files that no pool has open. Only the put's log record marks such a version as
        stale, so the caller must sync that record, or a crash could bring the old version back. The log of puts cannot tell
        whether an older version exists, because it overwrites its oldest entries.
        """
        for pool in self._order.pools:
            if pool is not self and any(map(pool.may_have, keys)):
                return True
        return self._order.may_have_closed_copy()

    def _is_replaced(self, store: Store, head: BlockKey, version: Version) -> bool:
        order = self._order
        if version.stamp < order.find_change(head):
            return True
        if version.alias is not None and version.stamp < order.find_change(version.alias):
            return True
        is_old = may_be_outdated(version, order.puts.own_horizon, order.deletes.own_horizon)
        return is_old and may_be_outdated(version, *self.update_disk_gaps(store).own)

    def _is_doubtful(self, head: BlockKey, version: Version, *, is_source_current: bool) -> bool:
        """Return whether a peer's copy of a value may be stale, because the record of a later put or delete may be missing."""
        order = self._order
        stamp = version.stamp
        if not is_source_current and may_be_outdated(version, order.puts.fleet_horizon, order.deletes.fleet_horizon):
            return True
        # A crash may have lost the log records of puts up to the time ``lost_until``, so an older value may have been replaced
        # without a trace. The exception is a value whose own put is still logged: a put that replaces a logged one is always
        # synced to disk first, so its record would have survived.
        if stamp < order.lost_until and not version.is_immutable and order.puts.find(head) < max(stamp, UNKNOWN_STAMP):
            return True
        storage = order.storage
        if storage is not None and not storage.is_complete and order.clock.to_monotonic(stamp) < storage.started_at:
            return True
        disk = self._node.disk
        if disk is None or order.find_change(head):
            return False
        # The bounded logs of puts and deletes have no entry for this key, so only the local disk can show that a newer version
        # exists. Distrust the peer's copy if the disk may have one with a later timestamp, or any copy at all if the peer's has
        # no timestamp.
        min_newer_stamp = stamp + 1 if stamp > UNKNOWN_STAMP else 0
        return disk.may_have(head, min_newer_stamp)

    def _get_arena(self) -> Bytes:
        return self._node.last_generation.regions.memory(_ARENA_REGION)
