"""The services of one pool: DaemonService for routers and peers, and AttachmentService for its worker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import replace
from functools import partial
from random import Random

from kvferry.control import (
    Acquire,
    Acquired,
    Attached,
    Empty,
    Extend,
    Lease,
    OpenGrant,
    PushOpen,
    ReadBlocks,
    Receive,
    RevokeGrant,
    Seal,
)
from kvferry.errors import (
    CancelledByCallerError,
    InvalidRequestError,
    PeerUnavailableError,
    ProtocolError,
    Reason,
    Stage,
    Where,
    WrongRoleError,
)
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.daemon.membership.announcer import Announcer, Reporter
from kvferry.kvstore.daemon.membership.drain import Drain
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.cache import CachePool
from kvferry.kvstore.daemon.pools.members import Members
from kvferry.kvstore.daemon.pools.store import Store
from kvferry.kvstore.daemon.pools.transfer import TransferPool
from kvferry.kvstore.daemon.replication.copying import count_missing, read, receiving
from kvferry.kvstore.daemon.replication.migration import Migration, MigrationReceiver
from kvferry.kvstore.daemon.replication.peer_reader import PeerReader
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Fetcher, Replicator
from kvferry.kvstore.daemon.rpc.blocks import BlocksService
from kvferry.kvstore.daemon.tiers.restorer import Restorer, Source
from kvferry.kvstore.directory import Directory
from kvferry.kvstore.disk.tiers import Tiers
from kvferry.kvstore.pool.journal import Removed
from kvferry.node import NodeStatus, Port, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.types import BlockId, OwnerId, RequestId, decode_owner, request_of

__all__ = ["EvictionFeed", "PoolServices", "with_low_priority"]

_MAX_PULL_SECONDS = 15.0  # Longer than a source allows for one read.
_POLL_SECONDS = 1.0
# 72 KiB in one message.
_MAX_KEYS = 4096
# The delay is bounded, because a loaded sidecar always has a hand-off open.
_MAX_POLLS = 20
_BUSY_POLL_SECONDS = 0.005


class PoolServices:
    """The handlers and background tasks of a pool of either kind. It opens no sockets, so the simulator runs it too."""

    def __init__(self, node: BasePool, directory: Directory, channels: Channels, random: Random) -> None:
        self._node = node
        self._announcer = Announcer(directory, node.describe, node.changed)
        self._cache = CacheServices(node, directory, channels, random) if isinstance(node, CachePool) else None
        self.migration = self._cache.migration if self._cache else None

    def build_daemon_handlers(self, drain: Drain) -> rpc.Handlers:
        return [
            (api.GET_STATUS, self._get_status),
            (api.REVOKE_GRANT, self._revoke_grant),
            (api.DRAIN, lambda request, call: drain.ask(request.timeout_seconds, call.peer)),
            *BlocksService(self._node).handlers(),
            *(self._cache.daemon_handlers if self._cache else ()),
        ]

    def build_attachment_handlers(self) -> rpc.Handlers:
        node = self._node
        return [
            (api.ATTACH, self._attach),
            (api.RELEASE, self._release),
            (api.AWAIT_GRANT, lambda request, _: node.incoming.await_grant(request.grant, request.epoch)),
            (api.AWAIT_LAYERS, lambda request, _: node.incoming.follow_layers(request.grant, request.epoch)),
            (api.PUSH, self._push),
            *([(api.RECEIVE, partial(_receive, node))] if isinstance(node, TransferPool) else ()),
            *(self._cache.attachment_handlers if self._cache else ()),
        ]

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        async with asyncio.TaskGroup() as group:
            for work in (self._announcer.run(), self._node.sweep(), *(self._cache.create_work() if self._cache else ())):
                group.create_task(work)

    async def leave(self) -> None:
        """End the worker's session and withdraw from the directory."""
        where = Where(stage=Stage.ATTACH, peer=str(self._node.address))
        error = PeerUnavailableError("the daemon ended the session", where=where, why="it is stopping", hint="Attach again.")
        if (session := self._node.session_or_none) is not None:
            session.end(error)
        await self._announcer.withdraw()

    async def _get_status(self, _: Empty, __: rpc.Call) -> NodeStatus:
        return self._node.status()

    async def _revoke_grant(self, request: RevokeGrant, _: rpc.Call) -> Empty:
        why = CancelledByCallerError("the router revoked the grant", where=Where(stage=Stage.GRANT), why=request.why)
        if not self._node.generation.store.revoke(request.grant, request.epoch, why):
            self._node.refusals.add(Port.CONTROL, Reason.STALE_GRANT)  # The call succeeds: the grant is gone either way.
        return Empty()

    async def _attach(self, worker: WorkerInfo, _: rpc.Call) -> AsyncIterator[Attached]:
        if self._cache is not None and worker.engine_id and not worker.gives_blocks:
            async with self._cache.members.attached(worker) as (session, attached):
                yield attached
                await asyncio.shield(session.over)
            return
        session, attached = await self._node.attach(worker)
        try:
            yield attached
            await session.over
        finally:
            self._node.detach(session)

    async def _release(self, owner: OwnerId, _: rpc.Call) -> Empty:
        if self._cache is not None:
            self._cache.forget(owner)
        self._node.pushes.release(owner, self._node.generation)
        return Empty()

    async def _push(self, opening: PushOpen, call: rpc.Call) -> HandoffReport:
        node, session = self._node, self._node.session
        node.require_allocator(engine=bool(opening.blocks))
        return await node.pushes.carry(node.generation, session.bells, opening, rpc.get_timeout(call), session.device_engine)


class CacheServices:
    """The handlers and background tasks that only a cache pool has: allocation, restores, replication and migration."""

    def __init__(self, node: CachePool, directory: Directory, channels: Channels, random: Random) -> None:
        self._node = node
        self._channels = channels
        self.members = Members(node, self._release)
        self.migration = Migration(node, directory, random)
        self._replicator = replicator = Replicator(node, directory, random)
        peers = PeerReader(node, directory, channels, node.clock, random)
        sources: list[Source] = [source for source in (node.disk, peers, node.objects) if source is not None]
        self._restorer = Restorer(node, sources, node.disk)
        get_contents = node.disk.stored if node.disk else lambda: node.store_or_none
        self._reporter, evictions = Reporter(directory, node.address, get_contents), EvictionFeed(get_contents)
        reads, fetcher = ReadServer(node, replicator, node.disk), Fetcher(node, directory)
        migrations = MigrationReceiver(node, directory)
        self.daemon_handlers: rpc.Handlers = [
            (api.OPEN_GRANT, self._open_grant),
            (api.TAKE_OVER, lambda request, _: migrations.take(request)),
            (api.READ_BLOCKS, lambda request, call: reads.lend(request, rpc.get_timeout(call))),
            (api.FETCH_BLOCKS, lambda request, call: fetcher.fetch(request, rpc.get_timeout(call))),
            (api.COPY_PROMPT, lambda request, call: replicator.copy_prompt(request, call.peer)),
        ]
        self.attachment_handlers: rpc.Handlers = [
            (api.ACQUIRE, self._acquire),
            (api.EXTEND, self._extend),
            (api.SEAL, self._seal),
            (api.AWAIT_EVICTIONS, lambda *_: evictions.follow()),
            (api.LEASE, self._lease),
            (api.RESERVE, self._reserve),
            (api.COMMIT, self._commit),
        ]

    def create_work(self) -> list[Coroutine[None, None, None]]:
        """Return the background work, which runs until cancelled."""
        parts = (self._reporter, self._node.lookups, self._replicator, self._node.disk, self._node.objects)
        return [part.run() for part in parts if part is not None]

    def forget(self, owner: OwnerId) -> None:
        """Cancel the restore and the cost measurement of an owner that is being released."""
        self._restorer.give_up(owner)
        self._node.costs.forget(owner)

    def _release(self, owner: OwnerId) -> None:
        self.forget(owner)
        self._node.pushes.release(owner, self._node.last_generation)

    async def _open_grant(self, request: OpenGrant, _: rpc.Call) -> Ticket:
        node = self._node
        worker, store = node.worker, node.generation.store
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
        grant = node.open_grant(request)
        node.lookups.answered(decode_owner(request.request), request.namespace, request.keys)
        return Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)

    async def _acquire(self, request: Acquire, _: rpc.Call) -> Acquired:
        self._node.require_allocator(engine=False)  # A worker may still call after another has replaced it.
        if request.skip_restore:
            acquired = self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        else:
            acquired = await self._restorer.acquire(request)
            self._node.session.on_end(self._node.costs.worker_left)
            self._node.costs.begin(request.owner, self._node.clock.now())
            self._node.lookups.answered(request.owner, request.namespace, request.keys)
        self.members.require(request.owner)
        self._node.links.salt = request.key_salt
        self._node.links.record(request.owner, request.keys, request.engine_hashes)
        return acquired

    async def _extend(self, request: Extend, _: rpc.Call) -> tuple[BlockId, ...]:
        return self._node.generation.store.extend(request.owner, request.blocks)

    async def _seal(self, request: Seal, _: rpc.Call) -> Empty:
        if any(len(key) != KEY_BYTES for key in request.keys):  # One bad key would make the directory reject the inventory.
            why = f"every block key must have {KEY_BYTES} bytes"
            raise ProtocolError(f"{request.owner} cannot store blocks", where=Where(stage=Stage.ATTACH), why=why)
        self._node.generation.store.seal(request.owner, request.blocks, request.keys, request.after)
        self._node.costs.computed(request.owner, len(request.blocks), self._node.clock.now())
        return Empty()

    # Clients that copy finished blocks do not feed the cost model: a copy would look like a fast prefill and disable peer reads.

    async def _lease(self, request: Lease, _: rpc.Call) -> tuple[BlockId, ...]:
        """Serve Lease. It dials the source that its caller names, so serve it only on private sockets."""
        node = self._node
        node.require_allocator(engine=False)
        wanted = Acquire(request.owner, request.keys, len(request.keys), request.namespace)
        if request.source:
            await self._pull(request)
        held = await self._restorer.acquire(wanted, hits_only=True)
        self.members.require(request.owner)
        # The statistics are recorded after the response, while the client copies.
        asyncio.get_running_loop().call_soon(node.lookups.answered, request.owner, request.namespace, request.keys)
        return held.blocks

    async def _reserve(self, request: Acquire, _: rpc.Call) -> Acquired:
        self._node.require_allocator(engine=False)
        self.members.require(request.owner)
        self._node.links.salt = request.key_salt
        return self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)

    async def _commit(self, request: Seal, _: rpc.Call) -> Empty:
        self._node.generation.store.seal(request.owner, request.blocks, request.keys)
        # This runs after the response, while the client prepares its next call.
        asyncio.get_running_loop().call_soon(self._node.pushes.release, request.owner, self._node.generation)
        return Empty()

    async def _pull(self, request: Lease) -> None:
        """Read and cache the missing blocks, if the source has all of them."""
        node, seconds = self._node, _MAX_PULL_SECONDS
        name = RequestId(f"pull-{request_of(request.owner)}")
        with receiving(node, name, request.keys, seconds, request.namespace) as ticket:
            if count_missing(node, ticket):
                wanted = ReadBlocks(ticket, request.keys, background=True, namespace=request.namespace)
                await self._channels.close_idle(())
                await read(node, self._channels.to(request.source), request.source, wanted, seconds)


class EvictionFeed:
    """Serves AwaitEvictions, with a delay of about one second.

    ``stored`` returns the node's memory and disk contents, or None before the first worker.
    """

    def __init__(self, stored: Callable[[], Store | Tiers | None]) -> None:
        self._stored = stored

    async def follow(self) -> AsyncIterator[tuple[BlockKey, ...]]:
        """Yield an empty batch, then batches of keys that were evicted since and have not been cached again.

        The stream ends if it cannot stay complete: the pool generation changed, the disk failed, or the journal overflowed.
        """
        stored = self._stored()
        if stored is None:
            return
        reader = stored.from_now() if isinstance(stored, Tiers) else stored
        position = reader.position
        yield ()
        while self._stored() is stored:
            changes = reader.changes(position)
            if changes.anew:
                return
            position = changes.position
            latest = {event.key: event for event in changes.events}
            gone = tuple(key for key, event in latest.items() if isinstance(event, Removed))
            for first in range(0, len(gone), _MAX_KEYS):
                yield gone[first : first + _MAX_KEYS]
            await asyncio.sleep(_POLL_SECONDS)


def with_low_priority(handlers: rpc.Handlers, is_busy: Callable[[], bool]) -> rpc.Handlers:
    """Return ``handlers`` with each call that starts a transfer delayed while ``is_busy()``, by about 0.1 s at most.

    This makes weight transfers yield to KV. Traffic classes order only the frames of one link, and each pool has its own links.
    The background class keeps one small frame in flight, so a source uses it only while it also moves KV.
    """

    async def run(handler: rpc.Handler, request: object, call: rpc.Call) -> object:
        for _ in range(_MAX_POLLS):
            if not is_busy():
                break
            await asyncio.sleep(_BUSY_POLL_SECONDS)
        if isinstance(request, ReadBlocks):
            request = replace(request, background=is_busy())
        return await handler(request, call)

    return [
        (method, partial(run, handler) if method in (api.LEASE, api.READ_BLOCKS) else handler) for method, handler in handlers
    ]


async def _receive(node: TransferPool, request: Receive, _: rpc.Call) -> AsyncIterator[Ticket]:
    """Yield a ticket for engine-allocated blocks. The stream ends when they are complete or can no longer be written."""
    grant, store, owner = node.receive(request), node.generation.store, decode_owner(request.request)
    try:
        yield Ticket(grant, node.address, node.endpoint, store.layout, store.fingerprint)
        await node.incoming.await_quiescence(grant)
    except BaseException:
        store.release(owner)
        raise
    # Notify the engine first. The release still precedes any call that the engine makes in response.
    asyncio.get_running_loop().call_soon(store.release, owner)
