"""Copies pages between a device and host memory in the background.

A copy enters its side stream only once the event that it depends on has completed. Waiting inside the stream instead would hold
up the copies behind it for a whole prefill step, and the copy could no longer be cancelled.

If several copies are waiting, the next one is queued while the previous one runs, so that the link stays busy.

A small upload may be queued by the caller's thread, because waking another thread would take about as long as the copy.

The device copies a block directly if all its host pages are pinned. Other blocks pass through ``bounce`` buffers.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import numpy as np
import numpy.typing as npt

from kvferry.common.priority import go_first
from kvferry.errors import InternalError
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.bounce import PageBouncer
from kvferry.workers.device.pages import Bytes, Geometry, PageCopy
from kvferry.workers.device.pinning import PinnedRange, StoreMemory
from kvferry.workers.session.tasks import await_or_stop

__all__ = ["Copier", "finish_copy"]

log = logging.getLogger(__name__)

# If the cache is in host memory, queueing a copy performs it. This bounds the caller's time to about a millisecond.
_MAX_QUEUED_BYTES = 8 << 20
_NO_COPY = PageCopy((), (), (), ())


class _Direction:
    """The thread that queues the copies of one direction, and completes their futures in order.

    Attributes:
        lock: Held while a copy is being queued or bounced.
        last_end: The end of the latest copy that was queued. It keeps no lock.
    """

    def __init__(self, device: Device, *, to_host: bool, initializer: Callable[[], object] | None = None) -> None:
        self.lock = threading.Lock()
        self.last_end: DeviceEvent | None = None
        self.bouncer = PageBouncer(device, to_host=to_host)
        self.thread = ThreadPoolExecutor(1, "kvferry-download" if to_host else "kvferry-upload", initializer)
        self._to_host = to_host
        self._waiting: deque[tuple[Future[None], Callable[[], DeviceEvent]]] = deque()
        self._running: deque[tuple[Future[None], DeviceEvent]] = deque()

    def submit(self, future: Future[None], start: Callable[[], DeviceEvent]) -> None:
        """Call ``start`` on the thread unless ``future`` is cancelled, and complete the future at the returned event."""
        self._waiting.append((future, start))
        self.thread.submit(self._start_next)

    def finish_running(self, *, may_leave_last: bool = False) -> None:
        """Wait for the queued copies, and complete their futures. Only the direction's thread may call this."""
        while self._running:
            future, end = self._running[0]
            try:
                if may_leave_last and len(self._running) == 1 and self._waiting and not end.query():
                    return
                end.synchronize()
            except Exception as error:  # noqa: BLE001 - the future carries the error to the caller
                self._fail(future, error)
            else:
                future.set_result(None)
            self._running.popleft()

    def _start_next(self) -> None:
        future, start = self._waiting.popleft()
        if future.running() or future.set_running_or_notify_cancel():
            try:
                self._running.append((future, start()))
            except Exception as error:  # noqa: BLE001 - the future carries the error to the caller
                self._fail(future, error)
        self.finish_running(may_leave_last=True)

    def _fail(self, future: Future[None], error: Exception) -> None:
        future.set_exception(InternalError(f"cannot copy KV {'from' if self._to_host else 'to'} the device", why=str(error)))


class Copier:
    """Copies KV pages between GPU and host memory in the background, in order within each direction. Thread-safe.

    Submitting a copy returns a future, and makes ``device`` the calling thread's current device. The caller must keep the source
    and destination allocated until the future is done. The future can be cancelled until the copy starts. It fails with
    InternalError if the copy is invalid or the device fails.

    With ``is_urgent``, the thread that uploads gets a higher priority than the engine's, if the kernel permits.
    """

    def __init__(self, device: Device, *, is_urgent: bool = False) -> None:
        self.device = device
        self._waiter = ThreadPoolExecutor(1, "kvferry-event")
        self._directions = {
            True: _Direction(device, to_host=True),
            False: _Direction(device, to_host=False, initializer=go_first if is_urgent else None),
        }
        self._ranges_lock = threading.Lock()
        self._pinned: dict[int, PinnedRange] = {}  # The pinned ranges of host memory, by start address.
        # Host memory ranges that are no longer used, but whose unpinning may not have finished.
        self._released: list[PinnedRange] = []

    def download(self, copy: PageCopy, after: DeviceEvent) -> Future[None]:
        """Start copying pages to the host once the event ``after`` has completed. Record it after the kernels that write them."""
        return self._submit(copy, after, to_host=True)

    def upload(self, copy: PageCopy, after: DeviceEvent) -> Future[None]:
        """Start copying pages to the device once the event ``after`` has completed.

        Record that event after all kernels that still use the old contents of the destination blocks.
        """
        return self._submit(copy, after, to_host=False)

    def queue_upload(self, copy: PageCopy, after: DeviceEvent) -> Future[None] | None:
        """Like :meth:`upload`, but queue the copy on the calling thread if it is small and can start without any wait.

        Return None if the copy has already ended.
        """
        uploads = self._directions[False]
        end = None
        if uploads.lock.acquire(blocking=False):
            try:
                if self._can_queue(copy, after):
                    end = uploads.last_end = self.device.start_copy(copy, to_host=False)
                    if end.query():
                        return None
            except Exception as error:  # noqa: BLE001 - the background thread meets the same error, and reports it
                log.debug("cannot queue an upload: %s", error)
            finally:
                uploads.lock.release()
        if end is None:
            return self.upload(copy, after)
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        uploads.submit(future, partial(self._start, _NO_COPY, end, to_host=False))
        return future

    def wait(self, event: DeviceEvent) -> Future[None]:
        """Return a future that is done when ``event`` has completed."""
        # Return at once if the event has completed. If querying it raises a device error, fall through: the zero-length copy
        # below waits for the same event, and reports the error through its future.
        with suppress(RuntimeError):
            self.device.bind_thread()
            if event.query():
                (future := Future[None]()).set_result(None)
                return future
        return self.download(_NO_COPY, event)

    def start_pinning(self, memory: Bytes, store: StoreMemory | None = None) -> PinnedRange:
        """Pin host memory in the background, until it is unpinned or :meth:`close` is called. Copies may use it meanwhile.

        Pass ``store`` if the memory belongs to a store pool.
        """
        with self._ranges_lock:
            if (pinned := self._pinned.get(memory.ctypes.data)) is None:
                pinned = PinnedRange(self.device, memory, self._pause_copies, list(self._released), store)
            self._pinned[memory.ctypes.data] = pinned
        return pinned

    def start_unpinning(self, memory: Bytes) -> None:
        """Unpin memory in the background, if it is pinned. It stays mapped until then."""
        self._release(memory.ctypes.data)

    def pin(self, memory: Bytes) -> bool:
        """Pin host memory and wait until that is done. Return False, with a warning, if some of the memory stays unpinned."""
        return self.start_pinning(memory).wait()

    def unpin(self, memory: Bytes) -> None:
        """Unpin host memory and wait until that is done."""
        self.start_unpinning(memory)
        self._wait_until_unpinned()

    def close(self) -> None:
        """Wait for all copies and unpin all memory. A store's unpinning, which can take many seconds, ends in the background."""
        for thread in (self._waiter, *(each.thread for each in self._directions.values())):
            thread.shutdown()
        for address in list(self._pinned):
            self._release(address)
        self._wait_until_unpinned()

    def _release(self, address: int) -> None:
        with self._ranges_lock:
            if (pinned := self._pinned.pop(address, None)) is not None:
                pinned.release()
                self._released = [*(each for each in self._released if each.is_busy), pinned]

    def _wait_until_unpinned(self) -> None:
        for each in self._released:
            if not each.is_store:
                each.wait()

    @contextmanager
    def _pause_copies(self) -> Iterator[None]:
        with self._directions[True].lock, self._directions[False].lock:
            for direction in self._directions.values():
                if direction.last_end is not None:
                    with suppress(RuntimeError):  # That copy's own future reports a failure.
                        self.device.bind_thread()
                        direction.last_end.synchronize()
            yield

    def _can_queue(self, copy: PageCopy, after: DeviceEvent) -> bool:
        """Return whether an upload is small and needs neither a wait nor a bounce buffer. The caller holds the uploads' lock."""
        copy.validate()
        geometry = copy.measure()
        if not 0 < len(copy.blocks) * geometry.block_bytes <= _MAX_QUEUED_BYTES or not self._is_pinned(geometry):
            return False
        self.device.bind_thread()
        last_end = self._directions[False].last_end
        return after.query() and (last_end is None or last_end.query())

    def _is_pinned(self, geometry: Geometry) -> bool:
        with self._ranges_lock:
            return any(each.has_pinned(*geometry.host_bounds) for each in self._pinned.values())

    def _start(self, copy: PageCopy, after: DeviceEvent, *, to_host: bool) -> DeviceEvent:
        """Queue a copy on its direction's thread, and return the event of its end."""
        self.device.bind_thread()
        # This blocks only for a queued upload, because a copy starts only after its event has completed. It also raises any
        # pending device error.
        after.synchronize()
        copy.validate()
        if not (len(copy.blocks) and copy.device):
            return after
        direction = self._directions[to_host]
        with direction.lock:  # No chunk is pinned or unpinned meanwhile.
            if not self._is_pinned(copy.measure()):
                copy = self._bounce_unpinned(copy, direction)
            if not len(copy.blocks):
                return after
            direction.last_end = self.device.start_copy(copy, to_host=to_host)
            return direction.last_end

    def _bounce_unpinned(self, copy: PageCopy, direction: _Direction) -> PageCopy:
        """Copy the blocks that have unpinned host pages, and return the copy of the others."""
        with self._ranges_lock:
            ranges = list(self._pinned.values())
        is_pinned = _find_pinned_blocks(copy, ranges)
        if not is_pinned.all():
            direction.finish_running()
            direction.bouncer.copy(copy.select(~is_pinned))
        return copy.select(is_pinned)

    def _submit(self, copy: PageCopy, after: DeviceEvent, *, to_host: bool) -> Future[None]:
        future: Future[None] = Future()
        run = partial(self._directions[to_host].submit, future, partial(self._start, copy, after, to_host=to_host))

        def run_later() -> None:
            with suppress(RuntimeError):
                self.device.bind_thread()
                after.synchronize()
            run()

        is_ready = True
        with suppress(RuntimeError):
            self.device.bind_thread()
            is_ready = after.query()
        if is_ready:
            run()
        else:
            self._waiter.submit(run_later)
        return future


def _find_pinned_blocks(copy: PageCopy, ranges: list[PinnedRange]) -> npt.NDArray[np.bool_]:
    """Return, for each block of ``copy``, whether all its host pages are pinned."""
    spans = copy.measure().spans
    starts = spans.host[:, None] + spans.host_strides[:, None] * np.asarray(copy.slots, np.int64)
    ends = starts + spans.sizes[:, None]
    is_pinned = np.zeros(len(copy.slots), bool)
    for each in ranges:
        is_pinned |= each.find_pinned(starts, ends).all(axis=0)
    return is_pinned


async def finish_copy(future: Future[None]) -> None:
    """Await a copy. If the task is cancelled, the cancellation propagates only after the copy has stopped accessing memory."""
    await await_or_stop(asyncio.wrap_future(future), future.cancel)
