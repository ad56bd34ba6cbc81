"""The gRPC handlers of one pool: DaemonService for routers and peers, and AttachmentService for its worker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

from kvferry.control import (
    Acquire,
    Acquired,
    Attached,
    AwaitGrant,
    BlocksRead,
    CopyProgress,
    CopyPrompt,
    DrainProgress,
    Empty,
    Extend,
    FetchBlocks,
    OpenGrant,
    PushOpen,
    ReadBlocks,
    Receive,
    RevokeGrant,
    Seal,
    TakeOver,
)
from kvferry.control import Drain as DrainRequest
from kvferry.errors import CancelledByCallerError, InvalidRequestError, ProtocolError, Reason, Stage, Where, WrongRoleError
from kvferry.handoff import HandoffReport, Ticket
from kvferry.keys import KEY_BYTES, BlockKey
from kvferry.kvstore.daemon.attachment.evictions import EvictionFeed
from kvferry.kvstore.daemon.membership.drain import Drain
from kvferry.kvstore.daemon.pools.node import Node
from kvferry.kvstore.daemon.replication.fetcher import Fetcher
from kvferry.kvstore.daemon.replication.migration import MigrationReceiver
from kvferry.kvstore.daemon.replication.read_server import ReadServer
from kvferry.kvstore.daemon.replication.replicator import Replicator
from kvferry.kvstore.daemon.tiers.restorer import Restorer
from kvferry.node import NodeStatus, Port, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import BlockId, OwnerId, decode_owner

__all__ = ["AttachmentService", "DrainService", "PeerService", "RouterService"]

# Timeout for calls without a deadline. Workers always set one, but tools such as grpcurl may not.
_DEFAULT_PUSH_SECONDS = 600.0


class RouterService:
    """The DaemonService methods for grants and status."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [(api.OPEN_GRANT, self.open_grant), (api.REVOKE_GRANT, self.revoke_grant), (api.GET_STATUS, self.get_status)]

    async def open_grant(self, request: OpenGrant, _: rpc.Call) -> Ticket:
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

    async def revoke_grant(self, request: RevokeGrant, _: rpc.Call) -> Empty:
        why = CancelledByCallerError("the router revoked the grant", where=Where(stage=Stage.GRANT), why=request.why)
        if not self._node.generation.store.revoke(request.grant, request.epoch, why):
            self._node.refusals.add(
                Port.CONTROL, Reason.STALE_GRANT
            )  # Counted, but the call succeeds: the grant is gone either way.
        return Empty()

    async def get_status(self, _: Empty, __: rpc.Call) -> NodeStatus:
        return self._node.status()


class DrainService:
    """The DaemonService methods for draining and cache migration."""

    def __init__(self, drain: Drain, takeovers: MigrationReceiver) -> None:
        self._drain = drain
        self._takeovers = takeovers

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [(api.DRAIN, self.drain), (api.TAKE_OVER, self.take_over)]

    def drain(self, request: DrainRequest, call: rpc.Call) -> AsyncIterator[DrainProgress]:
        return self._drain.ask(request.timeout_seconds, call.peer)

    def take_over(self, request: TakeOver, _: rpc.Call) -> AsyncIterator[Ticket]:
        return self._takeovers.take(request)


class PeerService:
    """The DaemonService methods for remote reads and replication."""

    def __init__(self, lender: ReadServer, fetcher: Fetcher, replicas: Replicator) -> None:
        self._lender = lender
        self._fetcher = fetcher
        self._replicas = replicas

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [
            (api.READ_BLOCKS, self.read_blocks),
            (api.FETCH_BLOCKS, self.fetch_blocks),
            (api.COPY_PROMPT, self.copy_prompt),
        ]

    async def read_blocks(self, request: ReadBlocks, call: rpc.Call) -> BlocksRead:
        return await self._lender.lend(request, _get_timeout(call))

    async def fetch_blocks(self, request: FetchBlocks, call: rpc.Call) -> int:
        return await self._fetcher.fetch(request, _get_timeout(call))

    def copy_prompt(self, request: CopyPrompt, call: rpc.Call) -> AsyncIterator[CopyProgress]:
        return self._replicas.copy_prompt(request, call.peer)


class AttachmentService:
    """AttachmentService, which the worker calls over the pool's Unix socket."""

    def __init__(self, node: Node, restoring: Restorer, evictions: EvictionFeed) -> None:
        self._node = node
        self._restoring = restoring
        self._evictions = evictions

    def handlers(self) -> Sequence[tuple[rpc.Rpc[Any, Any], rpc.Handler]]:
        return [
            (api.ATTACH, self.attach),
            (api.ACQUIRE, self.acquire),
            (api.EXTEND, self.extend),
            (api.SEAL, self.seal),
            (api.RELEASE, self.release),
            (api.AWAIT_GRANT, self.await_grant),
            (api.AWAIT_LAYERS, self.await_layers),
            (api.PUSH, self.push),
            (api.RECEIVE, self.receive),
            (api.AWAIT_EVICTIONS, self.await_evictions),
        ]

    async def attach(self, worker: WorkerInfo, _: rpc.Call) -> AsyncIterator[Attached]:
        session, attached = await self._node.attach(worker)
        try:
            yield attached
            await session.over
        finally:
            self._restoring.worker_left()
            self._node.detach(session)

    async def acquire(self, request: Acquire, _: rpc.Call) -> Acquired:
        self._node.require_allocator(engine=False)  # A worker may still call after another has replaced it.
        if request.skip_restore:
            acquired = self._node.generation.store.acquire(request.owner, request.keys, request.blocks, request.namespace)
        else:
            acquired = await self._restoring.acquire(request)
            self._node.costs.begin(request.owner, self._node.pushes.clock.now())
            self._node.lookups.answered(request.owner, request.namespace, request.keys)
        self._node.links.salt = request.key_salt
        self._node.links.record(request.owner, request.keys, request.engine_hashes)
        return acquired

    async def extend(self, request: Extend, _: rpc.Call) -> tuple[BlockId, ...]:
        return self._node.generation.store.extend(request.owner, request.blocks)

    async def seal(self, request: Seal, _: rpc.Call) -> Empty:
        if any(len(key) != KEY_BYTES for key in request.keys):  # One bad key would make the directory reject the inventory.
            why = f"every block key must have {KEY_BYTES} bytes"
            raise ProtocolError(f"{request.owner} cannot store blocks", where=Where(stage=Stage.ATTACH), why=why)
        self._node.generation.store.seal(request.owner, request.blocks, request.keys)
        self._node.costs.computed(request.owner, len(request.blocks), self._node.pushes.clock.now())
        return Empty()

    async def release(self, owner: OwnerId, _: rpc.Call) -> Empty:
        self._restoring.give_up(owner)
        self._node.costs.forget(owner)
        self._node.pushes.release(owner, self._node.generation)
        return Empty()

    async def await_grant(self, request: AwaitGrant, _: rpc.Call) -> tuple[BlockId, ...]:
        return await self._node.incoming.await_grant(request.grant, request.epoch)

    def await_layers(self, request: AwaitGrant, _: rpc.Call) -> AsyncIterator[int]:
        return self._node.incoming.follow_layers(request.grant, request.epoch)

    async def push(self, opening: PushOpen, call: rpc.Call) -> HandoffReport:
        node = self._node
        node.require_allocator(engine=bool(opening.blocks))
        return await node.pushes.carry(node.generation, node.doorbell_reader, opening, _get_timeout(call))

    async def receive(self, request: Receive, _: rpc.Call) -> AsyncIterator[Ticket]:
        """Yield a ticket for engine-allocated blocks. The stream ends when they are complete or can no longer be written."""
        node = self._node
        grant = node.receive(request)
        try:
            yield Ticket(grant, node.address, node.endpoint, node.generation.store.layout, node.generation.store.fingerprint)
            await node.incoming.await_quiescence(grant)
        except BaseException:
            node.generation.store.release(decode_owner(request.request))
            raise
        # Notify the engine first. The release still precedes any call that the engine makes in response.
        asyncio.get_running_loop().call_soon(node.generation.store.release, decode_owner(request.request))

    def await_evictions(self, _: Empty, __: rpc.Call) -> AsyncIterator[tuple[BlockKey, ...]]:
        return self._evictions.follow()


def _get_timeout(call: rpc.Call) -> float:
    """Return the transfer timeout for a call, in seconds."""
    timeout = call.remaining_seconds()
    return _DEFAULT_PUSH_SECONDS if timeout is None else timeout
