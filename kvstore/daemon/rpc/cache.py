"""The RPC handlers of a pool whose blocks the sidecar allocates and caches, such as a KV store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import cast

from kvferry.control import (
    Acquire,
    Acquired,
    CopyProgress,
    CopyPrompt,
    Empty,
    Extend,
    Lease,
    OpenGrant,
    Prefetch,
    ReadBlocks,
    ReservePart,
    Seal,
)
from kvferry.errors import (
    InvalidRequestError,
    KvferryError,
    OverloadedError,
    PeerUnavailableError,
    ProtocolError,
    Stage,
    Where,
    WrongRoleError,
)
from kvferry.handoff import Ticket
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.daemon.blocks.catalog import Catalog
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.cache.joint_writes import JointWrites
from kvferry.kvstore.daemon.cache.members import Members
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.cache.sweeper import Sweeper
from kvferry.kvstore.daemon.membership.announcer import Reporter
from kvferry.kvstore.daemon.replication.copying import count_missing, read, receiving
from kvferry.kvstore.daemon.replication.migration import Migration, MigrationReceiver
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.progress import MAX_READ_SECONDS
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Fetcher, Replicator
from kvferry.kvstore.daemon.replication.value_reader import ValueReader
from kvferry.kvstore.daemon.rpc.evictions import EvictionFeed
from kvferry.kvstore.daemon.rpc.long_reads import LongReads
from kvferry.kvstore.daemon.rpc.values import ValueService, limit_removal
from kvferry.kvstore.daemon.tiers.keeper import Keeper
from kvferry.kvstore.daemon.tiers.prefetcher import Prefetcher
from kvferry.kvstore.daemon.tiers.restorer import RESTORE_SECONDS, Restorer, Source
from kvferry.kvstore.daemon.tiers.shards.chains import Named
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.value_batches import DeletedValues
from kvferry.kvstore.value_heads import VALUES_MODEL, Header, ListedValues, ListValues, is_head, read_header
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import BlockId, OwnerId, RequestId, Role, decode_owner, request_of

__all__ = ["CacheServices"]

# How long one call waits for a read from a peer whose address the client has given. The client's timeout is longer for those.
_PULL_CALL_SECONDS = 15.0
_ARENA_REGION = 0
# The page size of ListValues, which bounds how long sorting and encoding a page block the event loop.
_MAX_LISTED_HEADS = 1 << 15
_LIST_NODES_SECONDS = 1.0
# Loading a prefix back into a full pool for a client means waiting for others to release blocks. Blocks that have been in use for
# longer than this are not waited for, because their user may never release them, or may itself be waiting for this load. The
# client gets a shorter prefix instead.
_LASTING_HOLD_SECONDS = RESTORE_SECONDS + 1.0


class CacheServices:
    """The handlers and background tasks that only a cache pool has: allocation, restores, replication and migration."""

    def __init__(self, node: CachePool, directory: Directory, channels: Channels, random: Random) -> None:
        self._node = node
        self._directory = directory
        self._channels = channels
        self.members = Members(node, self._release)
        self._joint_writes = JointWrites(node, self._release)
        self.migration = Migration(node, directory, random)
        self._replicator = replicator = Replicator(node, directory, random)
        peers = PeerReader(node, directory, channels, node.clock, random)
        sources: list[Source] = [source for source in (node.disk, peers, node.objects) if source is not None]
        self._restorer = Restorer(node, sources, node.disk, peers)
        self._long_reads = LongReads(self._release_abandoned)
        self._prefetcher = Prefetcher(node, self._restorer)
        restore = partial(self._lease, retries=False)
        reader = ValueReader(node, peers, channels)
        self._values = ValueService(node, self.members, self._prefetcher, reader, self._long_reads, restore, self._release)
        self._sweeper = Sweeper(node)
        self.keeper = Keeper(node, node.disk) if node.disk else None
        get_contents = node.disk.stored if node.disk else lambda: node.store_or_none
        self.reporter = Reporter(directory, node.address, get_contents)
        evictions = EvictionFeed(get_contents)
        reads = ReadServer(node, replicator, node.disk)
        fetcher = Fetcher(node, directory)
        migrations = MigrationReceiver(node, directory)
        self.daemon_handlers: rpc.Handlers = [
            (api.OPEN_GRANT, self._open_grant),
            (api.TAKE_OVER, lambda request, _: migrations.take(request)),
            (api.READ_BLOCKS, lambda request, call: reads.lend(request, rpc.get_timeout(call))),
            (api.FIND_VALUES, lambda request, _: reads.find_values(request)),
            (api.FETCH_BLOCKS, lambda request, call: fetcher.fetch(request, rpc.get_timeout(call))),
            (api.COPY_PROMPT, self._copy_prompt),
            (api.PREFETCH, self._prefetch),
        ]
        self.attachment_handlers: rpc.Handlers = [
            (api.ACQUIRE, self._acquire),
            (api.EXTEND, self._extend),
            (api.SEAL, self._seal),
            (api.AWAIT_EVICTIONS, lambda *_: evictions.follow()),
            (api.LEASE, self._serve_lease),
            (api.RESERVE, self._reserve),
            (api.RESERVE_PART, self._reserve_part),
            (api.COMMIT, self._commit),
            (api.PROBE_BLOCKS, self._probe_blocks),
            (api.DELETE_BLOCKS, self._delete_blocks),
            (api.DELETE_VALUES, self._delete_values),
            (api.LIST_VALUES, self._list_values),
            *self._values.handlers,
        ]

    def create_work(self) -> list[Coroutine[None, None, None]]:
        """Return the coroutines of the cache pool's background tasks, each of which runs until cancelled."""
        parts = (
            self.members,
            self.reporter,
            self._node.lookups,
            self._replicator,
            self._prefetcher,
            self._sweeper,
            self.keeper,
            self._node.disk,
            self._node.objects,
        )
        return [part.run() for part in parts if part is not None]

    def forget(self, owner: OwnerId) -> None:
        """Clean up when a request or client call releases its blocks. ``owner`` is its ID.

        Its unfinished work is cancelled: loading blocks from slower tiers, writing blocks together with other ranks, and
        measuring its prefill time. If it has asked for its blocks to stay cached for some time, they are protected from eviction
        on disk too.
        """
        if self.keeper is not None:
            self.keeper.retain(owner)
        self._long_reads.cancel(owner)
        self._restorer.cancel(owner)
        self._values.cancel(owner)
        self._joint_writes.forget(owner)
        self._node.costs.forget(owner)

    def _release(self, owner: OwnerId) -> None:
        self.forget(owner)
        self._node.pushes.release(owner, self._node.last_generation)

    def _release_abandoned(self, owner: OwnerId) -> None:
        if self._node.store_or_none is not None:
            self._release(owner)

    async def _open_grant(self, request: OpenGrant, _: rpc.Call) -> Ticket:
        node = self._node
        worker = node.worker
        store = node.generation.store
        where = Where(stage=Stage.GRANT, peer=str(node.address))
        if not worker.role.decodes:
            raise WrongRoleError(
                f"{node.address} cannot open grants",
                where=where,
                why="its worker only runs prefill",
                hint="Use a decode instance.",
            )
        if request.tokens > worker.context:
            raise InvalidRequestError(
                f"a prompt of {request.tokens} tokens is too long",
                where=where,
                why=f"the model's context is {worker.context}",
                field="prompt",
            )
        if not node.gate.clear(request.keys, request.namespace):
            request = replace(request, keys=())
        node.count_lookup(decode_owner(request.request), request.keys)
        grant = node.open_grant(request)
        node.lookups.answered(decode_owner(request.request), request.namespace, request.keys)
        return Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)

    async def _acquire(self, request: Acquire, _: rpc.Call) -> Acquired:
        # Reject this RPC if the attached engine allocates the pool's blocks itself, because the sidecar then does not know which
        # are free. Check on every call: a delayed call from an earlier worker can arrive after such an engine has attached.
        self._node.require_allocator(engine=False)
        await self._prefetcher.make_room(request.keys, request.blocks)
        request = self._avoid_erased(request)
        if request.skip_restore:
            self._node.note_use(request.keys)
            acquired = self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        else:
            self._node.count_lookup(request.owner, request.keys)
            started = self._node.clock.now()
            acquired = await self._restorer.acquire(request)
            waited = self._node.clock.now() - started
            self._node.session.on_end(self._node.costs.worker_left)
            self._node.costs.begin(request.owner, self._node.clock.now())
            outcome = request.owner, request.namespace, request.keys, acquired.restored, waited
            # Record the lookup's statistics after the response has been sent.
            asyncio.get_running_loop().call_soon(self._node.lookups.answered, *outcome)
            self._node.lookups.count_reuse(request, acquired)
        self.members.require(request.owner)
        self._node.retain(request.owner, request.retention_seconds)
        self._node.links.salt = request.key_salt
        asyncio.get_running_loop().call_soon(self._node.links.record, request.owner, request.keys, request.engine_hashes)
        return acquired

    async def _extend(self, request: Extend, _: rpc.Call) -> tuple[BlockId, ...]:
        await self._prefetcher.make_room((), request.blocks)
        return self._node.generation.store.extend(request.owner, request.blocks)

    async def _seal(self, request: Seal, _: rpc.Call) -> Empty:
        is_value = await self._prepare_seal(request)
        self._store_blocks(request)
        # If these blocks hold a byte string that a client has put (a value), timestamp the new version. There is no need to wait
        # for the timestamp to reach a disk. Callers of this RPC have already deleted the old version durably, so a crash cannot
        # bring it back.
        if is_value:
            self._node.gate.stamp_put(request.keys[0], request.blocks[0])
        self._node.costs.computed(request.owner, len(request.blocks), self._node.clock.now())
        return Empty()

    # The following handlers serve clients that copy already computed blocks into or out of the pool. They do not update the
    # sidecar's estimate of prefill time per block, from which it decides whether to fetch blocks or let the engine recompute
    # them. Copying is so fast that, if it counted as prefill, fetching from a peer would never seem worthwhile.

    async def _serve_lease(self, request: Lease, _: rpc.Call) -> tuple[BlockId, ...]:
        self._node.require_allocator(engine=False)
        may_take_long = request.after is None and self._node.generation.store.count_prefix(request.keys) < len(request.keys)
        if not may_take_long and request.owner not in self._long_reads:
            return await self._lease(request)
        seconds = _PULL_CALL_SECONDS if request.source else None
        blocks = await self._long_reads.serve(request.owner, partial(self._lease, request), seconds)
        self.members.require(request.owner)
        return blocks

    async def _lease(self, request: Lease, *, retries: bool = True) -> tuple[BlockId, ...]:
        """Serve Lease: restore and hold a cached prefix for reading.

        The call connects to any peer address that its caller names, so serve it only on private sockets.
        """
        node = self._node
        keys = request.keys
        node.require_allocator(engine=False)
        store = node.generation.store
        if request.key_salt:
            node.note_salt(request.key_salt)
        self._delay_value_after_freeze(request)
        if keys and node.is_being_deleted(keys[0]):
            return ()
        if not node.gate.clear(keys, request.namespace):
            return self._refuse_dead(keys[0])
        checked = node.order.version, store.position
        header = self._read_header(store.find(keys)[0]) if request.whole_value and len(keys) == 1 else None
        if header is not None and header.count_blocks(store.layout.block_bytes) <= store.layout.blocks:
            chain = header.list_keys(keys[0], store.layout.block_bytes)
            if store.count_prefix(chain) == len(chain):
                request = replace(request, keys=chain)
                keys = chain
        node.count_lookup(request.owner, keys)
        if len(keys) > store.available:
            keys = keys[: store.ask(lambda pool, now: pool.count_attainable(request.keys, now - _LASTING_HOLD_SECONDS))]
        started = node.clock.now()
        with self._anchor_tail(request):
            if request.source:
                await self._pull(request)
            wanted = Acquire(request.owner, keys, len(keys), request.namespace)
            named = Named(request.names, request.shard_salts) if request.names else None
            # A lookup normally waits if the pool lacks free blocks or a storage tier is slow. A lookup of a hybrid model's
            # sliding window or recurrent state, which sets ``request.after``, reports a miss instead. The engine would rather
            # recompute those than wait.
            held = await self._restorer.acquire(
                wanted,
                hits_only=True,
                waits=request.after is None,
                named=named,
                skip_objects=request.skip_objects,
                retries=retries,
            )
        self.members.require(request.owner)
        self._delay_value_after_freeze(request, held.blocks)
        if held.blocks and checked != (node.order.version, store.position) and node.gate.is_dead(keys[0]):
            self._release(request.owner)
            return self._refuse_dead(keys[0])
        self._node.retain(request.owner, request.retention_seconds)
        # Record the lookup's statistics after responding, so that this overlaps with the client copying the blocks.
        outcome = request.owner, request.namespace, request.keys, held.restored, node.clock.now() - started
        asyncio.get_running_loop().call_soon(node.lookups.answered, *outcome)
        if header is not None and held.blocks and self._read_header(held.blocks[0]) != header:
            # The client is reading a value (a byte string stored under a key), and another client has just overwritten it. The
            # blocks after the first belong to the old version. Return only the first block, whose header lets the reader derive
            # the keys of the new version's blocks.
            return held.blocks[:1]
        return held.blocks

    async def _reserve(self, request: Acquire, _: rpc.Call) -> Acquired:
        self._node.require_allocator(engine=False)
        await self._prefetcher.make_room(request.keys, request.blocks)
        self.members.require(request.owner)
        self._node.note_write_salt(request.key_salt)
        self.reporter.note_write(request.key_salt, self._node.generation.store.fingerprint)
        self._node.note_use(request.keys)
        request = self._avoid_erased(request)
        reserved = self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        self._node.retain(request.owner, request.retention_seconds)
        self._node.lookups.note_write(request_of(request.owner), request.namespace)
        return reserved

    async def _reserve_part(self, request: ReservePart, _: rpc.Call) -> Acquired:
        if not request.keys:  # A client sends an empty request to find out whether the sidecar supports ReservePart.
            return Acquired((), 0)
        self._node.require_allocator(engine=False)
        if self._joint_writes.find(request) is None:
            await self._prefetcher.make_room(request.keys, len(request.keys))
            self._node.note_use(request.keys)
        self.members.require(request.owner)
        self._node.note_write_salt(request.key_salt)
        self._node.gate.clear(request.keys, request.namespace)
        self._node.lookups.note_write(request_of(request.owner), request.namespace)
        return self._joint_writes.reserve(request)

    async def _commit(self, request: Seal, _: rpc.Call) -> Empty:
        is_value = await self._prepare_seal(request)
        if self._joint_writes.commit(request.owner):
            return Empty()
        self._node.generation.store.seal(request.owner, request.blocks, request.keys)
        must_save = is_value and self._node.gate.stamp_put(request.keys[0], request.blocks[0])
        self.forget(request.owner)
        # Release the blocks only after responding, so that the work overlaps with the client preparing its next call.
        asyncio.get_running_loop().call_soon(self._node.pushes.release, request.owner, self._node.generation)
        if must_save:
            await self._node.gate.save_put()
        return Empty()

    async def _prefetch(self, request: Prefetch, _: rpc.Call) -> Empty:
        self._prefetcher.submit(request)
        return Empty()

    async def _probe_blocks(self, keys: tuple[BlockKey, ...], _: rpc.Call) -> bytes:
        return bytes(self._node.probe(keys))

    async def _delete_blocks(self, keys: tuple[BlockKey, ...], _: rpc.Call) -> int:
        node = self._node
        storage = node.order.storage if keys else None
        node.gate.record_deletes(keys)
        if storage is not None:
            storage.hurry()
        async with limit_removal():
            try:
                num_removed = await node.delete(keys, is_repeated=True)
            # The delete has failed because a drive is out of service. Log it on the working drives anyway, so that the failed
            # drive's copy is not served when that drive returns. This matters when a client overwrites a key: it deletes the old
            # value, ignores this error, and stores the new one.
            except PeerUnavailableError:
                if storage is not None:
                    await storage.save()
                raise
            if storage is not None and (why := await storage.save()):
                where = Where(peer=str(node.address))
                raise PeerUnavailableError("the delete cannot be recorded on disk", where=where, why=why, hint="Retry.")
        return num_removed

    async def _delete_values(self, keys: tuple[BlockKey, ...], call: rpc.Call) -> DeletedValues:
        node = self._node
        found = bytes(node.probe(keys))
        with suppress(OverloadedError):
            async with limit_removal():
                await self._delete_blocks(keys, call)
                is_done = not any(node.probe(keys))
                # A value that was in use may be gone only because it was evicted during the wait for the disk. Unlike a delete,
                # that is not durable.
                if is_done and node.disk is not None:
                    await self._delete_blocks(keys, call)
                return DeletedValues(found, is_done)
        return DeletedValues(found, is_done=False)

    async def _list_values(self, request: ListValues, call: rpc.Call) -> ListedValues:
        node = self._node
        # This call deletes nothing, and only ensures that the listing will be complete. It waits until the disk tier is open, and
        # raises if a disk directory is out of service.
        await self._delete_blocks((), call)
        catalog = Catalog(node.last_generation.store.ask(lambda pool, _: pool), node.disk.index() if node.disk else None)
        heads = await catalog.find_heads(request.marker, request.after, _MAX_LISTED_HEADS)
        return ListedValues(tuple(heads), not heads and await self._may_have_peers())

    async def _may_have_peers(self) -> bool:
        """Return whether another store pool in the cluster may have blocks of this pool's model.

        A pool announces its model only while a worker is attached to it, so any pool without a worker counts as a match.
        """
        try:
            async with asyncio.timeout(_LIST_NODES_SECONDS):
                nodes = await self._directory.nodes()
        except (TimeoutError, KvferryError):
            return True
        fingerprint = self._node.last_generation.store.fingerprint
        others = (each for each in nodes if each.address.node != self._node.address.node)
        return any(each.worker.fingerprint == fingerprint if each.worker else "#store" in each.control for each in others)

    async def _copy_prompt(self, request: CopyPrompt, call: rpc.Call) -> AsyncIterator[CopyProgress]:
        key = await Catalog(self._node.last_generation.store.ask(lambda pool, _: pool), None).resolve(request.key)
        if key is None:
            raise InvalidRequestError(f"{self._node.address.node} has no cached prefix {request.key!r}", field="key")
        steps = self._replicator.copy_prompt(replace(request, key=key.hex()), call.peer)
        async with aclosing(cast("AsyncGenerator[CopyProgress]", steps)):
            async for progress in steps:
                yield progress

    def _avoid_erased(self, request: Acquire) -> Acquire:
        """Keep a request from reusing KV that an erase, such as of a tenant's data, has invalidated but not yet removed.

        Such blocks are evicted, and the request is returned unchanged. If they are in use and cannot be evicted, return a copy of
        the request without block keys, which forces a cache miss.
        """
        node = self._node
        return request if not node.order.floors or node.gate.clear(request.keys, request.namespace) else replace(request, keys=())

    def _delay_value_after_freeze(self, request: Lease, held: tuple[BlockId, ...] = ()) -> None:
        """Refuse to read a client's stored byte string (a value) while the sidecar catches up after a pause, such as SIGSTOP.

        The sidecar may have missed the value's deletion. So this releases ``held``, the blocks acquired for the read, and raises
        OverloadedError to make the client retry. Reads of KV are never refused.

        Older clients do not say whether they are reading a value, so the first held block is also checked for a value's header.
        """
        exchange = self._node.order.exchange
        if exchange is None or not exchange.was_frozen:
            return
        has_only_values = self._node.generation.store.fingerprint.model.startswith(VALUES_MODEL)
        holds_head = bool(held) and self._read_header(held[0]) is not None
        if has_only_values or request.whole_value or holds_head:
            if held:
                self._release(request.owner)
            self._node.gate.require_caught_up()

    def _refuse_dead(self, key: BlockKey) -> tuple[()]:
        """Evict a stale block, whose data a client has overwritten, deleted or erased, and return a cache miss.

        If the data was overwritten, a peer may have the newer version. This then raises OverloadedError instead, so that the
        client retries.
        """
        order = self._node.order
        version = self._node.gate.read_version(key)
        self._node.gate.discard_first(key)
        if version is not None and order.puts.find(key) > max(version.stamp, order.deletes.find(key)):
            raise OverloadedError("the value has been replaced", why="its earlier version is still in use", hint="Retry.")
        return ()

    def _read_header(self, block: BlockId | None) -> Header | None:
        generation = self._node.generation
        return None if block is None else read_header(generation.regions.memory(_ARENA_REGION), generation.store.layout, block)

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
        generation = self._node.generation
        store = generation.store
        first = request.blocks[:1]
        if self._node.worker.role is not Role.STORE or not first or not request.keys or store.find(request.keys[:1]) == first:
            return False
        if not is_head(generation.regions.memory(_ARENA_REGION), store.layout, first[0]):
            return False
        store.ask(lambda pool, _: pool.policy.expect_values())
        if store.count_prefix(request.keys[:1]) or (self._node.disk and self._node.disk.may_have(request.keys[0])):
            async with limit_removal():
                await self._node.retire_head(request.keys[0])
            self.members.require(request.owner)
        return True

    def _store_blocks(self, request: Seal) -> None:
        store = self._node.generation.store
        after = request.after
        store.seal(request.owner, request.blocks, request.keys, after)
        if self._node.disk is not None:
            self._node.disk.wake()
        if after is not None:
            self._add_tail(store, request.owner, after, len(store.blocks_of(request.owner)))

    def _add_tail(self, store: Store, owner: OwnerId, boundary: BlockKey, num_blocks: int) -> None:
        """Record that the cached blocks of the request ``owner`` let a hybrid model resume at the end of a prefix.

        These blocks, called a *tail*, hold the model's sliding-window KV or recurrent state. ``boundary`` is the prefix's last
        block key. The tail is uploaded to the object store once all of its ``num_blocks`` are cached.
        """
        keys = store.ask(lambda pool, _: pool.keys_of(owner))
        store.ask(lambda pool, _: pool.add_tail(boundary, keys))
        if self._node.objects is not None and len(keys) == num_blocks:
            self._node.objects.note_tail(boundary, keys)

    @contextmanager
    def _anchor_tail(self, request: Lease) -> Iterator[None]:
        """Link a hybrid model's sliding-window or recurrent-state blocks to their prompt prefix while a client reads them.

        ``request.after`` is the key of the prefix's last block. Blocks that the read brings back into memory become its
        descendants in the prefix tree, so that the disk tier also saves which prefix they belong to. For ordinary KV,
        ``request.after`` is None and this does nothing.
        """
        store = self._node.generation.store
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
        self._add_tail(store, request.owner, after, len(keys))

    async def _pull(self, request: Lease) -> None:
        """Read the request's missing blocks from the peer that it names, and cache them, if that peer has all of them."""
        node = self._node
        seconds = MAX_READ_SECONDS
        name = RequestId(f"pull-{request_of(request.owner)}")
        with receiving(node, name, request.keys, seconds, request.namespace) as ticket:
            if count_missing(node, ticket):
                wanted = ReadBlocks(ticket, request.keys, background=True, namespace=request.namespace)
                await self._channels.close_idle(())
                await read(node, self._channels.to(request.source), request.source, wanted, seconds)
