"""Allocates the blocks of a client's new values, and decides which are published. See ``kvstore.value_batches``."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvferry.errors import CancelledByCallerError, ProtocolError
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
from kvferry.kvstore.value_batches import DEFERRED, EXISTS, CommitValues, HeldValues, ReserveValues
from kvferry.kvstore.value_heads import count_blocks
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

    async def reserve(self, request: ReserveValues) -> HeldValues:
        owner = request.owner
        store = self.pool.require_store(owner)
        room = self.pool.count_room(store, request.namespace)
        block_bytes = store.block_bytes
        sizes = []
        num_blocks = 0
        for nbytes, exists in zip(request.sizes, self.gate.probe(request.heads), strict=True):
            num_needed = count_blocks(nbytes, block_bytes)
            if exists:
                sizes.append(EXISTS)
            elif num_blocks and num_blocks + num_needed > room:
                sizes.append(DEFERRED)
            else:
                sizes.append(nbytes)
                num_blocks += num_needed
        if not num_blocks:
            return HeldValues(tuple(sizes), ())
        await self._make_room(owner, num_blocks)
        reserved = self.pool.require_store(owner).acquire(owner, (), num_blocks, request.namespace)
        self.holds.retain(owner, request.retention_seconds)
        self.links.note_write_salt(request.key_salt)
        self.lookups.note_write(request_of(owner), request.namespace)
        return HeldValues(tuple(sizes), reserved.blocks)

    async def commit(self, request: CommitValues) -> _Keys:
        """Publish the written values in place of any versions that have arrived since. Return the heads to write again."""
        owner = request.owner
        values = self._read_written(request)
        if taken := self._list_taken(request.heads):
            async with limit_removal():
                for head in taken:
                    await self.deleter.retire_head(head)
            # A version may have returned during the wait for a later head. Waiting again for that one might never end.
            taken = self._list_taken(request.heads)
        store = self.pool.require_store(owner)
        for head in taken:
            del values[head]
        is_sealed = store.seal_chains(owner, dict(values.values()))
        self.pending_writes.note_sealed()
        must_save = is_sealed and self.gate.stamp_puts(tuple(values))
        self.pool.release_soon(store, owner)
        if must_save:
            await self.gate.save_put()
        return tuple(taken)

    async def _make_room(self, owner: OwnerId, num_blocks: int) -> None:
        """Abort prefetches that are in the way. Raises CancelledByCallerError if the client releases ``owner`` meanwhile."""
        self._waiting.add(owner)
        try:
            await self.prefetcher.make_room((), num_blocks)
            if owner not in self._waiting:
                raise CancelledByCallerError(f"{owner} was cancelled")
        finally:
            self._waiting.discard(owner)

    def _read_written(self, request: CommitValues) -> dict[BlockKey, tuple[int, _Keys]]:
        """Return where each value starts among its owner's blocks, and its keys. Raises ProtocolError for a wrong header."""
        blocks = self.pool.require_store(request.owner).blocks_of(request.owner)
        values = {}
        start = 0
        for head in request.heads:
            keys = self.pool.read_chain(head, blocks[start], len(blocks) - start) if start < len(blocks) else ()
            if not keys:
                raise ProtocolError(f"{request.owner} cannot commit its values", why="they need more blocks than it holds")
            values[head] = start, keys
            start += len(keys)
        return values

    def _list_taken(self, heads: _Keys) -> list[BlockKey]:
        """Return the heads that are in memory or may be on disk."""
        disk = self.disk
        blocks = self.pool.state.generation.store.find(heads)
        return [head for head, block in zip(heads, blocks, strict=True) if block is not None or (disk and disk.may_have(head))]
