"""Gives the system calls on one drive a time limit, so that a drive that hangs fails like any other.

Work that grows with the disk sends heartbeats, each of which restarts its limit.
"""

from __future__ import annotations

import contextlib
import errno
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar

from kvferry.kvstore.daemon.tiers.disk_blocks import THREADS
from kvferry.kvstore.daemon.tiers.disk_threads import DiskThreads
from kvferry.kvstore.disk.heartbeat import run_with_listener
from kvferry.kvstore.disk.stripes import Drive

T = TypeVar("T")

HANG_SECONDS = 5.0
NOT_RESPONDING = "the drive is not responding"
_SLOW_FACTOR = 6
# A drive's I/O timeout is split into this many shorter waits. If the whole process is paused, only one of them expires, so a
# healthy drive is not reported as hung.
_NUM_STEPS = 5


class TimedDrive(Drive):
    """Runs a drive's I/O on the calling thread without a timeout, and reports whether a call has run long enough to be hung."""

    def __init__(self) -> None:
        # The deadline of each I/O call in progress. The drive counts as hung once one of them has passed.
        self._deadlines: dict[object, float] = {}

    @property
    def is_hung(self) -> bool:
        now = time.monotonic()
        return min(self._deadlines.copy().values(), default=now) < now

    def run(self, work: Callable[[], T], *, is_slow: bool = False, undo: Callable[[T], object] | None = None) -> T:
        call = object()

        def set_deadline() -> None:
            self._deadlines[call] = time.monotonic() + HANG_SECONDS * (_SLOW_FACTOR if is_slow else 1)

        set_deadline()
        try:
            return run_with_listener(work, set_deadline)
        finally:
            del self._deadlines[call]

    def close(self, close: Callable[[], object]) -> None:
        with contextlib.suppress(OSError):
            self.run(close)


class WatchedDrive(Drive):
    """Runs a drive's I/O on dedicated threads, and raises TimeoutError if the drive hangs. Create it on the event loop.

    An operation that has timed out keeps running, and may still change files. Until it ends, new operations are refused and its
    file descriptors stay open.
    """

    def __init__(self) -> None:
        self._threads = DiskThreads(THREADS)
        self._threads.start_all()
        self._overdue: set[Future[Any]] = set()
        self._unclosed: deque[Callable[[], object]] = deque()

    @property
    def is_hung(self) -> bool:
        return bool(self._overdue)

    def run(self, work: Callable[[], T], *, is_slow: bool = False, undo: Callable[[T], object] | None = None) -> T:
        if self.is_hung:
            raise TimeoutError(errno.ETIMEDOUT, NOT_RESPONDING)
        has_progressed = threading.Event()
        done: Future[T] = self._threads.submit(self._clean_up_and_run, partial(run_with_listener, work, has_progressed.set))
        step_seconds = HANG_SECONDS * (_SLOW_FACTOR if is_slow else 1) / _NUM_STEPS
        num_idle_steps = 0
        while num_idle_steps < _NUM_STEPS:
            if futures.wait([done], step_seconds).done:
                return done.result()
            num_idle_steps = 0 if has_progressed.is_set() else num_idle_steps + 1
            has_progressed.clear()
        self._overdue.add(done)
        done.add_done_callback(self._overdue.discard)
        if undo is not None:
            self._unclosed.append(lambda: done.exception() or undo(done.result()))
        raise TimeoutError(errno.ETIMEDOUT, NOT_RESPONDING)

    def close(self, close: Callable[[], object]) -> None:
        self._unclosed.append(close)
        with contextlib.suppress(OSError):
            self.run(lambda: None)

    def shutdown(self) -> None:
        self._threads.shutdown(wait=False)

    def _clean_up_and_run(self, work: Callable[[], T]) -> T:
        while self._unclosed and not self._overdue:
            # Close the files whose closing was put off while the drive hung. An IndexError only means that another thread has
            # taken the last one from the queue.
            with contextlib.suppress(OSError, IndexError):
                self._unclosed.popleft()()
        return work()
