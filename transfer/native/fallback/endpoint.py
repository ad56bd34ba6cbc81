"""The endpoint through which a process registers memory and opens links. The package docstring describes its locking."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import numpy as np

from kvferry.native.status import EndpointEvent, Status
from kvferry.transfer.native.fallback.copying import Bytes, Offsets, words
from kvferry.transfer.native.fallback.hub import Hub
from kvferry.transfer.native.fallback.link import Link
from kvferry.transfer.native.fallback.link_shm import ShmLink
from kvferry.transfer.native.fallback.link_tcp import TcpLink
from kvferry.transfer.native.fallback.memory import PeerMemory, Region
from kvferry.transfer.native.fallback.target_shm import ServedShm
from kvferry.transfer.native.fallback.target_tcp import ServedTcp

__all__ = ["Endpoint", "PeerMemory"]

_READERS_POLL_SECONDS = 0.002


class Endpoint:
    """Owns a process's registered memory, the byte ranges that peers may write (windows) and all links. Thread-safe.

    Args:
        copy_threads: Threads for shared-memory copies; 0 selects one per CPU, up to 4. Only the native core uses this.
    """

    def __init__(self, copy_threads: int = 0) -> None:
        if copy_threads < 0:
            raise ValueError("copy_threads must not be negative")
        self._hub = Hub()
        self._targets: dict[int, ServedShm | ServedTcp] = {}
        self._links: list[Link] = []
        self._next_region = 0
        self._next_link = 1
        self._closed = False

    def register(self, memory: Bytes, *, remote_read: bool = True, is_sparse: bool = False) -> int:
        """Register a writable one-dimensional uint8 array and keep it alive. Return its region ID, counting from 0.

        The native core faults in the pages unless ``is_sparse`` is set. The fallback never does.
        """
        if memory.ndim != 1 or memory.dtype != np.uint8 or not memory.flags.c_contiguous or not memory.flags.writeable:
            raise ValueError("memory must be a contiguous, writable, one-dimensional uint8 array")
        with self._hub.lock:
            self._require_open()
            number = self._next_region
            self._next_region += 1
            self._hub.regions[number] = Region(number, memory, remote_read)
            return number

    def deregister(self, region: int, seconds: float) -> bool:
        """Reject new transfers on ``region`` and wait up to ``seconds`` for those in flight.

        Returns:
            True if the memory was released. False if it is still in use, in which case call again.

        Raises:
            ValueError: The region is not registered.
        """
        hub = self._hub
        until = hub.now() + seconds
        with hub.lock:
            found = hub.regions.get(region)
            if found is None:
                raise ValueError(f"region {region} is not registered")
            if not found.closed:
                found.closed = True
                hub.closed_regions.add(region)
                for target in self._prune_targets():
                    target.release(found)
            while found.users or any(isinstance(target, ServedShm) and target.is_read for target in self._prune_targets()):
                left = until - hub.now()
                if left <= 0:
                    return False
                hub.users_changed.wait(min(left, _READERS_POLL_SECONDS))
            found.forget()
            hub.regions.pop(region, None)
            return True

    def open_window(self, window: int, epoch: int, region: int, offsets: Offsets, lengths: Offsets) -> None:
        """Open a write window, which lets peers write the byte ranges ``offsets`` and ``lengths`` of a memory region.

        Each write must carry the window's ID (``window``) and generation number (``epoch``), so that stale writes are refused.

        Raises:
            ValueError: The window is already open, the region is not registered, or a range is out of bounds.
        """
        starts = words(offsets)
        sizes = words(lengths)
        if not 0 <= window < 1 << 64 or not 0 <= epoch < 1 << 32:
            raise ValueError("window must fit in uint64 and epoch in uint32")
        with self._hub.lock:
            self._require_open()
            found = self._hub.regions.get(region)
            if found is None or found.closed:
                raise ValueError(f"region {region} is not registered")
            self._hub.windows.open(window, epoch, found, starts, sizes)

    def close_window(self, window: int) -> bool:
        """Reject further writes by peers to the byte ranges that were opened under the ID ``window``.

        Returns:
            True if no write is in progress. False if one is, in which case a QUIET event reports its end. This Python
                implementation always returns True, because it writes only under the lock.

        Raises:
            KeyError: The window is not open.
        """
        with self._hub.lock:
            self._hub.windows.close(window)
            return True

    def serve_shm(self, sock_fd: int, ring_fd: int, sq_event_fd: int, cq_event_fd: int, memories: Sequence[PeerMemory]) -> int:
        """Serve an inbound shared-memory link and return its ID. The descriptors are duplicated.

        Raises ValueError or OSError if a descriptor is invalid.
        """
        with self._hub.lock:
            self._require_open()
            number = self._allocate_link_id()
            self._targets[number] = ServedShm(self._hub, number, sock_fd, ring_fd, sq_event_fd, cq_event_fd, memories)
            return number

    def serve_tcp(self, link: int, sock_fd: int) -> int:
        """Serve a duplicate of the TCP socket ``sock_fd`` as one connection of an inbound link, and return the link's ID.

        If ``link`` is 0, a new link is created.

        Raises:
            ValueError: The link has ended or is not a TCP link.
            OSError: The descriptor is not a socket.
        """
        with self._hub.lock:
            self._require_open()
            if link:
                target = self._targets.get(link)
                if not isinstance(target, ServedTcp) or target.ended:
                    raise ValueError(f"link {link} has ended")
                target.add(sock_fd)
                return link
            target = ServedTcp(self._hub, self._allocate_link_id())
            try:
                target.add(sock_fd)
            except OSError:
                self._hub.leave(target, ())
                raise
            self._targets[target.number] = target
            return target.number

    def drop(self, link: int) -> None:
        """End an inbound link, if it is still open. None of its writes modifies memory after this returns."""
        with self._hub.lock:
            target = self._targets.get(link)
            if target is not None:
                target.end(Status.CANCELLED, "the link was dropped")

    def events(self, seconds: float) -> list[EndpointEvent]:
        """Return the pending events in order, waiting up to ``seconds`` if there are none."""
        with self._hub.lock:
            if not self._hub.events and not self._hub.woken:
                self._hub.events_changed.wait(min(max(0.0, seconds), threading.TIMEOUT_MAX))
            self._hub.woken = False
            taken = self._hub.events
            self._hub.events = []
            return taken

    def wake(self) -> None:
        """Interrupt the current or next wait in :meth:`events`."""
        with self._hub.lock:
            self._hub.woken = True
            self._hub.events_changed.notify_all()

    def connect_shm(self, sock_fd: int, ring_fd: int, sq_event_fd: int, cq_event_fd: int, memories: Sequence[PeerMemory]) -> Link:
        """Open an outbound shared-memory link after the handshake. The descriptors are duplicated.

        Raises ValueError or OSError if a descriptor is invalid.
        """
        with self._hub.lock:
            self._require_open()
            return self._track(ShmLink(self._hub, sock_fd, ring_fd, sq_event_fd, cq_event_fd, memories))

    def connect_tcp(self, max_unacked: int = 8 << 20) -> Link:
        """Create an outbound TCP link, to which the caller then adds connections with ``add_stream``.

        Sending pauses while ``max_unacked`` bytes are unacknowledged.
        """
        with self._hub.lock:
            self._require_open()
            return self._track(TcpLink(self._hub, max_unacked))

    @property
    def refused(self) -> list[int]:
        """The number of rejected peer requests so far, indexed by :class:`Status`."""
        return list(self._hub.refused)

    def close(self) -> None:
        """End all inbound and outbound links. No transfer accesses memory after this returns. Idempotent."""
        with self._hub.lock:
            if self._closed:
                return
            self._closed = True
            for target in self._prune_targets():
                target.end(Status.CANCELLED, "the endpoint was closed")
        for link in self._links:
            link.end()
        self.wake()
        self._hub.stop()

    def _prune_targets(self) -> list[ServedShm | ServedTcp]:
        self._targets = {number: target for number, target in self._targets.items() if not target.ended}
        return list(self._targets.values())

    def _allocate_link_id(self) -> int:
        self._prune_targets()
        self._next_link += 1
        return self._next_link - 1

    def _track(self, link: Link) -> Link:
        self._links = [kept for kept in self._links if not kept.ended]
        self._links.append(link)
        return link

    def _require_open(self) -> None:
        if self._closed:
            raise ValueError("the endpoint is closed")
