"""Keeps a client's paged KV cache ready for hand-offs, by maintaining its connection to the sidecar's host staging pool."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from kvferry.common.protocol.generation import WorkerLoad
from kvferry.common.waiting import shield
from kvferry.control import Empty, OpenRank
from kvferry.errors import ConfigError, InvalidRequestError, PeerUnavailableError
from kvferry.handoff import HandoffReport
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api, rpc
from kvferry.transfer.exchange.messages import Expect, Expected, WithdrawName
from kvferry.types import RequestId
from kvferry.workers.attachment import Attachment
from kvferry.workers.client.handoff.direct_cache import close_paths
from kvferry.workers.client.handoff.groups import GroupRank
from kvferry.workers.client.memory.aliasing import find_duplicates, require_equal_pages
from kvferry.workers.client.sidecar.jobs import Job
from kvferry.workers.client.sidecar.session import Context, PoolSession
from kvferry.workers.device.adapters import open_device
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, DevicePages
from kvferry.workers.handoff.direct.paths import DirectPaths
from kvferry.workers.handoff.engine import HandoffEngine
from kvferry.workers.handoff.link import Link
from kvferry.workers.handoff.memory import StagedMemory
from kvferry.workers.session.endpoint import RankEndpoint
from kvferry.workers.session.tasks import run_blocking

log = logging.getLogger(__name__)

# When the client closes, RPCs that it is serving get this long to finish, so that a receiver's last request for KV is answered.
_FLUSH_SECONDS = 1.0


class CacheJob(Job[list[HandoffReport]]):
    """A background hand-off job of a client's paged cache. ``uses_blocks`` is false if it only sends messages and moves no KV."""

    uses_blocks = True


class TransferSession(PoolSession):
    """Keeps one rank attached to the sidecar's staging pool, the host memory through which its hand-offs pass.

    Each slot of that pool normally holds one KV block. For a cache that was registered as a list of ``CacheGroup``, pass
    ``groups``. Slices of the groups' arrays are then packed into the slots instead.

    Attributes:
        address: The address at which receivers request KV from this rank. It is updated whenever the rank attaches to the
            sidecar.
        count_requests: Returns the number of requests, apart from hand-offs, that must finish before the instance is drained.
        handoffs: The hand-offs in progress.
    """

    def __init__(
        self,
        context: Context,
        worker: WorkerInfo,
        rank: OpenRank,
        pages: Sequence[DevicePages],
        direct: DirectPaths | None = None,
        *,
        groups: GroupRank | None = None,
    ) -> None:
        super().__init__(context, worker)
        self.address = ""
        self.count_requests: Callable[[], int] = lambda: 0
        self.handoffs: set[CacheJob] = set()
        self._direct = direct
        self.copier = direct.copier if direct else Copier(open_device(pages[0]))
        # Select the cache's GPU on this thread, the event loop's. Device events are freed here, and on a thread that still
        # defaults to GPU 0, that could create an unwanted CUDA context.
        self.copier.device.bind_thread()
        self._address_suffix = f"/{groups.tp_rank}/{groups.tp_size}/{groups.missing:x}" if groups else ""
        pages = () if groups else pages
        self._duplicates = find_duplicates(enumerate(pages))
        self.memory = StagedMemory(self.copier, pages, worker.layout, self._check_duplicates)
        self.engine = HandoffEngine(self.memory, worker.layout, context.jobs, self._take_note, direct)
        self._endpoint = RankEndpoint(rank, [[(api.GET_LOAD, self._get_load)]])
        self._connector = ""
        self._pool_dir = context.socket_dir
        self._link: Link | None = None
        self._attachment_number = 0
        self._exporting = asyncio.Lock()
        self._expected: dict[RequestId, Future[bytes]] = {}

    async def expect(self, name: RequestId) -> bytes:
        """Wait until a receiver requests the hand-off ``name``, and return the opaque bytes that it attached to its request.

        Cancelling the wait fails the hand-off for its receivers.
        """
        await self.use()
        if (note := self._expected.get(name)) is None:
            note = self._expected[name] = Future()
            self.engine.run(self.engine.post, Expect(name))
        waiting = asyncio.wrap_future(note)
        # Retrieve the exception, so that asyncio does not log it as never retrieved if the caller was cancelled first.
        waiting.add_done_callback(lambda each: each.cancelled() or each.exception())
        try:
            return await shield(waiting)
        except asyncio.CancelledError:
            self.withdraw(name)
            raise

    def withdraw(self, name: RequestId) -> None:
        self.engine.run(self.engine.post, WithdrawName(name))

    async def unregister_memory(self) -> None:
        async with self._exporting:
            if self._direct is not None:
                if num_open := self._count_open():
                    raise InvalidRequestError(f"{num_open} hand-offs still use the cache", hint="Wait until they are done.")
                await run_blocking(self._direct.unregister)
                self.engine.use(self._link)

    async def register_memory(self) -> None:
        async with self._exporting:
            if self._direct is not None and await run_blocking(self._direct.register) and self._link is not None:
                await run_blocking(partial(self._direct.attach, self._pool_dir, self._attachment_number))
                self.engine.use(self._link)

    async def open_pool(self, socket_dir: Path) -> Path:
        # If the client is reattaching after it lost the sidecar, its old gRPC channels may be waiting in reconnect backoff. Close
        # them, so that new ones connect at once.
        await self._endpoint.close()
        pools = await self._endpoint.register(socket_dir)
        if not pools.connector:
            raise ConfigError("hand-offs need a sidecar with a TCP control address", hint="Set its --listen to HOST:PORT.")
        self._connector = pools.connector
        self._pool_dir = socket_dir / pools.transfer
        return self._pool_dir

    async def on_attached(self, attachment: Attachment) -> None:
        await asyncio.to_thread(self.memory.use, attachment.arena.array)
        async with self._exporting:
            self._attachment_number = attachment.attached.attachment
            if self._direct is not None:
                await run_blocking(partial(self._direct.attach, self._pool_dir, self._attachment_number))
            self.address = f"{self._connector}/{self.context.local_rank}/{self.memory.max_lease}{self._address_suffix}"
            self._link = self.engine.connect(attachment, self._pool_dir)
            self.engine.use(self._link)
        await super().on_attached(attachment)

    async def on_lost(self, error: PeerUnavailableError) -> None:
        self._disconnect()
        await super().on_lost(error)

    async def leave_arena(self) -> None:
        if self._direct is not None:
            async with self._exporting:
                self._direct.detach()
        await asyncio.to_thread(self.memory.use, None)

    async def close(self) -> None:
        await self._endpoint.close(_FLUSH_SECONDS)
        await self.detach()
        self._disconnect()
        if (direct := self._direct) is not None:
            self._direct = None
            await close_paths(direct)
            if num_held := self._count_open():
                log.warning("the client is closed, but %d failed hand-offs can still write its cache", num_held)
        self.memory.close()
        await super().close()

    def _count_open(self) -> int:
        return sum(each.uses_blocks and not each.done() for each in list(self.handoffs))

    def _disconnect(self) -> None:
        with self.engine.batch:
            if self._link is not None:
                self._link.close()
            self.engine.use(None)
        self._link = None
        for name in list(self._expected):
            self._take_note(Expected(name, error=self._make_unavailable("Retry when it is back.")))

    def _take_note(self, message: Expected) -> None:
        if (note := self._expected.pop(message.name, None)) is not None:
            if message.error is None:
                note.set_result(message.note)
            else:
                note.set_exception(message.error)

    def _check_duplicates(self, host: Sequence[Bytes], slots: Sequence[int]) -> None:
        require_equal_pages(self._duplicates, lambda index: host[index][list(slots)])

    async def _get_load(self, _: Empty, __: rpc.Call) -> WorkerLoad:
        return WorkerLoad(self.count_requests(), sum(not each.outcome.done() for each in list(self.handoffs)))
