"""Allocates the blocks that a worker writes, and decides when they enter the cache.

vLLM's connector *acquires* a prompt's blocks and *seals* them as the prefill computes them. A client that has the blocks already
*reserves* and then *commits* them. Only a seal updates the estimate of prefill time per block, from which the sidecar decides
whether to fetch blocks or let the engine recompute them. Copying is so fast that, if it counted as prefill, fetching from a peer
would never seem worthwhile.

Values are reserved and committed in batches (see ``kvstore.value_batches``). One owner holds all blocks of a batch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING

from kvferry.control import Acquire, Acquired, ReservePart, Seal
from kvferry.errors import ProtocolError, Stage, Where
from kvferry.keys import KEY_BYTES, BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.pending_writes import PendingWrites
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.deleter import Deleter, limit_removal
from kvferry.kvstore.daemon.cache.joint_writes import JointWrites
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.pool.key_links import KeyLinks
from kvferry.kvstore.value_batches import CommitValues, HeldValues, ReserveValues, plan_reservation
from kvferry.kvstore.value_heads import count_blocks, is_head, read_chains
from kvferry.types import OwnerId, Role

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier

# A batch of several values takes at most this share of the available blocks and of its tenant's quota. That leaves room for other
# callers, and gives the disk time to copy one batch before the next ones evict it.
_MAX_SHARE = 1 / 4
MAX_BLOCKS = 4096
"""This bounds how long a batch of several values blocks the event loop."""

_Keys = tuple[BlockKey, ...]


@dataclass(eq=False, kw_only=True)
class Writes:
    """Serves the writes to one cache pool. Event loop only."""

    state: PoolState
    holds: Holds
    members: Members
    gate: Gate
    deleter: Deleter
    joint_writes: JointWrites
    prefetcher: Prefetcher
    long_reads: LongReads
    disk: DiskTier | None
    objects: ObjectTier | None
    reporter: Reporter
    pending_writes: PendingWrites
    lookups: Lookups
    links: KeyLinks
    costs: CostModel

    async def reserve(self, request: Acquire) -> Acquired:
        await self.prefetcher.make_room(request.keys, request.blocks)
        self.members.require(request.owner)
        self.links.note_write_salt(request.key_salt)
        self.reporter.note_write(request.key_salt, self.state.generation.store.fingerprint)
        if self.objects is not None:
            self.objects.note_use(request.keys)
        request = self.deleter.avoid_erased(request)
        reserved = self.state.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        self.holds.retain(request.owner, request.retention_seconds)
        self.lookups.note_write(request.namespace)
        self.state.session.on_end(self.pending_writes.worker_left)
        self.pending_writes.begin(request.owner, request.keys, reserved.cached_blocks, is_computed=True)
        return reserved

    async def reserve_part(self, request: ReservePart) -> Acquired:
        if not request.keys:  # A client sends an empty request to find out whether the sidecar supports ReservePart.
            return Acquired((), 0)
        if self.joint_writes.find(request) is None:
            await self.prefetcher.make_room(request.keys, len(request.keys))
            if self.objects is not None:
                self.objects.note_use(request.keys)
        self.members.require(request.owner)
        self.links.note_write_salt(request.key_salt)
        self.gate.clear(request.keys, request.namespace)
        self.lookups.note_write(request.namespace)
        return self.joint_writes.reserve(request)

    async def commit(self, request: Seal) -> None:
        is_value = await self._prepare_seal(request)
        if self.joint_writes.commit(request.owner):
            return
        self.state.generation.store.seal(request.owner, request.blocks, request.keys)
        must_save = is_value and self.gate.stamp_put(request.keys[0], request.blocks[0])
        self.members.release_soon(request.owner)
        if must_save:
            await self.gate.save_put()

    async def seal(self, request: Seal) -> None:
        """Cache written blocks. A request without blocks says that the owner's remaining blocks are being copied."""
        if not (request.blocks or request.keys):
            self.pending_writes.note_computed(request.owner)
            return
        is_value = await self._prepare_seal(request)
        store = self.state.generation.store
        store.seal(request.owner, request.blocks, request.keys, request.after)
        self.pending_writes.note_sealed(request.owner)
        if self.disk is not None:
            self.disk.wake()
        if request.after is not None:
            add_tail(store, self.objects, request.owner, request.after, len(store.blocks_of(request.owner)))
        # If these blocks hold a byte string that a client has put (a value), timestamp the new version. There is no need to wait
        # for the timestamp to reach a disk. Callers of this RPC have already deleted the old version durably, so a crash cannot
        # bring it back.
        if is_value:
            self.gate.stamp_put(request.keys[0], request.blocks[0])
        self.costs.computed(request.owner, len(request.blocks), self.state.clock.now())

    def try_reserve_values(self, request: ReserveValues, respond: Callable[[HeldValues], None]) -> bool:
        """Do :meth:`reserve_values` and respond, unless prefetches may be in the way."""
        if is_idle := self.prefetcher.is_idle:
            respond(self._allocate(request, *self._plan(request)))
        return is_idle

    async def reserve_values(self, request: ReserveValues) -> HeldValues:
        sizes, num_blocks = self._plan(request)
        if num_blocks:  # If the client releases the owner during this wait, the call is cancelled and takes no blocks.
            await self.long_reads.serve(request.owner, partial(self.prefetcher.make_room, (), num_blocks))
            self.members.require_store(request.owner)
        return self._allocate(request, sizes, num_blocks)

    def try_commit_values(self, request: CommitValues, respond: Callable[[_Keys], None]) -> bool:
        """Do :meth:`commit_values` and respond, unless that has to wait for a disk or for the removal of another version."""
        if self.disk is not None or self._list_taken(request.heads) or self.gate.list_in_other_pools(request.heads):
            return False
        if self._publish(request.owner, self._read_written(request)):
            self.gate.require_logged()
        respond(())
        self.members.release(request.owner)
        return True

    async def commit_values(self, request: CommitValues) -> _Keys:
        """Publish the written values in place of any versions that have arrived since. Return the heads to write again."""
        values = self._read_written(request)
        replaced = set(self.gate.list_in_other_pools(request.heads))
        if taken := self._list_taken(request.heads):
            replaced.update(compress(taken, self.gate.probe(taken)))
            async with limit_removal():
                for head in taken:
                    await self.deleter.retire_head(head)
            # A version may have returned during the wait for a later head. Waiting again for that one might never end.
            taken = self._list_taken(request.heads)
        self.members.require_store(request.owner)
        must_save = self._publish(request.owner, {head: value for head, value in values.items() if head not in taken})
        self.members.release_soon(request.owner)
        if must_save:
            await self.gate.save_put()
        # If the holders take longer, the client writes these values again as replacements, and then waits for them itself.
        outdated = sorted(replaced.difference(taken))
        if outdated and not await self.deleter.try_tell_holders(outdated, is_delete=False):
            taken += outdated
        return tuple(taken)

    async def _prepare_seal(self, request: Seal) -> bool:
        """Validate a Seal or Commit RPC, which caches written blocks, and return whether they are a client's new value.

        A value is data that a client stores under a key of its own choice. For a new value, this also removes any earlier version
        from memory and disk. The caller must then cache the blocks without awaiting anything, or another task could restore an
        earlier version in between.
        """
        # Validate the keys, because a single malformed one would make the directory reject this node's whole inventory.
        if set(map(len, request.keys)) - {KEY_BYTES}:
            why = f"every block key must have {KEY_BYTES} bytes"
            raise ProtocolError(f"{request.owner} cannot store blocks", where=Where(stage=Stage.ATTACH), why=why)
        self.members.require(request.owner)
        generation = self.state.generation
        store = generation.store
        first = request.blocks[:1]
        if self.state.worker.role is not Role.STORE or not first or not request.keys or store.find(request.keys[:1]) == first:
            return False
        if not is_head(generation.arena, store.layout, first[0]):
            return False
        store.ask(lambda pool, _: pool.policy.expect_values())
        if self._list_taken(request.keys[:1]):
            async with limit_removal():
                await self.deleter.retire_head(request.keys[0])
            self.members.require(request.owner)
        return True

    def _plan(self, request: ReserveValues) -> tuple[tuple[int, ...], int]:
        store = self.members.require_store(request.owner)
        # This comes before any value is reported to exist, because the client then deletes it to make way for the new one.
        store.require_fitting(request.owner, count_blocks(max(request.sizes, default=0), store.block_bytes))
        room = count_room(store, request.namespace) if len(request.heads) > 1 else 1
        return plan_reservation(request.sizes, self.gate.probe(request.heads), room, store.block_bytes)

    def _allocate(self, request: ReserveValues, sizes: tuple[int, ...], num_blocks: int) -> HeldValues:
        if not num_blocks:
            return HeldValues(sizes, ())
        reserved = self.state.generation.store.acquire(request.owner, (), num_blocks, request.namespace)
        self.holds.retain(request.owner, request.retention_seconds)
        self.links.note_write_salt(request.key_salt)
        self.lookups.note_write(request.namespace)
        return HeldValues(sizes, reserved.blocks)

    def _publish(self, owner: OwnerId, values: dict[BlockKey, tuple[int, _Keys]]) -> bool:
        """Seal and stamp the values. Return whether their records must reach a disk before the response."""
        is_sealed = self.state.generation.store.seal_chains(owner, dict(values.values()))
        self.pending_writes.note_sealed()
        return is_sealed and self.gate.stamp_puts(tuple(values))

    def _read_written(self, request: CommitValues) -> dict[BlockKey, tuple[int, _Keys]]:
        store = self.members.require_store(request.owner)
        return read_chains(self.state.generation.arena.data, request.heads, store.blocks_of(request.owner), store.block_bytes)

    def _list_taken(self, heads: _Keys) -> list[BlockKey]:
        """Return the heads that are in memory or may be on disk."""
        disk = self.disk
        blocks = self.state.generation.store.find(heads)
        return [head for head, block in zip(heads, blocks, strict=True) if block is not None or (disk and disk.may_have(head))]


def add_tail(store: Store, objects: ObjectTier | None, owner: OwnerId, boundary: BlockKey, num_blocks: int) -> None:
    """Record that the cached blocks of the request ``owner`` let a hybrid model resume at the end of a prefix.

    These blocks, called a *tail*, hold the model's sliding-window KV or recurrent state. ``boundary`` is the prefix's last
    block key. The tail is uploaded to the object store once all of its ``num_blocks`` are cached.
    """
    keys = store.ask(lambda pool, _: pool.keys_of(owner))
    store.ask(lambda pool, _: pool.add_tail(boundary, keys))
    if objects is not None and len(keys) == num_blocks:
        objects.note_tail(boundary, keys)


def count_room(store: Store, namespace: Namespace) -> int:
    """Return the number of blocks that a batch of values may take. Its first value may exceed that."""
    quota = store.allocator.quotas.limits.get(get_tenant(namespace), store.layout.blocks)
    share = int(min(store.available, quota) * _MAX_SHARE)
    return max(1, min(share, MAX_BLOCKS))
