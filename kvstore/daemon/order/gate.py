"""Keeps a pool from serving blocks in its memory that have been replaced, deleted or erased.

Besides KV prefixes, a pool holds *values*: data that a client stores under a key of its own choice, and can replace or delete.
This module timestamps them, so that stale copies can be recognized.

Data from disk, object storage and peers always passes through memory before it is served. It is therefore enough to check the
first block of each prefix or value there.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import compress, repeat
from pathlib import Path
from typing import Protocol

from kvferry.errors import InvalidRequestError, OverloadedError, PeerUnavailableError, Where
from kvferry.keys import NO_NAMESPACE, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.order.exchange import Exchange
from kvferry.kvstore.daemon.order.holders import Holders
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.records import NO_TENANT, tenant_of
from kvferry.kvstore.objects.runs import folder_of
from kvferry.kvstore.order.floors import Floor, Scope
from kvferry.kvstore.order.gaps import DiskGaps, VouchedCopies, may_be_outdated, note_block_size
from kvferry.kvstore.order.holders import make_listed_key
from kvferry.kvstore.order.stamps import UNKNOWN_STAMP
from kvferry.kvstore.pool.journal import Removal
from kvferry.kvstore.pool.values import FoundValues, ValueQuery
from kvferry.kvstore.value_heads import (
    Version,
    read_header,
    read_version,
    read_versions,
    sample_markers,
    select_older,
    write_stamp,
    write_stamps,
)
from kvferry.layout import CROSS_LAYER
from kvferry.node import NodeInfo
from kvferry.types import BlockId, Pin, Role

# A write can race with a bulk deletion (an erase). If it finishes within this time after the deletion was issued, it may have
# started earlier, so its blocks can be treated as deleted too.
_ERASE_SECONDS = 1.0
MAX_DISCARDED = 2048
"""The number of dead blocks that are evicted at once, which takes a few milliseconds."""


@lru_cache(maxsize=1024)
def hash_tenant(namespace: Namespace) -> int:
    """Return the numeric ID of a namespace's tenant. Blocks on disk and requests to erase a tenant are recorded with it."""
    return tenant_of(get_tenant(namespace))


def find_certain_time(order: Order, floor: Floor) -> float:
    """Return the monotonic time up to which every block that was stored in the floor's scope is dead, without a further check."""
    scope = floor.scope
    if scope.marker or floor.kept or scope not in order.erased_at:
        return -math.inf
    return min(order.erased_at[scope], order.issued_by[scope] + _ERASE_SECONDS)


class GatedDisk(Protocol):
    """The disk tier's methods that are needed to find and remove the data that was replaced, deleted or erased."""

    @property
    def directories(self) -> Sequence[Path]: ...
    @property
    def is_whole(self) -> bool: ...
    def index(self) -> DiskIndex | None: ...
    def describe_failure(self) -> str: ...
    def may_have(self, root: BlockKey, min_stamp: int = 0) -> bool: ...
    async def bring(self, keys: Sequence[BlockKey], stored: int, namespace: Namespace = NO_NAMESPACE) -> int: ...
    async def delete(self, keys: Collection[BlockKey]) -> int | None: ...
    async def find_format_dirs(self) -> tuple[Path, ...]: ...


class Gate:
    """Keeps a block pool from serving data that was replaced, deleted or erased. Use it only on the event loop.

    Attributes:
        origin: The ID that marks this pool's entries in the logs of puts and deletes, which all of a sidecar's pools share.
        disk: The pool's disk tier. The pool sets it after opening that tier, which needs this gate.
        exchange: Shares ``order`` with peers. It is None outside a sidecar.
        holders: Tells peers of the changes for which clients wait. It is None outside a sidecar.
        shares_values: Whether a peer has called about a change to a value, as it does until the pool reports its marker key.
        gates: The gates of all of the sidecar's pools that cache blocks.
        evictions: The tasks that are evicting the values of a ``remove_all`` in the background.
        swept_version: The version of the floors whose dead blocks the sweep has removed from memory.
    """

    def __init__(self, state: PoolState, order: Order) -> None:
        self.order = order
        self.origin = next(order.origins)
        self.disk: GatedDisk | None = None
        self.exchange: Exchange | None = None
        self.holders: Holders | None = None
        self.shares_values = False
        self.gates = [self]
        self.evictions: set[asyncio.Task[None]] = set()
        self.swept_version = 0
        self.state = state
        self._vouched = VouchedCopies()
        self._named_store: Store | None = None
        self._format_name = ""

    @property
    def open_format(self) -> str:
        """An ID for the disk-tier files that the pool has open, or "" if any of its disk directories is out of service.

        The ID is derived from the model, the KV layout and the first directory's path, because each combination has its own
        files.
        """
        disk = self.disk
        is_open = disk is not None and disk.is_whole and self._named_store is self.state.store_or_none
        return self._format_name if is_open else ""

    @property
    def is_catching_up(self) -> bool:
        """Whether the sidecar may have missed changes to values, after a pause such as SIGSTOP."""
        return self.exchange is not None and self.exchange.was_frozen

    @property
    def is_swept(self) -> bool:
        """Whether the sweep has applied every floor to the pool's memory."""
        return self.swept_version == self.order.floors.version

    @property
    def is_log_failing(self) -> bool:
        """Whether the socket directory lacks some of the sidecar's puts and deletes, as when its file system is full."""
        storage = self.order.storage
        return storage is not None and bool(storage.recent.error)

    @property
    def is_alone(self) -> bool:
        """Whether no other sidecar can have a copy of a value."""
        return self.holders is None or self.holders.is_alone

    def choose_listed_key(self) -> BlockKey | None:
        """Return the marker key that the pool may report once the directory has its values. See ``order.holders``."""
        store = self.state.store_or_none
        if store is None or self.is_alone or not (store.has_only_values or self.shares_values):
            return None
        is_disk_listed = self.disk is None or self.disk.is_whole
        return make_listed_key(store.weights) if is_disk_listed else None

    def has_lent_any(self, keys: Sequence[BlockKey]) -> bool:
        """Return whether a peer has just copied any of these values, apart from those that were deleted since."""
        order = self.order
        if not order.loans.find_borrowers(keys):
            return False
        return bool(order.loans.find_borrowers([key for key in keys if not self._is_deleted(key)]))

    def list_in_other_pools(self, heads: Sequence[BlockKey]) -> list[BlockKey]:
        """Return the values that the sidecar's other pools have, apart from the deleted ones."""
        found: list[BlockKey] = []
        for gate in self.gates:
            if gate is not self and gate.state.store_or_none is not None:
                found += compress(heads, gate.probe(heads))
        return [head for head in found if not self._is_deleted(head)]

    def may_have(self, head: BlockKey) -> bool:
        """Return whether an entry that a client stored with ``put_value`` may be on this pool's disk, now or later.

        ``head`` is the key of the entry's first block. A copy in memory counts, because it may still be written to disk. The
        result is False for a pool without a disk.
        """
        disk = self.disk
        store = self.state.store_or_none
        if disk is None or store is None:
            return False
        return disk.may_have(head) or store.count_prefix((head,)) > 0

    def probe(self, keys: Sequence[BlockKey]) -> list[bool]:
        """Return whether each block is in memory or on an open disk. Those that await :attr:`evictions` are evicted first."""
        if self.evictions:
            self.discard_all(self.select_dead(keys))
        disk = (self.disk.index() if self.disk else None) or ()
        found = self.state.last_generation.store.find(keys)
        return [block is not None or key in disk for key, block in zip(keys, found, strict=True)]

    def probe_live(self, heads: Sequence[BlockKey]) -> list[bool]:
        """Do :meth:`probe` for values, but leave out the dead ones that the sweeps have yet to remove."""
        store = self.state.last_generation.store
        found = self.probe(heads)
        dead = set(self.select_dead(heads))
        live = []
        for head, is_stored, block in zip(heads, found, store.find(heads), strict=True):
            if is_stored and block is None and self.disk is not None:
                live.append(self.disk.may_have(head, self.order.floors.find_stamp(store.weights, NO_TENANT, head)))
            else:
                live.append(is_stored and head not in dead)
        return live

    def stamp_put(self, head: BlockKey, block: BlockId) -> bool:
        """Do :meth:`stamp_puts` for one value, unless the pool has not cached its first block, ``block``."""
        return self.state.generation.store.find((head,)) == (block,) and self.stamp_puts((head,))

    def stamp_puts(self, heads: Sequence[BlockKey]) -> bool:
        """Timestamp values that a client has just stored, which makes each the latest version of its key.

        Return whether the caller must wait for their records to reach a disk (:meth:`save_put`) before it acknowledges the puts.
        """
        order = self.order
        store = self.state.generation.store
        has_disk = self.disk is not None
        must_save = False
        stamps = {}
        changes = []
        for head, block, version in self._read_versions(store, heads):
            if version is None or version.stamp:
                continue
            stamp = order.clock.stamp()
            stamps[block] = stamp
            changes.append((head, stamp))
            if version.alias is not None:
                changes.append((version.alias, stamp))
            if has_disk:
                must_save |= self._must_save(head, version, stamp)
        write_stamps(self.state.last_generation.arena, store.layout, stamps)
        order.record(order.puts, changes, self.origin)
        return must_save or self.is_log_failing

    async def save_put(self) -> None:
        """Wait until the log entry for a client's latest put is durable on disk.

        The entry marks earlier data under the same key as outdated. If a crash lost it, another rank or sidecar could bring that
        data back.

        If the disk has failed, the log in the socket directory suffices. Raises PeerUnavailableError if that has failed too.
        """
        if (storage := self.order.storage) is None:
            return
        disk = self.disk
        has_failed = disk is not None and disk.index() is None and disk.describe_failure()
        if not has_failed:
            self.order.lease.is_stuck = bool(await storage.save())
        if has_failed or self.order.lease.is_stuck:
            self.require_logged()

    def require_logged(self) -> None:
        """Raise PeerUnavailableError unless the log in the socket directory has all of the sidecar's latest puts and deletes."""
        storage = self.order.storage
        if storage is not None and (why := storage.recent.retry()):
            where = Where(peer=str(self.state.address))
            raise PeerUnavailableError("the put cannot be recorded", where=where, why=why, hint="Free some space, and retry.")

    def update_disk_gaps(self, store: Store) -> DiskGaps:
        """Update and return the timestamps before which a client's key-value entry on disk may be stale.

        The sidecar logs puts and deletes in ring buffers, and removes the entries that they supersede from disk in the
        background. While the disk is closed or has failed, log records can be overwritten before they are applied. The result has
        the timestamps of the latest put and the latest delete that were lost in this way.
        """
        disk = self.disk
        if disk is None or store.layout.order != CROSS_LAYER:
            return DiskGaps()
        if store is not self._named_store:
            self._named_store = store
            self._format_name = f"{disk.directories[0]}:{folder_of(store.stored_layout, store.fingerprint)}"
        if store.has_only_values and disk.index() is None:  # The saved gaps are loaded while the disk opens.
            note_block_size(self.order.disk_gaps, self._format_name)
        gaps = self.order.ensure_disk_gaps(self._format_name)
        gaps.update(self.order.logs)
        return gaps

    def may_lend(self, key: BlockKey) -> bool:
        """Return whether a block in memory may be sent to a peer, which it may not if it could be stale.

        KV blocks never go stale. But clients also store byte strings, which they can replace or delete through any sidecar. Such
        data is withheld if this pool may have missed that change. The peer might not detect stale data itself, because it
        remembers only a limited number of changes.
        """
        order = self.order
        if not (order.puts.fleet_horizon or order.deletes.fleet_horizon) or (version := self.read_version(key)) is None:
            return True
        return not self.is_dead(key) and not may_be_outdated(version, *self._find_missed())

    def record_deletes(self, heads: Iterable[BlockKey]) -> None:
        """Record that a client has deleted the byte strings with the keys ``heads``, so that all sidecars learn of it.

        Those with a hard pin, which forbids eviction, are skipped and stay valid. The caller waits for them to be unpinned.
        """
        stored = self.state.last_generation.store.ask(lambda pool, _: pool.stored())
        self.record_unpinned_deletes(head for head in heads if (block := stored.get(head)) is None or block.pin is not Pin.HARD)

    def record_unpinned_deletes(self, heads: Iterable[BlockKey]) -> None:
        self.order.record(self.order.deletes, list(zip(heads, repeat(self.order.clock.stamp()))), self.origin)

    def require_caught_up(self) -> None:
        if self.is_catching_up:
            raise OverloadedError("the sidecar is catching up with its peers", why="it was frozen", hint="Retry.")

    def read_version(self, key: BlockKey) -> Version | None:
        """Read the version, including the put timestamp, from the header of a value that a client has stored.

        ``key`` is the key of the value's first block. Return None if that block is not in memory or does not start a value.
        """
        store = self.state.last_generation.store
        if store.layout.order != CROSS_LAYER or (block := store.find((key,))[0]) is None:
            return None
        return read_version(self.state.last_generation.arena, store.layout, block)

    def find_unnamed_tenant(self, key: BlockKey) -> int:
        """Return the ID of a block's tenant if only the disk knows it, or else NO_TENANT.

        The disk stores no names, so a pinned prefix has none after a restart, until a request uses it.
        """
        disk = self.disk
        index = disk.index() if disk is not None else None
        if index is None or (block := self.state.last_generation.store.peek(key)) is None or block.namespace:
            return NO_TENANT
        record = index.get(key)
        return record.tenant if record else NO_TENANT

    def describe_chain(self, first: BlockKey) -> tuple[Namespace, int]:
        """Return the namespace and timestamp to send to a peer along with the blocks that start at the key ``first``.

        If the blocks hold data that a client stored through the key-value API, the timestamp is that of its put. For a prompt's
        KV cache, it is 0. Raises InvalidRequestError if their tenant cannot be named.
        """
        if self.find_unnamed_tenant(first):
            why = "no request has used it since it was restored, so an erase of its tenant would miss the copy"
            raise InvalidRequestError("the prefix cannot be copied yet", why=why, hint="Send a request with this prefix first.")
        block = self.state.last_generation.store.ask(lambda pool, _: pool.stored().get(first))
        version = self.read_version(first)
        return block.namespace if block else NO_NAMESPACE, version.stamp if version else 0

    def is_dead(self, key: BlockKey, namespace: Namespace = NO_NAMESPACE) -> bool:
        """Return whether memory holds a stale block under ``key``: its data has been overwritten, deleted or erased."""
        order = self.order
        if order.is_empty or (store := self.state.store_or_none) is None:
            return False
        return self._is_stale(store, key, self.read_version(key), namespace)

    def select_dead(self, keys: Sequence[BlockKey]) -> list[BlockKey]:
        """Return those of ``keys`` for which :meth:`is_dead` holds."""
        if self.order.is_empty or (store := self.state.store_or_none) is None:
            return []
        return [key for key, _, _, is_stale, _ in self._check_each(store, keys, NO_NAMESPACE) if is_stale]

    def select_removed(self, heads: Sequence[BlockKey], scope: Scope) -> list[BlockKey]:
        """Return those of ``heads`` that the floor of ``scope`` has made stale. For a marker, that takes no step for each."""
        floor = self.order.floors.get(scope)
        generation = self.state.generation_or_none
        is_by_stamp = bool(scope.marker) and scope not in self.order.erased_at
        if floor is None or floor.kept or not is_by_stamp or generation is None or not generation.store.has_only_values:
            return self.select_dead(heads)
        return select_older(generation.arena, generation.store.block_bytes, heads, generation.store.find(heads), floor.stamp)

    def find_values(
        self, heads: Sequence[BlockKey], namespace: Namespace, max_blocks: int, skipped: Collection[BlockKey] = ()
    ) -> FoundValues:
        """Find the first of the values that are in memory and not stale, up to ``max_blocks`` but at least one.

        Stale values are deferred, like those in ``skipped``. Raises ProtocolError if a head is another kind of block.
        """
        store = self.state.last_generation.store
        min_stamp = self.find_safe_stamp(store.weights, namespace, sample_markers(heads))
        logs = self.order.list_used_logs()
        memory = self.state.last_generation.arena.data
        while True:
            found = store.find_values(ValueQuery(heads, memory, store.block_bytes, max_blocks, min_stamp, logs, skipped))
            stale = [head for head in found.suspects if self._is_stale(store, head, self.read_version(head), namespace)]
            if not stale:
                return found
            skipped = {*skipped, *stale}

    def clear(self, keys: Sequence[BlockKey], namespace: Namespace = NO_NAMESPACE) -> bool:
        """Evict a KV prefix or a client's byte string from memory if it is stale: overwritten, deleted or erased.

        ``keys`` are the keys of its blocks. Return True if no stale copy remains, or False if its first block cannot be
        evicted yet.
        """
        if not keys or not self.is_dead(keys[0], namespace):
            return True
        self.discard_first(keys[0], len(keys))
        return not self.state.last_generation.store.count_prefix(keys[:1])

    def discard_first(self, key: BlockKey, num_wanted: int = 0) -> None:
        """Evict the dead first block of a value or prefix, of which a request wants ``num_wanted`` blocks.

        A prefix may be a system prompt with millions of descendants. The request evicts only some, and the sweep does the rest.
        """
        if self.read_version(key) is None:
            self.discard((key,), MAX_DISCARDED + num_wanted)
        else:
            self.discard_all((key,))

    def discard(self, keys: Collection[BlockKey], max_blocks: int = MAX_DISCARDED) -> int:
        """Evict up to ``max_blocks`` of the dead blocks ``keys`` and their descendants, deepest first, and return how many.

        A block stays while any descendant awaits its turn, so that it keeps hiding them.
        """
        deepest = self.state.last_generation.store.ask(lambda pool, _: pool.list_deepest(keys, max_blocks))
        return self.discard_all(deepest)

    def discard_all(self, keys: Collection[BlockKey]) -> int:
        """Evict deleted or erased blocks and their descendants, even if pinned, unless they are in use. Return the count."""
        store = self.state.last_generation.store
        store.ask(lambda pool, _: pool.unpin(keys) if pool.pinned else 0)
        return store.evict(keys)

    def is_erased_since(self, namespace: Namespace, since: float) -> bool:
        """Return whether a namespace was erased after the monotonic time ``since``."""
        floors = self.order.floors.select(self.state.last_generation.store.weights, hash_tenant(namespace))
        return any(since <= self.order.erased_at[floor.scope] for floor in floors)

    async def require_source(self, source: NodeInfo, namespace: Namespace) -> bool:
        """Before fetching a peer's blocks, synchronize the list of erased tenants and models with it. Return whether that worked.

        Raises PeerUnavailableError if it failed and data of the tenant ``namespace`` has been erased, because the peer could then
        send erased blocks.
        """
        exchange = self.exchange
        if exchange is None or await exchange.prepare_source(source):
            return True
        weights = self.state.last_generation.store.weights
        for floor in self.order.floors:
            # If the blocks' tenant (namespace) is unknown, assume that an erase of any tenant covers them.
            if floor.scope.covers(weights, hash_tenant(namespace) if namespace else floor.scope.tenant or 0):
                why = "it is unreachable, so it has not applied an erase"
                raise PeerUnavailableError(
                    "the peer may still hold erased blocks", where=Where(peer=str(source.address)), why=why
                )
        return False

    async def select_offered(self, keys: Sequence[BlockKey], stamp: int, namespace: Namespace) -> Sequence[BlockKey]:
        """Return which of the blocks ``keys`` to accept from a peer that wants to replicate them to this pool.

        The blocks hold either a KV prefix or a *value*, a byte string that a client has stored. ``stamp`` is the time at which
        the peer's version of the value was stored.

        An older local version is evicted. Any other differing local version is kept, and then only the first key is returned.
        That transfers nothing, because the pool already has that block.
        """
        store = self.state.generation.store
        if not keys:
            return keys
        head = keys[0]
        self.order.note_put(head, stamp)
        may_be_value = self.state.worker.role is Role.STORE and store.layout.order == CROSS_LAYER
        if may_be_value and self.disk is not None and not store.count_prefix((head,)) and self.disk.may_have(head):
            await self.disk.bring((head,), 0, namespace)
        if not self.clear(keys, namespace):
            return keys[:1]
        block = store.find((head,))[0]
        header = (
            read_header(self.state.last_generation.arena, store.layout, block) if may_be_value and block is not None else None
        )
        if header is None or header.list_keys(head, store.layout.block_bytes)[: len(keys)] == tuple(keys):
            return keys
        return keys[:1]

    def check_arrivals(self, heads: Sequence[BlockKey], namespace: Namespace, *, is_source_current: bool) -> None:
        """Evict the values that were just received from a peer, unless each is known to be the latest version.

        A value is a byte string that a client has stored and may since have replaced or deleted. ``heads`` are the keys of their
        first blocks.
        """
        store = self.state.last_generation.store
        if is_source_current and any(missed := self._find_missed()):
            for key, _, version in self._read_versions(store, heads):
                if version is not None and may_be_outdated(version, *missed):
                    self._vouched.add(key, version.stamp, missed)
        for key, block, version, is_stale, changed_at in self._check_each(store, heads, namespace):
            if version is None:
                continue
            if is_stale or self._is_doubtful(key, version, is_source_current=is_source_current):
                disk = self.disk
                # The copy from the peer may be stale, so evict it. If the local disk may have its own, possibly valid, copy,
                # evict only from memory (Removal.NEEDED). Otherwise delete the key from both memory and disk (Removal.ASKED).
                why = Removal.NEEDED if disk is not None and disk.may_have(key) else Removal.ASKED
                _evict(store, key, why)
            elif version.stamp > changed_at:
                self.order.note_put(key, version.stamp)
            elif not version.stamp:
                # The peer's copy of this key-value entry does not say when a client wrote it, so mark that time as unknown.
                # Otherwise a later read from the local disk would use the time of the disk write, and the entry would look newer
                # than it is.
                write_stamp(self.state.last_generation.arena, store.layout, block, UNKNOWN_STAMP)

    def _is_deleted(self, head: BlockKey) -> bool:
        return self.order.deletes.find(head) > self.order.puts.find(head)

    def _read_versions(self, store: Store, heads: Sequence[BlockKey]) -> Iterable[tuple[BlockKey, BlockId, Version | None]]:
        """Return each of ``heads`` that is in memory, with its block and its version."""
        blocks = {head: block for head, block in zip(heads, store.find(heads), strict=True) if block is not None}
        versions = read_versions(self.state.last_generation.arena, store.layout, list(blocks.values()))
        return zip(blocks, blocks.values(), versions, strict=True)

    def _check_each(
        self, store: Store, heads: Sequence[BlockKey], namespace: Namespace
    ) -> Iterator[tuple[BlockKey, BlockId, Version | None, bool, int]]:
        """Yield each head in memory with its block, its version, whether it is stale, and the stamp of its latest change.

        Most values are no older than anything that could make them stale, and so need no :meth:`_is_stale`.
        """
        found = list(self._read_versions(store, heads))
        if not found:
            return
        stored = [head for head, _, _ in found]
        min_stamp = self.find_safe_stamp(store.weights, namespace, sample_markers(stored))
        for (head, block, version), changed_at in zip(found, self.order.find_changes(stored), strict=True):
            is_suspect = version is None or version.alias is not None or version.stamp < min_stamp or version.stamp < changed_at
            yield head, block, version, is_suspect and self._is_stale(store, head, version, namespace), changed_at

    def find_safe_stamp(self, weights: str, namespace: Namespace, markers: tuple[BlockKey, ...]) -> int:
        """Return the stamp from which on no floor or forgotten change makes a value with a marker of these heads stale."""
        order = self.order
        floor_stamp = order.floors.find_safe_stamp(weights, hash_tenant(namespace), markers, order.erased_at)
        return max(floor_stamp, order.puts.own_horizon, order.deletes.own_horizon, *self._find_missed())

    def _find_missed(self) -> tuple[int, int]:
        """Return the stamps of the latest put and the latest delete that this sidecar or the pool's disk has missed."""
        puts, deletes = self.order.logs
        if not (puts.fleet_horizon or deletes.fleet_horizon):
            return puts.missed, deletes.missed
        put_stamp, delete_stamp = self.update_disk_gaps(self.state.last_generation.store).fleet
        return max(puts.missed, put_stamp), max(deletes.missed, delete_stamp)

    def _is_stale(self, store: Store, key: BlockKey, version: Version | None, namespace: Namespace) -> bool:
        order = self.order
        if version is not None and self._is_replaced(store, key, version):
            return True
        # An engine deletes a KV block that it has found bad. The same key may have been stored again since.
        deleted = order.deletes.find(key) if version is None else 0
        if deleted and (block := store.peek(key)) is not None and block.stored_at <= order.clock.to_monotonic(deleted):
            return True
        if not order.floors:
            return False
        if not namespace:
            if (block := store.peek(key)) is None:
                return False
            namespace = block.namespace
        tenant = hash_tenant(namespace) or self.find_unnamed_tenant(key)
        for floor in order.floors.select(store.weights, tenant, key if version else None):
            if version is not None and version.stamp < floor.get_stamp(key):
                return True
            erased_at = order.erased_at.get(floor.scope)
            if erased_at is None or (block := store.peek(key)) is None:
                continue
            if block.stored_at <= erased_at and key not in floor.kept_heads:
                is_later = block.stored_at > order.issued_by[floor.scope] + _ERASE_SECONDS
                if not is_later or store.copied_at[block.id] >= block.stored_at:
                    return True
        return False

    def _must_save(self, head: BlockKey, version: Version, stamp: int) -> bool:
        """Return whether a put that is about to be logged must reach a disk before it is acknowledged."""
        order = self.order
        keys = (head,) if version.alias is None else (head, version.alias)
        replaces = max(map(order.puts.find, keys)) > max(map(order.deletes.find, keys))
        if version.is_immutable:
            return replaces
        has_lease = order.lease.admit(stamp)
        return replaces or not has_lease or self._may_replace_unlogged_copy(keys)

    def _may_replace_unlogged_copy(self, keys: Sequence[BlockKey]) -> bool:
        """Return whether overwriting the key-value entry stored under ``keys`` may leave its old version on another disk.

        This pool cannot delete from another local pool's disk, or from disk files that no pool has open. Only the log record of
        the overwrite marks a version there as stale. The caller must then flush that record to disk, or a crash could bring the
        old version back.

        The log itself cannot tell whether an old version exists, because it keeps only recent writes.
        """
        for gate in self.gates:
            if gate is not self and any(map(gate.may_have, keys)):
                return True
        # Closed files can hold a version that the log does not know only once the log has begun to overwrite its oldest entries.
        puts = self.order.puts
        if not puts.horizon:
            return False
        open_formats = {gate.open_format for gate in self.gates}
        return any(name not in open_formats and gaps.applied >= puts.own_horizon for name, gaps in self.order.disk_gaps.items())

    def _is_replaced(self, store: Store, head: BlockKey, version: Version) -> bool:
        order = self.order
        if version.stamp < order.find_change(head):
            return True
        if version.alias is not None and version.stamp < order.find_change(version.alias):
            return True
        missed = self._find_missed()
        if may_be_outdated(version, *missed) and not self._vouched.has(head, version.stamp, missed):
            return True
        is_old = may_be_outdated(version, order.puts.own_horizon, order.deletes.own_horizon)
        return is_old and may_be_outdated(version, *self.update_disk_gaps(store).own)

    def _is_doubtful(self, head: BlockKey, version: Version, *, is_source_current: bool) -> bool:
        """Return whether a peer's copy of a client's key-value entry may be stale.

        It may be if the entry could have been overwritten or deleted since, without this sidecar having a log record of that.
        """
        order = self.order
        stamp = version.stamp
        if not is_source_current and may_be_outdated(version, order.puts.fleet_horizon, order.deletes.fleet_horizon):
            return True
        # A crash may have lost entries of the put log up to the time ``lost_until``. A value written before then may have been
        # overwritten without a trace, so treat it as possibly stale. It can still be trusted if the log has the put that wrote
        # it: an overwrite of a logged value is always synced to disk first, so the crash cannot have lost one.
        if stamp < order.lost_until and not version.is_immutable and order.puts.find(head) < max(stamp, UNKNOWN_STAMP):
            return True
        storage = order.storage
        if storage is not None and not storage.is_complete and order.clock.to_monotonic(stamp) < storage.started_at:
            return True
        disk = self.disk
        if disk is None or order.find_change(head):
            return False
        # Check whether the peer's copy of this key may be stale. The logs of recent puts and deletes do not mention the key, so
        # only the local disk can reveal a newer version. If the peer's copy has no timestamp, any version on disk counts as
        # newer.
        min_newer_stamp = stamp + 1 if stamp > UNKNOWN_STAMP else 0
        return disk.may_have(head, min_newer_stamp)


def _evict(store: Store, key: BlockKey, why: Removal) -> None:
    store.ask(lambda pool, _: pool.evict((key,), why))
