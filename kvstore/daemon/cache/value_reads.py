"""Decides which values of a client's batch are served, missing or deferred, and restores them. See ``kvstore.value_batches``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from kvferry.control import Lease
from kvferry.errors import OutOfBlocksError, OverloadedError
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.lookups import Lookups
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.deleter import Deleter
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.cache.writes import MAX_BLOCKS, count_room
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.pools.holds import Holds
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.kvstore.native_pool import read_lookup
from kvferry.kvstore.pool.values import FoundValues
from kvferry.kvstore.value_batches import DEFERRED, MISSING, HeldValues, LeaseValues
from kvferry.kvstore.value_heads import read_keys
from kvferry.types import BlockId, RequestId, member_owner, membership_of, request_of

_MAX_RESTORES = 8  # A batch uses at most half of the restorer's concurrency.
# A read starts no restore after this time, so that it does not hold the values that it has restored for long.
_START_SECONDS = 0.5

_Keys = tuple[BlockKey, ...]


@dataclass(slots=True)
class _Read:
    """A read that restores values, with its response so far. It may take ``room`` blocks, and start restores until ``deadline``.

    ``partial`` has the keys of each value whose head is in memory without all of its other blocks.
    """

    request: LeaseValues
    room: int
    deadline: float
    sizes: dict[BlockKey, int]
    blocks: tuple[BlockId, ...] = ()
    partial: dict[BlockKey, _Keys] = field(default_factory=dict)


@dataclass(eq=False, kw_only=True)
class ValueReads:
    """Serves reads and lookups of values from one store pool. Event loop only.

    Attributes:
        restore: Serves a Lease, but raises OverloadedError instead of waiting for free blocks.
        bring: Caches up to a number of blocks of values from peers, and returns the heads that no peer has.
        own_directory: The directory, if it is in this process and the pool has no bucket. A miss then needs no wait.
    """

    state: PoolState
    members: Members
    holds: Holds
    gate: Gate
    deleter: Deleter
    lookups: Lookups
    disk: DiskTier | None
    long_reads: LongReads
    restore: Callable[[Lease], Awaitable[tuple[BlockId, ...]]]
    bring: Callable[[Sequence[BlockKey], Namespace, int], Awaitable[list[BlockKey]]]
    own_directory: EmbeddedDirectory | None
    _numbers: count[int] = field(default_factory=count)

    def answer_lookup(self, message: bytes, respond: Callable[[bytes], None], *, is_put: bool = False) -> bool:
        """Answer an encoded lookup, or a put of values that are all whole, in the native core. Return False if it cannot."""
        state = self.state
        generation = state.generation_or_none
        # The disk tier learns of a lookup's retention time only from a hold.
        if generation is None or state.session_or_none is None or (self.disk is not None and not is_put):
            return False
        store = generation.store
        if not store.has_only_values or not self.deleter.deletions.is_empty or (lookup := read_lookup(message, is_put)) is None:
            return False
        request, owner, namespace, markers = lookup
        if owner in self.long_reads or self.gate.is_catching_up:
            return False
        min_stamp = self.gate.find_safe_stamp(store.weights, namespace, markers)
        finding = (generation.arena.data, store.block_bytes, MAX_BLOCKS, min_stamp, self.gate.order.list_used_logs())
        query = (request, *finding, self.holds.max_retention_seconds, self._may_restore, respond, get_tenant(namespace))
        if (answer := store.answer_lookup(query)) is not None:
            self.lookups.count_values(namespace, *answer)
        return answer is not None

    def try_read(self, request: LeaseValues, respond: Callable[[HeldValues], None]) -> bool:
        """Respond with the values that are in memory, or with the miss of all. Return False if that needs a restore.

        The other values are deferred, because restoring them could evict these.
        """
        owner = request.owner
        namespace = request.namespace
        store = self.members.require_store(owner)
        if owner in self.long_reads:
            return False
        found = self._find(request, request.heads, MAX_BLOCKS if request.only_sizes else count_room(store, namespace))
        sizes = found.sizes
        missing = found.absent
        if missing and self._may_restore(missing):
            sizes = [DEFERRED if size == MISSING else size for size in sizes]
            missing = []
        if not found.num_blocks and len(missing) < len(sizes):
            return False
        blocks = self._hold(store, request, found, counts=True) if found.num_blocks else ()
        if found.num_blocks and not blocks:
            return False
        respond(HeldValues(tuple(sizes), () if request.only_sizes else blocks))
        if blocks:
            store.ask(lambda pool, _: pool.count_lookup(pool.keys_of(owner)))
            if request.only_sizes:
                self.members.release(owner)
        self._count(request, found, missing)
        return True

    async def read(self, request: LeaseValues) -> HeldValues:
        """Do :meth:`try_read`, or else restore values from the disk and from peers."""
        responses: list[HeldValues] = []
        if self.try_read(request, responses.append):
            return responses[0]
        read = await self.long_reads.serve(request.owner, partial(self._fill_misses, request))
        self.members.require_store(request.owner)
        if request.only_sizes:
            self.members.release_soon(request.owner)
        return HeldValues(tuple(read.sizes.values()), () if request.only_sizes else read.blocks)

    async def _fill_misses(self, request: LeaseValues) -> _Read:
        room = count_room(self.members.require_store(request.owner), request.namespace)
        read = _Read(request, room, self.state.clock.now() + _START_SECONDS, dict.fromkeys(request.heads, DEFERRED))
        found = self._take(read, request.heads)
        if not found.num_blocks and not found.partial and len(read.sizes) > 1:
            found = await self._read_from_peers(read)
            read.deadline = self.state.clock.now() + _START_SECONDS
        # Only a value's head has the keys of its other blocks.
        if not found.num_blocks and not found.partial and DEFERRED in read.sizes.values():
            found = await self._restore_each(read, {head: (head,) for head, size in read.sizes.items() if size == DEFERRED})
        if not found.num_blocks and found.partial:
            await self._restore_each(read, dict(read.partial))
        return read

    def _find(self, request: LeaseValues, heads: Sequence[BlockKey], max_blocks: int) -> FoundValues:
        self.gate.require_caught_up()
        readable = self.deleter.omit_being_deleted(heads)
        skipped = () if len(readable) == len(heads) else set(heads).difference(readable)
        return self.gate.find_values(heads, request.namespace, max_blocks, skipped)

    def _hold(self, store: Store, request: LeaseValues, found: FoundValues, *, counts: bool) -> tuple[BlockId, ...]:
        """Hold the whole values, unless one has just expired. ``counts`` says whether to count their hits."""
        whole = found.whole
        blocks = store.ask(lambda pool, now: pool.share_chains(request.owner, whole, now, request.namespace, counts=counts))
        self.holds.retain(request.owner, request.retention_seconds)
        return blocks

    def _take(self, read: _Read, heads: Sequence[BlockKey]) -> FoundValues:
        """Hold values that are whole in memory, and enter them in the response."""
        store = self.members.require_store(read.request.owner)
        found = self._find(read.request, heads, read.room)
        if found.num_blocks:
            read.blocks = self._hold(store, read.request, found, counts=False)
        if read.blocks:
            read.sizes.update({head: size for head, size in zip(heads, found.sizes, strict=True) if size >= 0})
        read.partial.clear()
        for head, block in zip(found.partial, store.find(found.partial), strict=True):
            if block is not None:
                read.partial[head] = self._read_chain(head, block, store.layout.blocks)
        return found

    async def _read_from_peers(self, read: _Read) -> FoundValues:
        """Take the values that a peer sends together, and enter those that no tier has as missing."""
        request = read.request
        heads = self._list_absent(request.heads)
        unlisted = await self.bring(heads, request.namespace, read.room) if heads else []
        found = self._take(read, heads)
        missing = self._list_absent(unlisted)
        read.sizes.update(dict.fromkeys(missing, MISSING))
        self._count(request, found, missing)
        return found

    def _read_chain(self, head: BlockKey, block: BlockId, max_blocks: int) -> tuple[BlockKey, ...]:
        """Return the keys of the value that starts in ``block``, or none if it has more than ``max_blocks``."""
        generation = self.state.generation
        memory = generation.arena.data
        return read_keys(memory, head, block, generation.store.block_bytes, max_blocks)[1]

    def _count(self, request: LeaseValues, found: FoundValues, missing: list[BlockKey]) -> None:
        if missing:
            self.state.generation.store.ask(lambda pool, _: pool.count_value_misses(missing))
        self.lookups.count_values(request.namespace, found.num_blocks, missing)

    def _may_restore(self, absent: list[BlockKey]) -> bool:
        """Return False if it is certain that no other tier has any of the heads ``absent``."""
        if self.own_directory is None or self.own_directory.may_others_have(absent, self.state.address):
            return True
        return len(self._skip_on_disk(absent)) < len(absent)

    def _list_absent(self, heads: Sequence[BlockKey]) -> list[BlockKey]:
        """Return the heads that are neither in memory nor on a disk."""
        blocks = self.state.generation.store.find(heads)
        return self._skip_on_disk([head for head, block in zip(heads, blocks, strict=True) if block is None])

    def _skip_on_disk(self, heads: list[BlockKey]) -> list[BlockKey]:
        """Return the heads that are not on a disk, even one that is still opening."""
        if (disk := self.disk) is None:
            return heads
        index = disk.index() or ()
        return [head for head in heads if head not in index and not disk.can_restore_soon(head)]

    async def _restore_each(self, read: _Read, wanted: Mapping[BlockKey, _Keys]) -> FoundValues:
        """Restore the ``wanted`` blocks of each head, and take the values that are then whole. Enter the missing ones too."""
        request = read.request
        store = self.state.generation.store
        remaining = iter(wanted.items())
        restored: set[BlockKey] = set()
        held = ExitStack()

        async def restore(head: BlockKey, keys: _Keys) -> None:
            name = RequestId(f"{request_of(request.owner)}-{next(self._numbers)}")
            owner = member_owner(name, membership_of(request.owner))
            try:
                blocks = await self.restore(Lease(owner, keys, request.namespace))
            except (OutOfBlocksError, OverloadedError):
                return
            if blocks:
                held.callback(store.release, owner)
            # A head that names other blocks than ``keys`` belongs to a value that has just replaced this one.
            if blocks and (len(blocks) == len(keys) or self._read_chain(head, blocks[0], store.layout.blocks) != keys):
                restored.add(head)
            else:
                read.sizes[head] = MISSING

        async def work() -> None:
            for head, keys in remaining:
                if len(restored) >= read.room or self.state.clock.now() > read.deadline:
                    return
                await restore(head, keys)

        with held:
            await _run_copies(work, min(len(wanted), read.room, _MAX_RESTORES))
            return self._take(read, [head for head in wanted if head in restored])


async def _run_copies(work: Callable[[], Coroutine[None, None, None]], num_copies: int) -> None:
    """Run ``work`` several times at once. Raise the first error once all copies have ended."""
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(num_copies):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
