"""The epoll loop of a pure-Python transfer endpoint, and the state that all its peer connections share.

That state is a lock, an event queue, the registered memory regions, and the byte ranges that peers may write (windows).
"""

from __future__ import annotations

import logging
import math
import os
import select
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Protocol, TypeVar

from kvferry.common.supervisor import essential
from kvferry.native.status import EndpointEvent, EventKind, Status
from kvferry.transfer.native.fallback.frames import NO_TAG
from kvferry.transfer.native.fallback.memory import Region
from kvferry.transfer.native.fallback.windows import Windows

__all__ = ["FairLock", "Hub", "Member", "event"]

log = logging.getLogger(__name__)

T = TypeVar("T")


def event(
    kind: EventKind,
    link: int,
    window: int = 0,
    epoch: int = 0,
    tag: bytes = NO_TAG,
    nbytes: int = 0,
    status: Status = Status.OK,
    data: bytes = b"",
) -> EndpointEvent:
    return EndpointEvent(kind, link, window, epoch, tag, nbytes, status, data)


class FairLock:
    """A lock that lets a waiting thread in before the holder can reacquire it, so the busy I/O thread cannot starve callers."""

    def __init__(self) -> None:
        self._next = threading.Lock()
        self._lock = threading.Lock()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not blocking:
            return self._lock.acquire(False)
        with self._next:
            return self._lock.acquire(timeout=timeout)

    def release(self) -> None:
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.release()


class Member(Protocol):
    """A handler driven by the endpoint's I/O thread. Its methods run under the lock and must return quickly."""

    def ready(self, fd: int, mask: int) -> bool:
        """Handle an epoll event and return whether :meth:`work` should run. The event may be stale if ``fd`` was reused."""

    def work(self) -> bool:
        """Do a short piece of this handler's pending work on the epoll thread, and return whether more remains."""

    def tick(self, now: float) -> float:
        """Run this handler's expired timers, and return the monotonic time by which the I/O thread must call it again."""

    def defect(self, error: Exception) -> None:
        """Shut down after another handler method raised an unexpected exception."""


class Hub:
    """The event loop and shared state of one endpoint. ``lock`` guards this object and all of the endpoint's links."""

    def __init__(self) -> None:
        self.lock = FairLock()
        self.events_changed = threading.Condition(self.lock)  # type: ignore[arg-type]
        self.users_changed = threading.Condition(self.lock)  # type: ignore[arg-type]
        self.regions: dict[int, Region] = {}
        self.windows = Windows()
        self.events: list[EndpointEvent] = []
        self.closed_regions: set[int] = set()
        self.refused = [0] * len(Status)
        self.woken = False
        self._members: set[Member] = set()
        self._busy: set[Member] = set()
        self._owners: dict[int, Member] = {}
        self._epoll = select.epoll()
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._epoll.register(self._wake, select.EPOLLIN)
        self._due = 0.0
        self._closing = False
        self._thread: threading.Thread | None = None

    def now(self) -> float:
        return time.monotonic()

    def tell(self, event: EndpointEvent) -> None:
        self.events.append(event)
        self.events_changed.notify_all()

    def join(self, member: Member) -> None:
        """Add a handler to the event loop and schedule a call to its ``work`` method. Start the I/O thread if necessary."""
        self._members.add(member)
        self.busy(member)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="kvferry-fallback", daemon=True)
            self._thread.start()

    def leave(self, member: Member, fds: Iterable[int]) -> None:
        """Unregister a handler and its descriptors. Call this before closing them."""
        for fd in fds:
            self.forget(fd)
        self._members.discard(member)
        self._busy.discard(member)

    def watch(self, fd: int, mask: int, member: Member) -> None:
        """Deliver epoll events for ``fd`` to ``member``. Raises OSError if the descriptor cannot be polled."""
        self._epoll.register(fd, mask)
        self._owners[fd] = member

    def change(self, fd: int, mask: int) -> None:
        self._epoll.modify(fd, mask)

    def forget(self, fd: int) -> None:
        if self._owners.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def busy(self, member: Member) -> None:
        """Wake the I/O thread to run the pending work of the event handler ``member``, and to recheck all timers."""
        self._busy.add(member)
        self._due = 0.0
        os.eventfd_write(self._wake, 1)

    def look_again(self, member: Member) -> None:
        """Make the I/O thread call ``member.work()``, for a handler whose timer has left it with work to do.

        This does not wake the thread, so call it only from the timer callback ``member.tick()``, which already runs there.
        """
        self._busy.add(member)

    def stop(self) -> None:
        """Stop the I/O thread and wait for it to exit.

        The caller must not hold ``self.lock``, and must not add I/O handlers afterwards.
        """
        with self.lock:
            self._closing = True
            os.eventfd_write(self._wake, 1)
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        self._epoll.close()
        os.close(self._wake)

    @essential("the pure-Python data plane")
    def _run(self) -> None:
        timeout = 0.0
        while True:
            ready = self._epoll.poll(None if math.isinf(timeout) else timeout)
            for fd, mask in ready:
                with self.lock:
                    self._ready(fd, mask)
            with self.lock:
                busy = list(self._busy)
            for member in busy:
                with self.lock:
                    if member in self._busy and not self._call(member, member.work, False):
                        self._busy.discard(member)
            with self.lock:
                if self._closing:
                    return
                timeout = self._tick(self.now())

    def _ready(self, fd: int, mask: int) -> None:
        if fd == self._wake:
            os.eventfd_read(self._wake)
            return
        member = self._owners.get(fd)
        if member is not None and self._call(member, partial(member.ready, fd, mask), False):
            self._busy.add(member)

    def _tick(self, now: float) -> float:
        """Run the handlers' timers if they are due and return the epoll timeout in seconds."""
        if now >= self._due:
            self._due = math.inf
            for member in list(self._members):
                self._due = min(self._due, self._call(member, partial(member.tick, now), math.inf))
        return 0.0 if self._busy else max(0.0, self._due - now)

    def _call(self, member: Member, step: Callable[[], T], default: T) -> T:
        try:
            return step()
        except Exception as error:  # Report an internal error and keep serving the other links.
            log.exception("closing a link after an internal error")
            member.defect(error)
            return default
