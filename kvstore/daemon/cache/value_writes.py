"""Allocates the blocks of a client's new values, and decides which are published. See ``kvstore.value_batches``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from kvferry.errors import CancelledByCallerError
from kvferry.keys import BlockKey
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.cache.deleter import Deleter, limit_removal
from kvferry.kvstore.daemon.cache.value_pool import ValuePool
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.kvstore.value_batches import CommitValues, HeldValues, ReserveValues, plan_reservation
from kvferry.kvstore.value_heads import read_chains
from kvferry.types import OwnerId, request_of

_Keys = tuple[BlockKey, ...]


@dataclass(eq=False, kw_only=True)
class ValueWrites:
    """Serves writes of values to one store pool. Event loop only."""

    pool: ValuePool
    holds: Holds
    gate: Gate
    deleter: Deleter
    prefetcher: Prefetcher
    disk: DiskTier | None
    lookups: Lookups
    links: KeyLinks
    pending_writes: PendingWrites
    _waiting: set[OwnerId] = field(default_factory=set)

    def cancel(self, owner: OwnerId) -> None:
        """Keep a waiting call of ``owner`` from taking blocks, because its release has arrived already."""
        self._waiting.discard(owner)

    def try_reserve(self, request: ReserveValues, respond: Callable[[HeldValues], None]) -> bool:
        """Do :meth:`reserve` and respond, unless prefetches may be in the way."""
        if is_idle := self.prefetcher.is_idle:
            respond(self._allocate(request, *self._plan(request)))
        return is_idle

    async def reserve(self, request: ReserveValues) -> HeldValues:
        sizes, num_blocks = self._plan(request)
        if num_blocks:
            await self._make_room(request.owner, num_blocks)
        return self._allocate(request, sizes, num_blocks)

    def try_commit(self, request: CommitValues, respond: Callable[[_Keys], None]) -> bool:
        """Do :meth:`commit` and respond, unless that has to wait for a disk or for the removal of another version."""
        if self.disk is not None or self._list_taken(request.heads):
            return False
        self._publish(request.owner, self._read_written(request))
        respond(())
        self.pool.release(request.owner)
        return True

    async def commit(self, request: CommitValues) -> _Keys:
        """Publish the written values in place of any versions that have arrived since. Return the heads to write again."""
        values = self._read_written(request)
        if taken := self._list_taken(request.heads):
            async with limit_removal():
                for head in taken:
                    await self.deleter.retire_head(head)
            # A version may have returned during the wait for a later head. Waiting again for that one might never end.
            taken = self._list_taken(request.heads)
        store = self.pool.require_store(request.owner)
        must_save = self._publish(request.owner, {head: value for head, value in values.items() if head not in taken})
        self.pool.release_soon(store, request.owner)
        if must_save:
            await self.gate.save_put()
        return tuple(taken)

    def _plan(self, request: ReserveValues) -> tuple[tuple[int, ...], int]:
        store = self.pool.require_store(request.owner)
        room = self.pool.count_room(store, request.namespace) if len(request.heads) > 1 else 1
        return plan_reservation(request.sizes, self.gate.probe(request.heads), room, store.block_bytes)

    def _allocate(self, request: ReserveValues, sizes: tuple[int, ...], num_blocks: int) -> HeldValues:
        if not num_blocks:
            return HeldValues(sizes, ())
        reserved = self.pool.state.generation.store.acquire(request.owner, (), num_blocks, request.namespace)
        self.holds.retain(request.owner, request.retention_seconds)
        self.links.note_write_salt(request.key_salt)
        self.lookups.note_write(request_of(request.owner), request.namespace)
        return HeldValues(sizes, reserved.blocks)

    def _publish(self, owner: OwnerId, values: dict[BlockKey, tuple[int, _Keys]]) -> bool:
        """Seal and stamp the values. Return whether their records must reach a disk before the response."""
        is_sealed = self.pool.state.generation.store.seal_chains(owner, dict(values.values()))
        self.pending_writes.note_sealed()
        return is_sealed and self.gate.stamp_puts(tuple(values))

    async def _make_room(self, owner: OwnerId, num_blocks: int) -> None:
        """Abort prefetches that are in the way. Raises CancelledByCallerError if the client releases ``owner`` meanwhile."""
        self._waiting.add(owner)
        try:
            await self.prefetcher.make_room((), num_blocks)
            if owner not in self._waiting:
                raise CancelledByCallerError(f"{owner} was cancelled")
            self.pool.require_store(owner)
        finally:
            self._waiting.discard(owner)

    def _read_written(self, request: CommitValues) -> dict[BlockKey, tuple[int, _Keys]]:
        store = self.pool.require_store(request.owner)
        return read_chains(
            self.pool.state.generation.arena.data, request.heads, store.blocks_of(request.owner), store.block_bytes
        )

    def _list_taken(self, heads: _Keys) -> list[BlockKey]:
        """Return the heads that are in memory or may be on disk."""
        disk = self.disk
        blocks = self.pool.state.generation.store.find(heads)
        return [head for head, block in zip(heads, blocks, strict=True) if block is not None or (disk and disk.may_have(head))]
