"""Decides which cached blocks a request gets, and holds them for it until it releases them.

A read checks that the prefix may be served, restores what memory lacks, takes the blocks, and then checks again, because a
deletion can arrive during the restore. The statistics are recorded after the response has been sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from kvferry.common.protocol.restores import RESTORE_SECONDS
from kvferry.control import Acquire, Acquired, Lease
from kvferry.errors import OverloadedError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.cache.deleter import Deleter
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.cache.writes import add_tail
from kvferry.kvstore.daemon.order.gate import Gate, hash_tenant
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.replication.puller import Puller
from kvferry.kvstore.daemon.tiers.costs import MAX_READ_SECONDS, CostModel
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.kvstore.value_heads import Header, read_header
from kvferry.types import BlockId, OwnerId, is_probe, request_of

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

# How long one call waits for a read from a peer whose address the client has given. The client's timeout is longer for those.
_PULL_CALL_SECONDS = 15.0
# Loading a prefix back into a full pool for a client means waiting for others to release blocks. Blocks that have been in use for
# longer than this are not waited for, because their user may never release them, or may itself be waiting for this load. The
# client gets a shorter prefix instead.
_LASTING_HOLD_SECONDS = RESTORE_SECONDS + 1.0


@dataclass(eq=False, kw_only=True)
class Leases:
    """Serves the lookups of one cache pool. Event loop only."""

    state: PoolState
    holds: Holds
    members: Members
    gate: Gate
    deleter: Deleter
    restorer: Restorer
    prefetcher: Prefetcher
    long_reads: LongReads
    objects: ObjectTier | None
    pending_writes: PendingWrites
    lookups: Lookups
    links: KeyLinks
    costs: CostModel
    puller: Puller

    async def serve(self, request: Lease) -> tuple[BlockId, ...]:
        """Do :meth:`lease` for a client, whose call fails as overloaded while a long restore goes on."""
        may_take_long = request.after is None and self.state.generation.store.count_prefix(request.keys) < len(request.keys)
        if not may_take_long and request.owner not in self.long_reads:
            return await self.lease(request)
        seconds = _PULL_CALL_SECONDS if request.source else None
        blocks = await self.long_reads.serve(request.owner, partial(self.lease, request), seconds)
        self.members.require(request.owner)
        return blocks

    async def lease(self, request: Lease, *, retries: bool = True) -> tuple[BlockId, ...]:
        """Restore and hold a cached prefix for reading.

        The call connects to any peer address that its caller names, so serve it only on private sockets.
        """
        keys = request.keys
        store = self.state.generation.store
        if request.key_salt:
            self.links.note_salt(request.key_salt)
        self._delay_value_after_freeze(request)
        if keys and self.deleter.is_being_deleted(keys[0]):
            return ()
        if not self.gate.clear(keys, request.namespace):
            return self._refuse_dead(keys[0])
        checked = self.gate.order.version, store.position
        self._count_lookup(request.owner, keys)
        if len(keys) > store.available:
            keys = keys[: store.ask(lambda pool, now: pool.count_attainable(request.keys, now - _LASTING_HOLD_SECONDS))]
        started = self.state.clock.now()
        with self._anchor_tail(request):
            if request.source:
                await self.puller.copy("pull", request.source, request.keys, MAX_READ_SECONDS, request.namespace)
            wanted = Acquire(request.owner, keys, len(keys), request.namespace)
            named = (request.names, request.shard_salts) if request.names else None
            # A lookup normally waits if the pool lacks free blocks or a storage tier is slow. A lookup of a hybrid model's
            # sliding window or recurrent state, which sets ``request.after``, reports a miss instead. The engine would rather
            # recompute those than wait.
            held = await self.restorer.acquire(
                wanted,
                hits_only=True,
                waits=request.after is None,
                named=named,
                skip_objects=request.skip_objects,
                retries=retries,
            )
        self.members.require(request.owner)
        self._delay_value_after_freeze(request, held.blocks)
        if held.blocks and checked != (self.gate.order.version, store.position) and self.gate.is_dead(keys[0]):
            self.members.release(request.owner)
            return self._refuse_dead(keys[0])
        self.holds.retain(request.owner, request.retention_seconds)
        # Record the lookup's statistics after responding, so that this overlaps with the client copying the blocks. After a
        # restore, another task responds, and call_soon would come before it.
        outcome = request.owner, request.namespace, request.keys, held.restored, self.state.clock.now() - started
        asyncio.get_running_loop().call_later(0, self.lookups.answered, *outcome)
        return held.blocks

    async def acquire(self, request: Acquire) -> Acquired:
        """Hold the cached prefix of a prompt that the worker is about to prefill, and new blocks for the rest."""
        await self.prefetcher.make_room(request.keys, request.blocks)
        request = self.deleter.avoid_erased(request)
        if request.skip_restore:
            self._note_use(request.keys)
            acquired = self.state.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        else:
            self._count_lookup(request.owner, request.keys)
            started = self.state.clock.now()
            acquired = await self.restorer.acquire(request)
            waited = self.state.clock.now() - started
            self.state.session.on_end(self.costs.worker_left)
            self.costs.begin(request.owner, self.state.clock.now())
            outcome = request.owner, request.namespace, request.keys, acquired.restored, waited
            # Record the lookup's statistics after the response has been sent.
            asyncio.get_running_loop().call_soon(self.lookups.answered, *outcome)
            self.lookups.count_reuse(request, acquired)
        self.members.require(request.owner)
        self.holds.retain(request.owner, request.retention_seconds)
        self.state.session.on_end(self.pending_writes.worker_left)
        self.pending_writes.begin(request.owner, request.keys, acquired.cached_blocks, is_computed=request.skip_restore)
        self.links.salt = request.key_salt
        asyncio.get_running_loop().call_soon(self.links.record, request.owner, request.keys, request.engine_hashes)
        erased_at = self.gate.order.floors.find_cutoff(self.state.generation.store.weights, hash_tenant(request.namespace))
        return replace(acquired, erased_at=erased_at) if erased_at else acquired

    def _count_lookup(self, owner: OwnerId, keys: Sequence[BlockKey]) -> None:
        """Count a lookup toward the hit ratios that are predicted for other pool sizes, before its blocks are restored."""
        if keys and not is_probe(request_of(owner)):
            self.state.generation.store.ask(lambda pool, _: pool.count_lookup(keys))
            self._note_use(keys)

    def _note_use(self, keys: Sequence[BlockKey]) -> None:
        if self.objects is not None:
            self.objects.note_use(keys)

    def _delay_value_after_freeze(self, request: Lease, held: tuple[BlockId, ...] = ()) -> None:
        """Refuse to read a client's stored byte string (a value) while the sidecar catches up after a pause, such as SIGSTOP.

        The sidecar may have missed the value's deletion. So this releases ``held``, the blocks acquired for the read, and raises
        OverloadedError to make the client retry. Reads of KV are never refused.

        A request does not say whether it reads a value, so the first held block is checked for a value's header.
        """
        if not self.gate.is_catching_up:
            return
        has_only_values = self.state.generation.store.has_only_values
        holds_head = bool(held) and self._read_header(held[0]) is not None
        if has_only_values or holds_head:
            if held:
                self.members.release(request.owner)
            self.gate.require_caught_up()

    def _refuse_dead(self, key: BlockKey) -> tuple[()]:
        """Evict a stale block, whose data a client has overwritten, deleted or erased, and return a cache miss.

        If the data was overwritten, a peer may have the newer version. This then raises OverloadedError instead, so that the
        client retries.
        """
        version = self.gate.read_version(key)
        self.gate.discard_first(key)
        if version is not None and self.gate.order.puts.find(key) > max(version.stamp, self.gate.order.deletes.find(key)):
            raise OverloadedError("the value has been replaced", why="its earlier version is still in use", hint="Retry.")
        return ()

    def _read_header(self, block: BlockId | None) -> Header | None:
        generation = self.state.generation
        return None if block is None else read_header(generation.arena, generation.store.layout, block)

    @contextmanager
    def _anchor_tail(self, request: Lease) -> Iterator[None]:
        """Link a hybrid model's sliding-window or recurrent-state blocks to their prompt prefix while a client reads them.

        ``request.after`` is the key of the prefix's last block. Blocks that the read brings back into memory become its
        descendants in the prefix tree, so that the disk tier also saves which prefix they belong to. For ordinary KV,
        ``request.after`` is None and this does nothing.
        """
        store = self.state.generation.store
        keys = request.keys
        after = request.after
        if after is None or not keys:
            yield
            return
        store.ask(lambda pool, _: pool.tree.anchors.setdefault(keys[0], after))
        try:
            yield
        finally:
            store.ask(lambda pool, _: pool.tree.anchors.pop(keys[0], None))
        add_tail(store, self.objects, request.owner, after, len(keys))
