"""The RPC handlers that read and write batches of values. ``kvstore.value_batches`` describes their protocol.

One owner holds all blocks of a batch, so the pool allocates, publishes and releases them in one step each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain, count

from kvferry.control import Lease
from kvferry.errors import CancelledByCallerError, OutOfBlocksError, OverloadedError, ProtocolError
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.deleter import limit_removal
from kvferry.kvstore.daemon.cache.long_reads import LongReads
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.order.values import Found, find_values
from kvferry.kvstore.daemon.replication.value_reader import ValueReader
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.value_batches import DEFERRED, EXISTS, MISSING, CommitValues, HeldValues, LeaseValues, ReserveValues
from kvferry.kvstore.value_heads import HEADER_BYTES, count_blocks, read_keys
from kvferry.layout import CROSS_LAYER
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, OwnerId, RequestId, Role, member_owner, membership_of, request_of

_ARENA_REGION = 0
# A batch of several values takes at most this share of the available blocks and of its tenant's quota. That leaves room for other
# callers, and gives the disk time to copy one batch before the next ones evict it.
_MAX_SHARE = 1 / 4
_MAX_BLOCKS = 4096  # This bounds how long a batch of several values blocks the event loop.
_MAX_RESTORES = 8  # A batch uses at most half of the restorer's concurrency.
# A read starts no restore after this time, so that it does not hold the values that it has restored for long.
_START_SECONDS = 0.5

_Keys = tuple[BlockKey, ...]


@dataclass(slots=True)
class _Read:
    """A LeaseValues call with its response so far. It may take ``room`` blocks, and start restores until ``deadline``."""

    request: LeaseValues
    room: int
    deadline: float
    sizes: dict[BlockKey, int]
    blocks: tuple[BlockId, ...] = ()


class ValueService:
    """Serves batches of values from one store pool. Event loop only.

    Args:
        restore: Serves a Lease, but raises OverloadedError instead of waiting for free blocks.
        release: Releases an owner's blocks.
    """

    def __init__(
        self,
        node: CachePool,
        members: Members,
        prefetcher: Prefetcher,
        peers: ValueReader,
        long_reads: LongReads,
        restore: Callable[[Lease], Awaitable[tuple[BlockId, ...]]],
        release: Callable[[OwnerId], None],
    ) -> None:
        self._node = node
        self._members = members
        self._prefetcher = prefetcher
        self._peers = peers
        self._long_reads = long_reads
        self._restore = restore
        self._release = release
        self._waiting: set[OwnerId] = set()
        self._numbers = count(1)
        self.handlers: rpc.Handlers = [
            (api.LEASE_VALUES, self._lease),
            (api.RESERVE_VALUES, self._reserve),
            (api.COMMIT_VALUES, self._commit),
        ]

    def cancel(self, owner: OwnerId) -> None:
        """Keep a waiting call of ``owner`` from taking blocks, because its release has arrived already."""
        self._waiting.discard(owner)

    async def _lease(self, request: LeaseValues, _: rpc.Call) -> HeldValues:
        """Serve the values that are in memory. Restore others only if there are none, because restores could evict them."""
        owner = request.owner
        room = self._count_room(owner, request.namespace)
        read = _Read(request, room, self._node.clock.now() + _START_SECONDS, dict.fromkeys(request.heads, DEFERRED))
        found = Found({}, {}, []) if owner in self._long_reads else self._take(read, request.heads, counts=True)
        if not found.whole:
            read = await self._long_reads.serve(owner, partial(self._fill_misses, read, found))
            self._members.require(owner)
        if request.only_sizes:
            asyncio.get_running_loop().call_soon(self._release_from, self._node.generation.store, owner)
        return HeldValues(tuple(read.sizes.values()), () if request.only_sizes else read.blocks)

    async def _fill_misses(self, read: _Read, found: Found) -> _Read:
        """Restore values for a read that has ``found`` none whole in memory, and return that read."""
        if not found.chains and len(read.sizes) > 1:
            found = await self._read_from_peers(read)
            read.deadline = self._node.clock.now() + _START_SECONDS
        if not found.chains and DEFERRED in read.sizes.values():  # Only a value's head has the keys of its other blocks.
            found = await self._restore_each(read, {head: (head,) for head, size in read.sizes.items() if size == DEFERRED})
        if found.chains and not found.whole:
            await self._restore_each(read, found.chains)
        return read

    def _take(self, read: _Read, heads: Sequence[BlockKey], *, counts: bool) -> Found:
        """Hold values that are whole in memory, and enter them in the response.

        ``counts`` says whether to record a lookup, which the restorer does itself.
        """
        node = self._node
        owner = read.request.owner
        namespace = read.request.namespace
        store = self._require_store(owner)
        node.gate.require_caught_up()
        found = find_values(node, node.deleter.omit_being_deleted(heads), namespace, read.room)
        if found.whole:
            read.blocks = store.ask(lambda pool, now: pool.share_chains(owner, found.whole, now, namespace, counts=counts))
        if not read.blocks:
            return found
        node.holds.retain(owner, read.request.retention_seconds)
        for keys in found.whole:
            read.sizes[keys[0]] = found.sizes[keys[0]]
        if counts:
            keys = tuple(chain.from_iterable(found.whole))
            store.ask(lambda pool, _: pool.count_lookup(keys))
            asyncio.get_running_loop().call_soon(node.lookups.answered, owner, namespace, keys)
        return found

    async def _read_from_peers(self, read: _Read) -> Found:
        """Take the values that a peer sends together, and enter those that no tier has as missing."""
        node = self._node
        request = read.request
        heads = self._list_absent(request.heads)
        unlisted = await self._peers.bring(heads, request.namespace, read.room) if heads else []
        found = self._take(read, heads, counts=False)
        missing = self._list_absent(unlisted)
        read.sizes.update(dict.fromkeys(missing, MISSING))
        received = tuple(chain.from_iterable(found.whole))
        node.generation.store.ask(lambda pool, _: pool.count_value_misses(missing))
        node.lookups.answered(request.owner, request.namespace, (*received, *missing), (0, len(received), 0) if received else ())
        return found

    def _list_absent(self, heads: Sequence[BlockKey]) -> list[BlockKey]:
        """Return the heads that are neither in memory nor on a disk, even one that is still opening."""
        disk = self._node.disk
        absent = [head for head, exists in zip(heads, self._node.gate.probe(heads), strict=True) if not exists]
        return [head for head in absent if not disk.can_restore_soon(head)] if disk else absent

    async def _restore_each(self, read: _Read, wanted: Mapping[BlockKey, _Keys]) -> Found:
        """Restore the ``wanted`` blocks of each head, and take the values that are then whole. Enter the missing ones too."""
        node = self._node
        request = read.request
        store = node.generation.store
        remaining = iter(wanted.items())
        restored: set[BlockKey] = set()
        held = ExitStack()

        async def restore(head: BlockKey, keys: _Keys) -> None:
            name = RequestId(f"{request_of(request.owner)}-{next(self._numbers)}")
            owner = member_owner(name, membership_of(request.owner))
            try:
                blocks = await self._restore(Lease(owner, keys, request.namespace))
            except (OutOfBlocksError, OverloadedError):
                return
            if blocks:
                held.callback(store.release, owner)
            if blocks and (len(blocks) == len(keys) or self._is_other_version(head, blocks[0], keys)):
                restored.add(head)
            else:
                read.sizes[head] = MISSING

        async def work() -> None:
            for head, keys in remaining:
                if len(restored) >= read.room or node.clock.now() > read.deadline:
                    return
                await restore(head, keys)

        with held:
            await _run_copies(work, min(len(wanted), read.room, _MAX_RESTORES))
            return self._take(read, [head for head in wanted if head in restored], counts=False)

    def _is_other_version(self, head: BlockKey, block: BlockId, keys: _Keys) -> bool:
        """Return whether the head in ``block`` names other blocks than ``keys``, because its value has been replaced."""
        generation = self._node.generation
        layout = generation.store.layout
        _, current = read_keys(generation.regions.memory(_ARENA_REGION).data, head, block, layout.block_bytes, layout.blocks)
        return current != keys

    async def _reserve(self, request: ReserveValues, _: rpc.Call) -> HeldValues:
        node = self._node
        owner = request.owner
        room = self._count_room(owner, request.namespace)
        block_bytes = node.generation.store.layout.block_bytes
        sizes = []
        num_blocks = 0
        for nbytes, exists in zip(request.sizes, node.gate.probe(request.heads), strict=True):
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
        with self._unless_released(owner):
            await self._prefetcher.make_room((), num_blocks)
        reserved = self._require_store(owner).acquire(owner, (), num_blocks, request.namespace)
        node.holds.retain(owner, request.retention_seconds)
        node.links.note_write_salt(request.key_salt)
        node.lookups.note_write(request_of(owner), request.namespace)
        return HeldValues(tuple(sizes), reserved.blocks)

    async def _commit(self, request: CommitValues, _: rpc.Call) -> tuple[BlockKey, ...]:
        """Publish the written values in place of any versions that have arrived since. Return the heads to write again."""
        node = self._node
        owner = request.owner
        values = self._read_written(request)
        if taken := self._list_taken(request.heads):
            async with limit_removal():
                for head in taken:
                    await node.deleter.retire_head(head)
            # A version may have returned during the wait for a later head. Waiting again for that one might never end.
            taken = self._list_taken(request.heads)
        store = self._require_store(owner)
        for head in taken:
            del values[head]
        is_sealed = store.seal_chains(owner, dict(values.values()))
        node.pending_writes.note_sealed()
        must_save = is_sealed and node.gate.stamp_puts(tuple(values))
        # Release the blocks only after responding, so that the work overlaps with the client preparing its next call.
        asyncio.get_running_loop().call_soon(self._release_from, store, owner)
        if must_save:
            await node.gate.save_put()
        return tuple(taken)

    def _read_written(self, request: CommitValues) -> dict[BlockKey, tuple[int, _Keys]]:
        """Return where each value starts among its owner's blocks, and its keys. Raises ProtocolError for a wrong header."""
        store = self._require_store(request.owner)
        memory = self._node.generation.regions.memory(_ARENA_REGION).data
        block_bytes = store.layout.block_bytes
        blocks = store.blocks_of(request.owner)
        values = {}
        start = 0
        for head in request.heads:
            keys: _Keys = ()
            if start < len(blocks):
                _, keys = read_keys(memory, head, blocks[start], block_bytes, len(blocks) - start)
            if not keys:
                raise ProtocolError(f"{request.owner} cannot commit its values", why="they need more blocks than it holds")
            values[head] = start, keys
            start += len(keys)
        return values

    def _list_taken(self, heads: _Keys) -> list[BlockKey]:
        """Return the heads that are in memory or may be on disk."""
        disk = self._node.disk
        blocks = self._node.generation.store.find(heads)
        return [head for head, block in zip(heads, blocks, strict=True) if block is not None or (disk and disk.may_have(head))]

    def _count_room(self, owner: OwnerId, namespace: Namespace) -> int:
        """Return the number of blocks that a batch may take. Its first value may exceed that."""
        store = self._require_store(owner)
        quota = store.ask(lambda pool, _: pool.quotas.limits.get(get_tenant(namespace), store.layout.blocks))
        share = int(min(store.available, quota) * _MAX_SHARE)
        return max(1, min(share, _MAX_BLOCKS))

    def _require_store(self, owner: OwnerId) -> Store:
        """Return the pool's blocks. Raises KvferryError if the caller has detached, or if the pool cannot have values."""
        node = self._node
        node.state.require_allocator(engine=False)
        self._members.require(owner)
        store = node.generation.store
        if node.worker.role is not Role.STORE or store.layout.order != CROSS_LAYER or store.layout.block_bytes < HEADER_BYTES:
            raise ProtocolError(f"{node.address} cannot have values", why="it is not a client's store pool")
        return store

    def _release_from(self, store: Store, owner: OwnerId) -> None:
        if store is self._node.store_or_none:
            self._release(owner)

    @contextmanager
    def _unless_released(self, owner: OwnerId) -> Iterator[None]:
        """Raise CancelledByCallerError at the end of this context if the client has released ``owner`` within it."""
        self._waiting.add(owner)
        try:
            yield
            if owner not in self._waiting:
                raise CancelledByCallerError(f"{owner} was cancelled")
        finally:
            self._waiting.discard(owner)


async def _run_copies(work: Callable[[], Coroutine[None, None, None]], num_copies: int) -> None:
    """Run ``work`` several times at once. Raise the first error once all copies have ended."""
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(num_copies):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
