"""The threads on which a disk tier copies, checksums and waits for I/O."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import TypeVar

from kvferry.common.supervisor import restarting
from kvferry.kvstore.daemon.threads import OwnThreads

R = TypeVar("R")


class DiskThreads(OwnThreads):
    """Runs work in order of submission on up to ``max_threads`` threads. Submit from an event loop.

    Unlike those of a ThreadPoolExecutor, the threads do not delay process exit if the disk hangs. Work cannot be cancelled, so a
    queued write to the disk index happens even if the task that awaits it is cancelled.
    """

    def __init__(self, max_threads: int) -> None:
        super().__init__()
        self._max_threads = max_threads
        self._num_threads = 0
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        # When each thread began its current disk operation, which is used to detect a stalled disk.
        self._started_at: dict[int, float] = {}

    def start_all(self) -> None:
        """Start all threads now instead of on demand. Work may then be submitted from any thread, not only from an event loop."""
        while self._num_threads < self._max_threads:
            self._start_thread()

    def run_untimed(self, work: Callable[[], R]) -> R:
        """Run long ``work`` without its duration being taken for a stalled disk. Call this on one of this executor's threads."""
        self._started_at.pop(threading.get_ident(), None)
        return work()

    def measure_longest_wait(self) -> float:
        """Return the seconds since the oldest disk operation that is still running began."""
        now = time.monotonic()
        return now - min(self._started_at.copy().values(), default=now)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End each thread once the submitted work has finished."""
        for _ in range(self._num_threads):
            self._queue.put(None)
        self._num_threads = 0
        super().shutdown(wait)

    def _start(self, run: Callable[[], None]) -> None:
        self._queue.put(run)
        if self._num_threads < min(self._max_threads, len(self._working)):
            self._start_thread()

    def _start_thread(self) -> None:
        self._num_threads += 1
        OwnThreads().submit(self._work)

    @restarting("disk I/O")
    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        if (run := self._queue.get()) is None:
            return False
        self._started_at[threading.get_ident()] = time.monotonic()
        try:
            run()
        finally:
            self._started_at.pop(threading.get_ident(), None)
        return True
