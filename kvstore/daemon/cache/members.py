"""Attaches workers (engine ranks or clients) to a cache pool, and decides when a departed one's blocks may be reused.

Several engines of a host can share a pool, and each worker names its engine with an ``engine_id``. An engine's blocks stay
reserved until its last worker leaves, because any of its workers may be copying them.

A worker that is disconnected while its process is frozen goes on copying when it wakes. Its engine's blocks are therefore not
reused until it has closed the pool's shared memory or exited (invariant I1).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import count

from kvferry.common.supervisor import essential
from kvferry.control import Attached
from kvferry.errors import PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.pools.base import BasePool, supports_order
from kvferry.kvstore.daemon.pools.state import WorkerSession
from kvferry.kvstore.value_heads import HEADER_BYTES
from kvferry.layout import CROSS_LAYER
from kvferry.node import WorkerInfo
from kvferry.types import OwnerId, Role, decode_owner, membership_of, prefill_owner, request_of

_POLL_SECONDS = 0.1


@dataclass(slots=True)
class _Engine:
    membership: int
    num_workers: int = 0


class Members:
    """Tracks the engines that share one cache pool, which is passed as ``node``. Event loop only.

    After an engine has left, the ``release`` callback frees the blocks that each of its requests still held.
    """

    def __init__(self, node: BasePool, release: Callable[[OwnerId], None]) -> None:
        self._node = node
        self.release = release
        self._engines: dict[str, _Engine] = {}
        self._shared: tuple[WorkerSession, Attached] | None = None
        self._joining = asyncio.Lock()
        # Each engine that joins the pool gets a number, which its workers include in their calls. The numbers start at random, so
        # that a delayed call from before a restart of the sidecar is not attributed to an engine that has joined since.
        self._numbers = count(1 + int(secrets.token_hex(4), 16))
        # An engine that has disconnected can still access the pool's shared memory until it unmaps it. For each such engine, this
        # lists the users of blocks, such as its requests, whose blocks must not be reused until then.
        self._fenced: dict[int, tuple[Store, list[OwnerId]]] = {}

    @asynccontextmanager
    async def attached(self, worker: WorkerInfo) -> AsyncIterator[tuple[WorkerSession, Attached]]:
        """Keep a worker attached to the pool within this context. A worker without an ``engine_id`` has the pool to itself.

        Raises:
            PeerUnavailableError: Workers with another model or layout are attached, as during a weight update. The caller
                retries.
            KvferryError: See :meth:`BasePool.attach`.
        """
        self._lift_fences()
        async with self._joining if worker.engine_id else nullcontext():
            session, attached = (self._shared if worker.engine_id else None) or await self._node.attach(worker)
            self._shared = (session, attached) if worker.engine_id else None
            if not _has_format(worker, session.worker):
                raise self._make_unavailable("its store is in use for another model or other weights")
            if not supports_order(worker, attached.layout):
                raise self._make_unavailable("its store is in use by an engine of a later release, which arranges it differently")
            engine = self._engines.get(worker.engine_id) or _Engine(next(self._numbers))
            engine.num_workers += 1
            self._engines[worker.engine_id] = engine
        self._node.mappings.expect(engine.membership)
        try:
            # A worker that uses the pool as a KV store is told the number that identifies its engine (membership). It includes
            # that number in the ID of each block allocation, so that the sidecar can free those blocks when the engine leaves. A
            # prefill or decode worker gets 0, because the router chooses its allocation IDs.
            is_store = worker.role is Role.STORE
            membership = engine.membership if worker.engine_id or is_store else 0
            yield session, replace(attached, membership=membership)
        finally:
            engine.num_workers -= 1
            if not engine.num_workers:
                del self._engines[worker.engine_id]
                self._drop(engine.membership, session)

    def require(self, owner: OwnerId) -> None:
        """Check that the engine that made the request ``owner`` is still attached to this shared pool.

        If it is not, release the request's blocks and raise PeerUnavailableError.
        """
        membership = membership_of(owner)
        if membership and all(engine.membership != membership for engine in self._engines.values()):
            if self._node.state.session_or_none is not None:
                self.release(owner)
            raise self._make_unavailable("the engine has detached from the store")

    def require_store(self, owner: OwnerId) -> Store:
        """Do :meth:`require` for a call on values, and return the pool's blocks. Raises ProtocolError if it cannot have any."""
        state = self._node.state
        self.require(owner)
        store = state.generation.store
        if state.worker.role is not Role.STORE or store.layout.order != CROSS_LAYER or store.block_bytes < HEADER_BYTES:
            raise ProtocolError(f"{state.address} cannot have values", why="it is not a client's store pool")
        return store

    def release_soon(self, owner: OwnerId) -> None:
        """Release blocks only after the response, so that the work overlaps with the client preparing its next call."""
        asyncio.get_running_loop().call_soon(self._release_from, self._node.state.store_or_none, owner)

    @essential("the release of departed engines' blocks")
    async def run(self) -> None:
        """Free the blocks of engines that have left, once their processes no longer map the pool. Runs until cancelled."""
        while await self._node.has_fences.wait():
            await asyncio.sleep(_POLL_SECONDS)
            self._lift_fences()

    def _release_from(self, store: Store | None, owner: OwnerId) -> None:
        if store is self._node.state.store_or_none:
            self.release(owner)

    def _drop(self, membership: int, session: WorkerSession) -> None:
        self._node.mappings.leave(membership)
        store = self._node.state.store_or_none
        owners = [each for each in store.ask(lambda pool, _: pool.owners()) if self._is_of(each, membership)] if store else []
        if store is not None and owners and self._node.mappings.is_mapped(membership):
            why = self._make_unavailable("its session has ended, but its process still maps the pool")
            self._fenced[membership] = store, [owner for owner in owners if store.fence(owner, why)]
            self._node.has_fences.set()
        if self._engines:
            for owner in owners:
                self.release(owner)
        else:
            self._shared = None
            self._node.detach(session)

    def _is_of(self, owner: OwnerId, membership: int) -> bool:
        """Return whether ``owner``, an ID under which blocks are allocated, belongs to an engine that is leaving the pool.

        ``membership`` is the number that identifies that engine in the pool, and most owner IDs contain it. Those of prefill and
        decode requests name no engine, so they match only when the last engine has left.
        """
        is_unnamed = owner in (prefill_owner(request_of(owner)), decode_owner(request_of(owner)))
        return membership_of(owner) == membership or (is_unnamed and not self._engines)

    def _lift_fences(self) -> None:
        for membership in [each for each in self._fenced if not self._node.mappings.is_mapped(each)]:
            store, owners = self._fenced.pop(membership)
            for owner in owners:
                store.lift_fence(owner)
        if not self._fenced:
            self._node.has_fences.clear()

    def _make_unavailable(self, why: str) -> PeerUnavailableError:
        return PeerUnavailableError(f"{self._node.address} cannot serve this engine", where=Where(stage=Stage.ATTACH), why=why)


def _has_format(worker: WorkerInfo, attached: WorkerInfo) -> bool:
    return worker.fingerprint == attached.fingerprint and replace(worker.layout, blocks=attached.layout.blocks) == attached.layout
