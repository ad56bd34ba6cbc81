"""Runs the blocking parts of connection set-up on a bounded number of threads, which exist only while there is work.

An attempt to reach a frozen peer or an unreachable port blocks its thread for seconds. One peer therefore gets more than one
thread only while at least half of them are free, and work that no hand-off waits for never gets more than half.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from functools import partial
from typing import Any, ParamSpec, TypeVar

from kvferry.common.supervisor import essential

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(slots=True, eq=False)
class _Job:
    peer: Hashable
    work: Callable[[], object]
    future: Future[Any]
    is_urgent: bool
    due: float


class _SetUpThreads:
    """A thread-safe pool for blocking connection set-up, in which no single peer can occupy all threads."""

    def __init__(self, name: str, max_threads: int) -> None:
        self._name = name
        self._max_threads = max_threads
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._queued: list[_Job] = []
        self._running: list[_Job] = []
        self._num_threads = 0

    def submit(self, peer: Hashable, work: Callable[[], T], *, is_urgent: bool = True, delay: float = 0.0) -> Future[T]:
        """Run ``work`` no sooner than in ``delay`` seconds. Urgent work goes first, and otherwise the oldest.

        ``peer`` identifies the sidecar or host that it may wait for. The future can be cancelled until the work starts, and
        fails with OSError if there is no thread and none can be started.
        """
        job = _Job(peer, work, Future(), is_urgent, time.monotonic() + delay)
        with self._changed:
            self._queued.append(job)
            if not self._find_thread():
                self._queued.remove(job)
                job.future.set_exception(OSError("cannot start a thread; raise the process limit"))
        return job.future

    def _find_thread(self) -> bool:
        """Wake an idle thread to run queued jobs, or start one if the limit allows. Return False if the pool has no thread."""
        if self._num_threads > len(self._running):
            self._changed.notify()
        elif self._num_threads < self._max_threads:
            try:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
                self._num_threads += 1
            except RuntimeError as error:
                log.warning("cannot start a thread for connection set-up: %s", error)
        return self._num_threads > 0

    @essential("connection set-up")
    def _run(self) -> None:
        job = None
        while (job := self._take(job)) is not None:
            if job.future.set_running_or_notify_cancel():
                try:
                    job.future.set_result(job.work())
                except Exception as error:  # noqa: BLE001 - passed to the future
                    job.future.set_exception(error)

    def _take(self, finished: _Job | None) -> _Job | None:
        """Wait for the next job, or return None if the calling thread is no longer needed."""
        with self._changed:
            if finished is not None:
                self._running.remove(finished)
            while (job := self._choose(now := time.monotonic())) is None:
                due = min((each.due for each in self._queued if each.due > now), default=math.inf)
                # This thread exits unless a job is scheduled for later and no other idle thread is there to wait for it.
                if due == math.inf or self._num_threads > len(self._running) + 1:
                    self._num_threads -= 1
                    self._changed.notify()
                    return None
                self._changed.wait(due - now)
            self._queued.remove(job)
            self._running.append(job)
            if self._queued:
                self._find_thread()
            return job

    def _choose(self, now: float) -> _Job | None:
        has_room = len(self._running) < self._max_threads // 2
        busy = {job.peer for job in self._running}
        awaited = {job.peer for job in self._running if job.is_urgent}
        due = [job for job in self._queued if job.due <= now]
        urgent = (job for job in due if job.is_urgent and (has_room or job.peer not in awaited))
        return next(urgent, None) or next((job for job in due if has_room and job.peer not in busy), None)


OUTBOUND = _SetUpThreads("kvferry-connect", 8)
"""The threads that connect to peers."""
INBOUND = _SetUpThreads("kvferry-handshake", 4)
"""The threads for incoming handshakes.

They are a separate pool, because two sidecars that connect to each other at once could otherwise occupy all their threads with
waiting for the other's response.
"""
SURVEYS = _SetUpThreads("kvferry-survey", 16)
"""The threads for testing RDMA routes, which takes seconds and must not delay connections."""


class PeerExecutor(Executor):
    """An executor that runs connection set-up for one peer on the process's shared threads for outgoing connections."""

    def __init__(self, peer: Hashable, *, is_urgent: bool) -> None:
        self._peer = peer
        self._is_urgent = is_urgent

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return OUTBOUND.submit(self._peer, partial(fn, *args, **kwargs), is_urgent=self._is_urgent)
