"""Attaches one rank to its store pool, and copies the rank's share of each block between the pool and the KV cache.

A GPU copies directly to and from the part of the pool that its rank has pinned, and through bounce buffers otherwise.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from kvferry.common import logs, tracing
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.waiting import wait_for_event
from kvferry.control import OpenPool, PoolPurpose
from kvferry.errors import KvferryError, PeerUnavailableError
from kvferry.kvstore.arena import Arena
from kvferry.layout import Layout
from kvferry.node import WorkerInfo
from kvferry.proto.codec import api
from kvferry.types import RequestId
from kvferry.workers.attachment import Attachment, EngineSession, request_pool
from kvferry.workers.device.base import DeviceEvent, HostDevice
from kvferry.workers.device.copier import Copier
from kvferry.workers.device.pages import Bytes, DevicePages, PageCopy
from kvferry.workers.device.pinning import StoreMemory
from kvferry.workers.features import report_off, report_on
from kvferry.workers.session.sharing import Share
from kvferry.workers.session.tasks import Tasks
from kvferry.workers.vllm.cache.memory import CacheMemory, as_cache_memory
from kvferry.workers.vllm.messages.store import Copy, StoreAccess

log = logging.getLogger(__name__)

# After a weight update, a rank waits at most this long to attach to the store again, and then continues without it. Another
# engine that still has the old weights may occupy the shared pool for much longer.
_UPDATE_SECONDS = 3.0
# Store reads are split into copies of this size, so that they delay the host-to-device copies of hand-offs by only a few
# milliseconds.
_MAX_READ_BYTES = 128 << 20
_MAX_READ_THREADS = 4


@dataclass(frozen=True, slots=True)
class Fetched:
    """The ``requests`` whose store reads have finished. ``lost`` is the subset that failed."""

    requests: frozenset[RequestId] = frozenset()
    lost: frozenset[RequestId] = frozenset()


NOTHING_FETCHED = Fetched()


def identify_socket(directory: Path) -> tuple[int, ...]:
    """Return the device, inode and mtime of a pool's control socket, or ``()`` if this process cannot see the socket.

    The path alone does not identify the socket, because another pod can have a different one at the same path.
    """
    with suppress(OSError):
        status = (directory / "control.sock").stat()
        return status.st_dev, status.st_ino, status.st_mtime_ns
    return ()


def _create_host_copier() -> Copier:
    """Return the copier between the store and a KV cache in host memory.

    Reads use several threads, because a request waits for each. Writes use one, because they compete with the model for cores.
    """
    device = HostDevice()
    device.max_upload_threads = min(_MAX_READ_THREADS, len(os.sched_getaffinity(0)))
    return Copier(device)


def _is_backed(arena: Arena, part: Bytes) -> bool:
    start = part.ctypes.data - arena.array.ctypes.data
    return arena.is_backed(start, start + part.nbytes)


class RankStore(EngineSession):
    """Connects one vLLM rank to a sidecar's KV store, and copies blocks between the rank's KV cache and that store.

    The engine thread calls the synchronous public methods.

    Args:
        worker: The model, fingerprint and pool layout that the rank announces to the sidecar.
        loop: The event loop that maintains the connection and runs reads from the store.
        copying: A lock that is held while a copy starts. Code that moves the KV cache to other memory must take it, and then wait
            for the running copies.
        copier: Copies between device and host memory. It is None if the KV cache is in host memory.
        is_separate: Whether ``directory`` is that of a sidecar that only serves as the store, instead of that of a store pool.

    Attributes:
        access: The details that vLLM's scheduler needs to reach the same store, or None while the rank is not connected.
    """

    def __init__(
        self,
        directory: Path,
        worker: WorkerInfo,
        share: Share,
        loop: asyncio.AbstractEventLoop,
        copying: threading.Lock,
        copier: Copier | None = None,
        *,
        is_separate: bool = False,
    ) -> None:
        super().__init__()
        self.access: StoreAccess | None = None
        self.directory = directory
        self._pool_dir = directory
        self._locate = self._open_pool if is_separate else None
        self.share = share
        self._worker = worker
        self._loop = loop
        self._tasks = Tasks(loop)
        self._copying = copying
        self._copier = copier or _create_host_copier()
        self._session: Attachment | None = None
        # The store pool's layout. It is replaced when the rank attaches, because the sidecar chooses the axis order.
        self._pool_layout: Layout = worker.layout
        # The futures of the running copies between the KV cache and the store. Finished ones are removed when the next copy
        # starts.
        self._copies: list[Future[None]] = []
        self._pinned: Bytes | None = None
        self._pages: list[Bytes] = []
        self._layers: list[DevicePages] = []
        # Views of the engine's KV cache, in the same order as the views of the store pool in self._pages. A copy moves blocks
        # between the views with the same index.
        self._engine: list[DevicePages] = []
        # Guards _num_running and _results, which track the copies between the engine's KV cache and the store.
        self._ended = threading.Condition()
        self._num_running = 0
        # The finished store reads and writes that the engine thread has yet to collect, as (copy, is a read, succeeded).
        self._results: list[tuple[Copy, bool, bool]] = []
        loop.call_soon_threadsafe(self.attach, directory, self._with_order(worker), self._locate)

    def wait_until_attached(self, seconds: float) -> None:
        asyncio.run_coroutine_threadsafe(self._await_attachment(seconds), self._loop).result()

    def close(self) -> None:
        """Detach from the store. The pool releases the engine's blocks once all its ranks have detached."""
        if not self._loop.is_closed():
            self._tasks.submit(self.detach())

    def change_format(self, worker: WorkerInfo) -> None:
        """Attach to the store again if the rank's KV fingerprint has changed, as it does when another checkpoint is loaded."""
        if worker.fingerprint != self._worker.fingerprint:
            asyncio.run_coroutine_threadsafe(self._attach_as(worker), self._loop).result()

    def use(self, memory: CacheMemory | DevicePages) -> None:
        """Set the KV cache memory that store reads and writes access.

        The caller must hold the ``copying`` lock. ``memory`` may also be a flat uint8 array or tensor.
        """
        self._layers = as_cache_memory(memory).view_pages(self.share.layout)
        self._engine = self.share.match_pages(self._layers, self._pool_layout)

    def wait_for_copies(self) -> None:
        """Block until all copies between the engine's KV cache and the store have ended.

        The caller must hold the constructor's ``copying`` lock, which keeps new copies from starting.
        """
        wait([copy for copy in self._copies if not copy.done()])

    def read(self, copies: Iterable[Copy], step_start: DeviceEvent | None = None) -> None:
        """Start copying stored blocks into the engine's cache.

        A copy normally waits for all queued kernels, which may still use its destination blocks. If the scheduler knows that the
        running step does not use them (``overlaps_step``), the copy waits only for ``step_start``, the device event recorded
        before that step's kernels.
        """
        queued = self._copier.device.record_event()
        for copy in copies:
            self._count_started()
            after = step_start if copy.overlaps_step and step_start is not None else queued
            self._tasks.submit(tracing.run_resumed("kv.store.read", copy.request, self._read(copy, after)))

    def write(self, copies: Iterable[Copy]) -> None:
        """Start copying computed blocks into the store. The scheduler keeps them allocated until all ranks have finished."""
        for copy in copies:
            self._count_started()
            num_slots = len(copy.slots.get(self.access.pool, ())) if self.access else 0
            started = self._start(copy, self.share.select_writes(num_slots), self._copier.device.record_event(), to_engine=False)
            if started is None:
                self._end(copy, is_read=False, is_complete=False)
            else:
                started.add_done_callback(partial(self._end_write, copy))

    def wait_briefly(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a copy to or from the store to end. Return at once if a result is already waiting."""
        with self._ended:
            self._ended.wait_for(lambda: self._results or not self._num_running, seconds)

    @property
    def has_results(self) -> bool:
        return bool(self._results)

    def take_results(self) -> tuple[Fetched, tuple[tuple[int, bool], ...]]:
        """Return and clear the requests whose store reads have ended, and the ID and success of each ended read or write."""
        if not self._results:
            return NOTHING_FETCHED, ()
        with self._ended:
            results = self._results
            self._results = []
        reads = {copy.request: is_complete for copy, is_read, is_complete in results if is_read}
        fetched = Fetched(frozenset(reads), frozenset(request for request in reads if not reads[request]))
        return fetched, tuple((copy.number, is_complete) for copy, _, is_complete in results)

    # --- the event loop -----------------------------------------------------------------------------------------------

    async def wait(self, seconds: float | None = None) -> bool:
        """Return whether the sidecar first accepts or refuses this rank within ``seconds``.

        The sidecar's progress does not extend the wait, because the engine can serve without its store.
        """
        return await wait_for_event(self._started, seconds)

    async def detach(self) -> None:
        self._unmap()  # Stop all copies before detaching, because the store may reuse this engine's blocks once it has detached.
        await super().detach()

    def on_refused(self, error: KvferryError) -> None:
        log.error("the KV store is disabled because its sidecar refused this engine: %s", error)
        report_off(OptionalFeature.STORE, f"its sidecar refused this engine: {error}")

    async def on_attached(self, attachment: Attachment) -> None:
        attached = attachment.attached
        worker = self._worker
        pages = self.share.view_pages(attachment.arena.array, attached.layout)
        if isinstance(self._copier.device, HostDevice):
            await asyncio.to_thread(attachment.arena.touch)
        else:
            self._pinned = self.share.view_part(attachment.arena.array, attached.layout)
            self._copier.start_pinning(self._pinned, StoreMemory(pages, partial(_is_backed, attachment.arena)))
        pool = f"{attached.address}/{attached.membership or -attached.attachment}"
        has_shards = any(shard.fingerprint != worker.fingerprint for shard in worker.shards)
        socket_id = identify_socket(self._pool_dir)
        num_ranks = self.share.num_ranks
        access = StoreAccess(pool, self._pool_dir, worker.fingerprint, attached.membership, socket_id, has_shards, num_ranks)
        with self._copying:
            self._session = attachment
            self._pool_layout = attached.layout
            self._pages = pages
            self._engine = self.share.match_pages(self._layers, attached.layout)
            self.access = access
        report_on(OptionalFeature.STORE)

    async def on_lost(self, _: PeerUnavailableError) -> None:
        self._unmap()
        report_off(OptionalFeature.STORE, "the engine has lost the store's sidecar")

    async def _open_pool(self, socket_dir: Path) -> Path:
        pool = await request_pool(socket_dir, api.OPEN_POOL, OpenPool(PoolPurpose.STORE, 0, 0, num_ranks=1, is_required=True))
        self._pool_dir = socket_dir / pool.name
        return self._pool_dir

    async def _await_attachment(self, seconds: float) -> None:
        if not await self.wait(seconds) and self.access is None:
            report_off(OptionalFeature.STORE, "the engine has not yet attached to the store's sidecar")

    async def _attach_as(self, worker: WorkerInfo) -> None:
        seconds = _UPDATE_SECONDS if self.access else 0
        await self.detach()
        self._worker = worker
        _ = self.attach(self.directory, self._with_order(worker), self._locate)
        if not await self.wait(seconds) and seconds and self.access is None:
            report_off(OptionalFeature.STORE, "the engines that share it do not all have the same weights")

    async def _read(self, copy: Copy, after: DeviceEvent) -> None:
        is_complete = False
        max_blocks = max(1, _MAX_READ_BYTES // self.share.layout.block_bytes)
        try:
            for first in range(0, len(copy.blocks) or 1, max_blocks):
                if (started := self._start(copy, slice(first, first + max_blocks), after, to_engine=True)) is None:
                    return
                await asyncio.gather(asyncio.wrap_future(started), return_exceptions=True)
                if not self._has_succeeded(copy, started):
                    return
            is_complete = True
        finally:  # Report the end of the store read even if it failed, because vLLM keeps the request waiting until then.
            self._end(copy, is_read=True, is_complete=is_complete)

    def _unmap(self) -> None:
        """Unmap the store. No copy accesses its memory after this returns."""
        with self._copying:
            session = self._session
            self._session = None
            self.access = None
            self._pages = []
            for copy in self._copies:
                copy.cancel()
            self.wait_for_copies()
        if self._pinned is not None:
            self._copier.start_unpinning(self._pinned)
            self._pinned = None
        if session is not None:
            session.arena.close()

    # --- any thread ---------------------------------------------------------------------------------------------------

    def _with_order(self, worker: WorkerInfo) -> WorkerInfo:
        return replace(worker, pool_order=self.share.pool_order)

    def _start(self, copy: Copy, part: slice, after: DeviceEvent, *, to_engine: bool) -> Future[None] | None:
        """Start copying blocks between the engine's KV cache and the sidecar's store, and return a future for the result.

        ``copy`` lists the blocks, and ``part`` selects which of them to copy now. Returns None if this rank is not attached to
        any of the store's pools for which the copy was planned.
        """
        with self._copying:
            slots = copy.slots.get(self.access.pool) if self.access and self._engine else None
            if slots is None:
                return None
            blocks = copy.blocks[len(copy.blocks) - len(slots) :]
            start = self._copier.upload if to_engine else self._copier.download
            started = start(PageCopy(self._engine, blocks[part], self._pages, slots[part]), after)
            self._copies = [*(other for other in self._copies if not other.done()), started]
        return started

    def _has_succeeded(self, copy: Copy, done: Future[None]) -> bool:
        """Return whether a store read or write ended without an error, and the rank is still attached to the same store pool.

        If the rank has detached meanwhile, the pool may have reused the blocks during the copy.
        """
        if done.cancelled():
            return False
        if (error := done.exception()) is not None:
            log.warning("a request continues without the KV store: %s", logs.shown(request=copy.request, why=error))
        return error is None and (access := self.access) is not None and access.pool in copy.slots

    def _end_write(self, copy: Copy, done: Future[None]) -> None:
        self._end(copy, is_read=False, is_complete=self._has_succeeded(copy, done))

    def _count_started(self) -> None:
        with self._ended:
            self._num_running += 1

    def _end(self, copy: Copy, *, is_read: bool, is_complete: bool) -> None:
        with self._ended:
            self._num_running -= 1
            self._results.append((copy, is_read, is_complete))
            self._ended.notify_all()
