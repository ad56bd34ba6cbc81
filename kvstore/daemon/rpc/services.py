"""The services of one pool: DaemonService for routers and peers, and AttachmentService for its worker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from random import Random

from msgspec import structs

from kvferry.common.waiting import shield
from kvferry.control import Attached, Empty
from kvferry.errors import KvferryError, PeerUnavailableError, ProtocolError, Stage, Where
from kvferry.handoff import Ticket
from kvferry.kvstore.daemon.cache.admin import BlocksService
from kvferry.kvstore.daemon.cache.pool import CachePool
from kvferry.kvstore.daemon.handoff.pulls import OnSent, PullAnswer, StorePull
from kvferry.kvstore.daemon.membership.announcer import Announcer
from kvferry.kvstore.daemon.pools.base import BasePool
from kvferry.kvstore.daemon.pools.state import WorkerSession
from kvferry.kvstore.daemon.replication.drain import Drain
from kvferry.kvstore.daemon.replication.puller import SendPull
from kvferry.kvstore.daemon.rpc.cache import CacheServices
from kvferry.kvstore.daemon.tiers.flush import flush_tiers
from kvferry.kvstore.directory import Directory
from kvferry.node import NodeInfo, NodeStatus, WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.types import Role

# A transfer of model weights first waits for KV transfers to end. The wait is limited to this many polls, because a busy sidecar
# always has a KV transfer in progress.
_MAX_POLLS = 20
_BUSY_POLL_SECONDS = 0.005


class PoolServices:
    """The RPC handlers and background tasks of one pool, whether it caches blocks or only transfers them.

    It opens no sockets, so the simulator runs it too.
    """

    def __init__(self, node: BasePool, directory: Directory, random: Random, send_pull: SendPull) -> None:
        self._node = node
        self._announcer = Announcer(directory, self._describe, node.changed)
        # Reports the outcome of an engine worker's attempt to attach to this pool: None on success, or the error if it was
        # refused. A refusal is not reported while another worker is attached.
        self.on_attach: Callable[[KvferryError | None], None] = lambda error: None
        self._cache = CacheServices(node, directory, random, send_pull) if isinstance(node, CachePool) else None
        self._keeper = self._cache.keeper if self._cache else None
        self.migration = self._cache.migration if self._cache else None
        self._is_stopping = False

    def build_daemon_handlers(self, drain: Drain) -> rpc.Handlers:
        return [
            (api.GET_STATUS, self._get_status),
            (api.DRAIN, lambda request, call: drain.ask(request.timeout_seconds, call.peer)),
            *self._build_blocks_service().handlers(),
            *(self._cache.daemon_handlers if self._cache else ()),
        ]

    def build_attachment_handlers(self) -> rpc.Handlers:
        return [
            (api.ATTACH, self._attach),
            *(self._cache.attachment_handlers if self._cache else ()),
        ]

    async def serve_pull(
        self, pull: StorePull, ticket: Ticket | None, on_sent: OnSent, is_busy: Callable[[], bool] | None = None
    ) -> PullAnswer:
        """Serve a peer's pull. With ``is_busy``, it yields to KV transfers as in :func:`with_low_priority`.

        If ``is_busy()`` is still true after the delay, the weights are sent at background priority. That allows only one small
        frame in flight and is slow, so it is not used otherwise.
        """
        if self._cache is None:
            raise ProtocolError(f"{self._node.address} serves no pulls", why="it is not a store")
        if is_busy is not None:
            await _wait_while(is_busy)
            pull = structs.replace(pull, is_background=is_busy())
        return await self._cache.read_server.serve(pull, ticket, on_sent)

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        async with asyncio.TaskGroup() as group:
            for work in (self._announcer.run(), self._node.holds.sweep(), *(self._cache.create_work() if self._cache else ())):
                group.create_task(work)

    async def flush(
        self, seconds: float, may_go_on: Callable[[str], bool] = lambda progress: True, *, is_last: bool = True
    ) -> None:
        """Let the disk and object tiers store the blocks that they lack. See ``flush_tiers``.

        If the pool has such a tier and this ``is_last``, the worker's session ends first. The background tasks of :meth:`run` do
        the writing, so they must still be running.
        """
        node = self._node
        if isinstance(node, CachePool) and (node.disk or node.objects):
            if is_last:
                self._stop_serving()
            await flush_tiers(node.address, node.disk, node.objects, seconds, may_go_on)

    async def leave(self) -> None:
        """End the worker's session and withdraw from the directory."""
        self._stop_serving()
        await self._announcer.withdraw()

    def _build_blocks_service(self) -> BlocksService:
        node = self._node
        cache = node if isinstance(node, CachePool) else None
        return BlocksService(
            self._keeper,
            state=node.state,
            lookups=node.lookups,
            links=node.links,
            disk=cache.disk if cache else None,
            objects=cache.objects if cache else None,
            deleter=cache.deleter if cache else None,
            pending_writes=cache.pending_writes if cache else None,
        )

    def _describe(self) -> NodeInfo:
        info = self._node.describe()
        return replace(info, report_error=self._cache.reporter.explain()) if self._cache else info

    def _stop_serving(self) -> None:
        self._is_stopping = True
        if (session := self._node.state.session_or_none) is not None:
            session.end(self._make_stopping_error())

    def _make_stopping_error(self) -> PeerUnavailableError:
        where = Where(stage=Stage.ATTACH, peer=str(self._node.address))
        return PeerUnavailableError("the sidecar ended the session", where=where, why="it is stopping", hint="Attach again.")

    async def _get_status(self, _: Empty, __: rpc.Call) -> NodeStatus:
        return self._node.status()

    async def _attach(self, worker: WorkerInfo, _: rpc.Call) -> AsyncIterator[Attached]:
        self._require_fitting(worker)
        if isinstance(self._node, CachePool) and (exchange := self._node.gate.exchange):
            await exchange.wait_until_current(for_values=worker.role is Role.STORE and not worker.pool_order)
        if self._is_stopping:
            raise self._make_stopping_error()
        async with AsyncExitStack() as stack:
            try:
                session, attached = await self._join(worker, stack)
            except KvferryError as error:
                if self._node.state.session_or_none is None:
                    self.on_attach(error)
                raise
            self.on_attach(None)
            yield attached
            await shield(session.over)  # Several workers may share the session.

    def _require_fitting(self, worker: WorkerInfo) -> None:
        """Raise ProtocolError unless the worker allocates the blocks of a transfer pool, or leaves those of a cache to it."""
        where = Where(stage=Stage.ATTACH, peer=str(self._node.address))
        if self._cache is None and not worker.gives_blocks:
            hint = "Check that the sidecar and the worker run the same kvferry version."
            raise ProtocolError("this pool caches no blocks", where=where, why="it only serves hand-offs", hint=hint)
        if self._cache is not None and worker.gives_blocks:
            raise ProtocolError("this pool serves no hand-offs", where=where, why="it is a cache")

    async def _join(self, worker: WorkerInfo, stack: AsyncExitStack) -> tuple[WorkerSession, Attached]:
        """Attach a worker until ``stack`` closes."""
        if self._cache is None:
            session, attached = await self._node.attach(worker)
            stack.callback(self._node.detach, session)
            return session, attached
        joined = await stack.enter_async_context(self._cache.members.attached(worker))
        if self._keeper is not None:
            self._keeper.wake()  # It restores the pins.
        return joined


def with_low_priority(handlers: rpc.Handlers, is_busy: Callable[[], bool]) -> rpc.Handlers:
    """Return ``handlers`` with each lease delayed while ``is_busy()``, by about 0.1 s at most.

    The sidecar applies this to pools of model weights, so that their transfers yield to KV transfers. The transport's priorities
    cannot do that alone, because they order traffic only within one link, and each pool has its own links.
    """

    async def run(handler: rpc.Handler, request: object, call: rpc.Call) -> object:
        await _wait_while(is_busy)
        return await handler(request, call)

    return [(method, partial(run, handler) if method is api.LEASE else handler) for method, handler in handlers]


async def _wait_while(is_busy: Callable[[], bool]) -> None:
    for _ in range(_MAX_POLLS):
        if not is_busy():
            break
        await asyncio.sleep(_BUSY_POLL_SECONDS)
