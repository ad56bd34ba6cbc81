"""Lets several workers share one store pool: the ranks of an engine, and the engines of a host.

They all join one session. An engine's holds outlive each of its workers but not the last, because any of them may be copying.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import count

from kvferry.control import Attached
from kvferry.errors import PeerUnavailableError, Stage, Where
from kvferry.kvstore.daemon.pools.base import BasePool, WorkerSession
from kvferry.node import WorkerInfo
from kvferry.types import OwnerId, membership_of

__all__ = ["Members"]


@dataclass(slots=True)
class _Engine:
    membership: int
    num_workers: int = 0


class Members:
    """The engines that share ``node``. ``release`` frees the blocks of an owner whose engine has left. Event loop only."""

    def __init__(self, node: BasePool, release: Callable[[OwnerId], None]) -> None:
        self._node = node
        self._release = release
        self._engines: dict[str, _Engine] = {}
        self._shared: tuple[WorkerSession, Attached] | None = None
        self._joining = asyncio.Lock()
        self._numbers = count(1)

    @asynccontextmanager
    async def attached(self, worker: WorkerInfo) -> AsyncIterator[tuple[WorkerSession, Attached]]:
        """Keep a worker with an ``engine_id`` attached.

        Raises:
            PeerUnavailableError: Workers with another format are attached, as during a weight update. The caller retries.
            KvferryError: See :meth:`BasePool.attach`.
        """
        async with self._joining:
            session, attached = self._shared = self._shared or await self._node.attach(worker)
            if not _has_format(worker, session.worker):
                raise self._make_unavailable("its store is in use for another model or other weights")
            engine = self._engines.get(worker.engine_id) or _Engine(next(self._numbers))
            engine.num_workers += 1
            self._engines[worker.engine_id] = engine
        try:
            yield session, replace(attached, membership=engine.membership)
        finally:
            engine.num_workers -= 1
            if not engine.num_workers:
                del self._engines[worker.engine_id]
                self._drop(engine.membership, session)

    def require(self, owner: OwnerId) -> None:
        """Release an owner whose engine has left, and raise PeerUnavailableError for it."""
        membership = membership_of(owner)
        if membership and all(engine.membership != membership for engine in self._engines.values()):
            if self._node.session_or_none is not None:
                self._release(owner)
            raise self._make_unavailable("the engine has detached from the store")

    def _drop(self, membership: int, session: WorkerSession) -> None:
        if not self._engines:
            self._shared = None
            self._node.detach(session)
        elif (store := self._node.store_or_none) is not None:
            for owner in store.ask(lambda pool, _: pool.owners()):
                if membership_of(owner) == membership:
                    self._release(owner)

    def _make_unavailable(self, why: str) -> PeerUnavailableError:
        return PeerUnavailableError(f"{self._node.address} cannot serve this engine", where=Where(stage=Stage.ATTACH), why=why)


def _has_format(worker: WorkerInfo, attached: WorkerInfo) -> bool:
    return worker.fingerprint == attached.fingerprint and replace(worker.layout, blocks=attached.layout.blocks) == attached.layout
