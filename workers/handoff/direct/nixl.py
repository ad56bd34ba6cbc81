"""Reads other ranks' KV caches through NIXL, and reports the end of a read only when it can no longer write.

NIXL cannot cancel a transfer: one whose handle was released still writes when a frozen source resumes. A read is posted as one or
more NIXL transfers, called parts, and each is polled until it ends, however long that takes. Whether a part can still write after
an error depends on the call that failed:

* If preparing fails, nothing was posted.
* Polling fails once the backend has ended all of the part's operations. UCX ends them by destroying the connection.
* After a disconnect NIXL forgets the peer, and fails its other parts without checking them. They shared the destroyed connection.
* Posting can also fail halfway on a live connection, and NIXL then loses track of what it has posted. A second READ serves as a
  fence, because UCX ends each transfer with a flush of the connection.

No call reports the end of DMA that a GPU or NIC had accepted before an error, so failed reads also wait ``_DRAIN_SECONDS``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from kvferry.common.supervisor import essential
from kvferry.errors import CancelledByCallerError, KvferryError, OverloadedError, PeerUnavailableError, ProtocolError
from kvferry.workers.device.base import Device
from kvferry.workers.device.cache_map import CacheMap, join_allocations
from kvferry.workers.device.pages import Indices
from kvferry.workers.handoff.direct.nixl_agent import Extents, NixlAgent, Registration, read_agent_name

_log = logging.getLogger(__name__)

# The maximum size of one NIXL transfer, above which a read is split. It is large to keep NIXL calls few, because after each one
# the thread must compete with the engine for the GIL.
_MAX_PART_BYTES = 512 << 20
_MAX_BYTES_IN_FLIGHT = 1 << 30  # The limit on the bytes of unfinished NIXL reads. It applies to each prefill rank separately.
_MAX_SOURCES = 256
_IDLE_SECONDS = 600.0  # A prefill rank that has not been read for this long is disconnected.
_DRAIN_SECONDS = 0.5
_CLOSE_SECONDS = 1.0

_OnEnd = Callable[[KvferryError | None], None]


def split_extents(extents: Extents, max_bytes: int) -> list[tuple[Extents, int]]:
    """Cut non-empty ``extents`` into parts of at most ``max_bytes``, and return each with its size."""
    total = int(extents.sizes.sum())
    if total <= max_bytes:
        return [(extents, total)]
    ends = extents.sizes.cumsum()
    parts = []
    for start in range(0, total, max_bytes):
        end = min(start + max_bytes, total)
        chosen = slice(np.searchsorted(ends, start, "right"), np.searchsorted(ends, end) + 1)
        starts = ends[chosen] - extents.sizes[chosen]
        skipped = np.maximum(start - starts, 0)
        sizes = np.minimum(ends[chosen], end) - starts - skipped
        parts.append((Extents(extents.remote[chosen] + skipped, extents.local[chosen] + skipped, sizes), end - start))
    return parts


@dataclass(slots=True, eq=False)
class _Read:
    metadata: bytes
    unposted: deque[tuple[Extents, int]]
    on_end: _OnEnd
    num_posted: int = 0
    is_cancelled: bool = False
    error: KvferryError | None = None


class _Posted(NamedTuple):
    read: _Read
    nbytes: int
    since: float


class NixlReader:
    """Registers a rank's KV cache with NIXL, so that the rank can read its peers and they can read it. It is thread-safe.

    Each peer that is read has its own thread and its own limit on bytes in flight, so a frozen one delays no other.

    Attributes:
        metadata: What a peer needs to read this rank.

    Raises:
        RuntimeError: NIXL is not installed, or cannot register the cache.
    """

    def __init__(self, device: Device, cache: CacheMap, *others: CacheMap) -> None:
        device.bind_thread()
        self._device = device
        # Keep the KV caches from being freed. If a NIXL read is unfinished, their memory stays registered even after close().
        self._caches = cache, *others
        self._agent = NixlAgent(join_allocations(self._caches) if others else cache.allocations)
        self.metadata = self._agent.metadata
        self._lock = threading.Lock()
        # Maps each peer's NIXL agent name to the object that runs the reads from it, least recently used peer first.
        self._sources: dict[str, _Source] = {}
        self._is_closed = False

    def read(
        self, peer: int, metadata: bytes, remote: Indices, local: Indices, sizes: Indices, on_end: _OnEnd
    ) -> Callable[[], object]:
        """Start to read ranges, given by absolute address, of the rank that has ``metadata``. This never blocks or raises.

        Args:
            peer: The ID of the remote rank's cache. It is used only to name the thread that reads from that rank.
            on_end: Called once, on any thread and possibly before this returns, when no write of this read can land any more.

        Returns:
            A function that cancels the read. Ranges not yet posted to NIXL are dropped, and ``on_end`` waits for the rest.
        """
        try:
            if not len(remote) == len(local) == len(sizes) or (len(sizes) and (sizes.min() <= 0 or remote.min() < 0)):
                raise ProtocolError("a NIXL read has invalid ranges", hint="Run the same kvferry version on both instances.")
            if len(sizes):
                read = _Read(metadata, deque(split_extents(Extents(remote, local, sizes), _MAX_PART_BYTES)), on_end)
                with self._lock:
                    source = self._open_source(peer, read_agent_name(metadata))
                    source.add(read)
                return partial(source.cancel, read)
        except KvferryError as error:
            on_end(error)
        else:
            on_end(None)
        return lambda: None

    def close(self) -> None:
        """Cancel all reads, and deregister the KV cache from NIXL once they have ended.

        NIXL cannot abort a transfer in flight, so a hung peer can delay the deregistration until after this returns.
        """
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            sources = list(self._sources.values())
            for source in sources:
                source.retire()
        if not sources:
            self._device.bind_thread()
            self._agent.close()
        deadline = time.monotonic() + _CLOSE_SECONDS
        for source in sources:
            if source.thread is not threading.current_thread():
                source.thread.join(max(0.0, deadline - time.monotonic()))

    def _open_source(self, peer: int, name: str) -> _Source:
        if self._is_closed:
            raise CancelledByCallerError("the NIXL read was cancelled", why="the rank is shutting down")
        # The number of connected NIXL peers is limited, so make room before adding one. Reusing a peer that is about to be
        # disconnected (is_retired) counts as adding one.
        if name not in self._sources or self._sources[name].is_retired:
            self._make_room()
        source = self._sources.pop(name, None)
        if source is None:
            source = _Source(self._agent, name)
            source.thread = threading.Thread(target=self._serve, args=(source,), name=f"kvferry-nixl-{peer:x}", daemon=True)
            try:
                source.thread.start()
            except RuntimeError as error:
                raise OverloadedError("cannot start a thread for a NIXL source", why=str(error)) from error
        self._sources[name] = source
        return source

    def _make_room(self) -> None:
        active = [source for source in self._sources.values() if not source.is_retired]
        if len(active) >= _MAX_SOURCES:
            idle = next((source for source in active if source.is_idle()), None)
            if idle is None:
                hint = "Look for frozen prefill instances, and restart them."
                raise OverloadedError("cannot connect to another NIXL source", why=f"{len(active)} are being read", hint=hint)
            idle.retire()

    @essential("NIXL reads")
    def _serve(self, source: _Source) -> None:
        while True:
            source.run(self._device)
            with self._lock:
                # If a new read was queued while run() was disconnecting from this prefill rank, call run() again instead of
                # ending the thread.
                if not source.is_idle():
                    continue
                del self._sources[source.name]
                is_last = self._is_closed and not self._sources
            if is_last:
                self._agent.close()
            return


class _Source:
    """Queues and runs the NIXL reads from one prefill rank. All NIXL calls about that peer run on this object's ``thread``."""

    thread: threading.Thread

    def __init__(self, agent: NixlAgent, name: str) -> None:
        self.name = name
        self.is_retired = False
        self._agent = agent
        self._changed = threading.Condition(threading.Lock())
        self._has_changed = False
        self._reads: list[_Read] = []
        self._peer: Registration | None = None
        self._posted: dict[int, _Posted] = {}  # The transfers that have been posted to NIXL, by handle, oldest first.

    def is_idle(self) -> bool:
        return not self._reads

    def add(self, read: _Read) -> None:
        with self._changed:
            self._reads.append(read)
            self.is_retired = False
            self._wake()

    def cancel(self, read: _Read) -> None:
        with self._changed:
            read.is_cancelled = True
            self._wake()

    def retire(self) -> None:
        """Cancel all reads, and make :meth:`run` return when they have ended."""
        with self._changed:
            self.is_retired = True
            for read in self._reads:
                read.is_cancelled = True
            self._wake()

    def run(self, device: Device) -> None:
        """Run the NIXL reads from this peer until :meth:`retire` is called or the idle timeout passes, and then disconnect."""
        is_bound = False
        while reads := self._wait():
            try:
                if not is_bound:
                    device.bind_thread()
                    is_bound = True
                self._poll()
                for read in reads:
                    self._post(read)
                    self._end_if_over(read)
            except Exception as error:  # noqa: BLE001 - NIXL's exceptions have no common base class
                self._fail(error)
        self._disconnect()

    def _wake(self) -> None:
        self._has_changed = True
        self._changed.notify()

    def _wait(self) -> list[_Read]:
        """Sleep until a read is added or cancelled, or NIXL is due to be polled, and return the unfinished reads."""
        with self._changed:
            if not self._reads:
                self._changed.wait_for(lambda: self._reads or self.is_retired, _IDLE_SECONDS)
            elif self._posted and not self._has_changed:
                self._changed.wait(_choose_pause(time.monotonic() - next(iter(self._posted.values())).since))
            self._has_changed = False
            return self._reads.copy()

    def _poll(self) -> None:
        """Release the handles of finished READs. Polling stops at the first unfinished one, as they finish nearly in order."""
        for handle, part in list(self._posted.items()):
            if not self._agent.poll(handle):
                return
            self._release(handle)
            self._end_if_over(part.read)

    def _post(self, read: _Read) -> None:
        while read.unposted and not read.is_cancelled and read.error is None:
            extents, nbytes = read.unposted[0]
            if nbytes + sum(part.nbytes for part in self._posted.values()) > _MAX_BYTES_IN_FLIGHT:
                return
            try:
                self._peer = peer = self._peer or self._agent.connect(read.metadata)
                handle = self._agent.prepare(self.name, peer, extents)
            except Exception as error:  # noqa: BLE001
                read.error = self._explain(error, is_posted=False)
                if not self._posted:
                    self._disconnect()
                return
            read.unposted.popleft()
            try:
                is_done = self._agent.post(handle)
            except Exception as error:
                if self._agent.is_disconnect(error):
                    self._track(handle, read, nbytes)
                else:
                    # Do not free the failed transfer's handle, because libfabric may still deliver completions that refer to it.
                    # A READ whose posting failed halfway may still be writing. Post a second, small READ as a fence: once it
                    # completes, the first has stopped too. Ignore an error in the fence, which means that the connection is down
                    # or accepts no reads.
                    with suppress(Exception):
                        fence = self._agent.prepare(self.name, peer, Extents(*(each[:1] for each in extents)))
                        self._agent.post(fence)
                        self._track(fence, read, 0)
                raise
            self._track(handle, read, nbytes)
            if is_done:
                self._release(handle)

    def _track(self, handle: int, read: _Read, nbytes: int) -> None:
        self._posted[handle] = _Posted(read, nbytes, time.monotonic())
        read.num_posted += 1

    def _release(self, handle: int) -> None:
        self._posted.pop(handle).read.num_posted -= 1
        self._agent.release(handle)

    def _fail(self, cause: Exception) -> None:
        """Fail all unfinished reads from this peer once their NIXL transfers have ended. The next read connects again."""
        reads = self._reads.copy()
        started = time.monotonic()
        for read in reads:
            read.error = read.error or self._explain(cause, is_posted=True)
        for handle in self._posted:
            with suppress(Exception):
                while not self._agent.poll(handle):
                    time.sleep(_choose_pause(time.monotonic() - started))
        time.sleep(_DRAIN_SECONDS)
        for handle in list(self._posted):
            with suppress(Exception):
                self._release(handle)
        self._disconnect()
        for read in reads:
            self._end_if_over(read)

    def _disconnect(self) -> None:
        if self._peer is not None:
            self._peer = None
            self._agent.disconnect(self.name)

    def _end_if_over(self, read: _Read) -> None:
        if read.num_posted or (read.unposted and not read.is_cancelled and read.error is None):
            return
        with self._changed:
            if read not in self._reads:
                return
            self._reads.remove(read)
        try:
            read.on_end(read.error or (CancelledByCallerError("the NIXL read was cancelled") if read.unposted else None))
        except Exception:  # noqa: BLE001 - the thread must go on to end the other reads
            _log.exception("the callback of a NIXL read failed")

    def _explain(self, error: Exception, *, is_posted: bool) -> KvferryError:
        if isinstance(error, KvferryError):
            return error
        if self._agent.is_disconnect(error):
            what = "NIXL lost its connection to the source"
            hint = "Check that the prefill instance is running and reachable."
            if self._agent.registration.is_vram:
                hint += " The two GPUs also need NVLink or GPUDirect RDMA between them; run kvferry doctor --gpu."
        elif is_posted or self._peer is None:
            what = "a NIXL read failed" if is_posted else "NIXL cannot connect to the source"
            hint = (
                "NIXL has logged the cause to stderr. Check the UCX_* variables on both instances, and run kvferry doctor --gpu."
            )
        else:
            hint = "Both ends must have registered every range. Run the same kvferry version on both instances."
            return ProtocolError("NIXL refused the ranges of a read", why=str(error), hint=hint)
        return PeerUnavailableError(what, why=str(error), hint=hint)


def _choose_pause(age: float) -> float:
    """Return the seconds between polls of a READ that is ``age`` seconds old.

    NIXL has no completion event, so it must be polled. The pause grows with age, so that a frozen peer costs little CPU time.
    """
    return min(max(age / 16, 100e-6), 0.02)
