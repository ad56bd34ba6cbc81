"""Copies pages between a device and host memory in the background.

A copy enters its side stream only once the event that it depends on has completed. Waiting inside the stream instead would hold
up the copies behind it for a whole prefill step, and the copy could no longer be cancelled.

A small upload may be queued by the caller's thread, because waking another thread would take about as long as the copy.

The device copies a block directly if all its host pages are pinned. Other blocks pass through ``bounce`` buffers.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress

import numpy as np
import numpy.typing as npt

from kvferry.common.priority import go_first
from kvferry.errors import InternalError
from kvferry.workers.device.base import Device, DeviceEvent
from kvferry.workers.device.bounce import PageBouncer
from kvferry.workers.device.pages import Bytes, Geometry, PageCopy
from kvferry.workers.device.pinning import PinnedRange, StoreMemory
from kvferry.workers.session.tasks import await_or_stop

log = logging.getLogger(__name__)

# If the cache is in host memory, queueing a copy performs it. This bounds the caller's time to about a millisecond.
_MAX_QUEUED_BYTES = 8 << 20
_NO_COPY = PageCopy((), (), (), ())


class Copier:
    """Copies KV pages between GPU and host memory in the background, one copy at a time in each direction. Thread-safe.

    Submitting a copy returns a future, and makes ``device`` the calling thread's current device. The caller must keep the source
    and destination allocated until the future is done. The future can be cancelled until the copy starts. It fails with
    InternalError if the copy is invalid or the device fails.

    With ``is_urgent``, the thread that uploads gets a higher priority than the engine's, if the kernel permits.
    """

    def __init__(self, device: Device, *, is_urgent: bool = False) -> None:
        self.device = device
        self._waiter = ThreadPoolExecutor(1, "kvferry-event")
        self._threads = {
            True: ThreadPoolExecutor(1, "kvferry-download"),
            False: ThreadPoolExecutor(1, "kvferry-upload", go_first if is_urgent else None),
        }
        self._copying = {True: threading.Lock(), False: threading.Lock()}
        # The end of the latest upload that a caller has queued. It keeps no lock, so the lock's next holder waits for this.
        self._queued_upload: DeviceEvent | None = None
        self._bouncers = {to_host: PageBouncer(device, to_host=to_host) for to_host in (True, False)}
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
        lock = self._copying[False]
        end = None
        if lock.acquire(blocking=False):
            try:
                if self._can_queue(copy, after):
                    end = self._queued_upload = self.device.start_copy(copy, to_host=False)
                    if end.query():
                        self._queued_upload = None
                        return None
            except Exception as error:  # noqa: BLE001 - the background thread meets the same error, and reports it
                log.debug("cannot queue an upload: %s", error)
            finally:
                lock.release()
        if end is None:
            return self.upload(copy, after)
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        self._threads[False].submit(self._run, future, _NO_COPY, end, to_host=False)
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
        for thread in (self._waiter, *self._threads.values()):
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
        with self._copying[True], self._copying[False]:
            self._wait_for_queued_upload()
            yield

    def _can_queue(self, copy: PageCopy, after: DeviceEvent) -> bool:
        """Return whether an upload is small and needs neither a wait nor a bounce buffer. The caller holds the uploads' lock."""
        copy.validate()
        geometry = copy.measure()
        if not 0 < len(copy.blocks) * geometry.block_bytes <= _MAX_QUEUED_BYTES or not self._is_pinned(geometry):
            return False
        self.device.bind_thread()
        return after.query() and (self._queued_upload is None or self._queued_upload.query())

    def _wait_for_queued_upload(self) -> None:
        """Wait until no upload is running. The caller holds the uploads' lock."""
        if self._queued_upload is not None:
            with suppress(RuntimeError):  # That upload's own future reports a failure.
                self.device.bind_thread()
                self._queued_upload.synchronize()
            self._queued_upload = None

    def _is_pinned(self, geometry: Geometry) -> bool:
        with self._ranges_lock:
            return any(each.has_pinned(*geometry.host_bounds) for each in self._pinned.values())

    def _copy(self, copy: PageCopy, *, to_host: bool) -> None:
        """Perform a validated copy. The caller holds the direction's lock, so no chunk is pinned or unpinned meanwhile."""
        if not to_host:
            self._wait_for_queued_upload()
        if self._is_pinned(copy.measure()):
            self.device.start_copy(copy, to_host=to_host).synchronize()
            return
        with self._ranges_lock:
            ranges = list(self._pinned.values())
        if not ranges:
            self._bouncers[to_host].copy(copy)
        else:
            is_pinned = _find_pinned_blocks(copy, ranges)
            if is_pinned.any():
                self.device.start_copy(copy.select(is_pinned), to_host=to_host).synchronize()
            if not is_pinned.all():
                self._bouncers[to_host].copy(copy.select(~is_pinned))

    def _run(self, future: Future[None], copy: PageCopy, after: DeviceEvent, *, to_host: bool) -> None:
        """Perform a copy on its direction's thread, and complete its running future."""
        try:
            self.device.bind_thread()
            # This blocks only for a queued upload, because a copy runs only after its event has completed. It also raises any
            # pending device error.
            after.synchronize()
            copy.validate()
            if len(copy.blocks) and copy.device:
                with self._copying[to_host]:
                    self._copy(copy, to_host=to_host)
        except Exception as error:  # noqa: BLE001 - the future carries the error to the caller
            future.set_exception(InternalError(f"cannot copy KV {'from' if to_host else 'to'} the device", why=str(error)))
        else:
            future.set_result(None)

    def _submit(self, copy: PageCopy, after: DeviceEvent, *, to_host: bool) -> Future[None]:
        future: Future[None] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                self._run(future, copy, after, to_host=to_host)

        def run_later() -> None:
            with suppress(RuntimeError):
                self.device.bind_thread()
                after.synchronize()
            self._threads[to_host].submit(run)

        is_ready = True
        with suppress(RuntimeError):
            self.device.bind_thread()
            is_ready = after.query()
        if is_ready:
            self._threads[to_host].submit(run)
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
