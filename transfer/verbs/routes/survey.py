"""Both ends of a *survey*, which tests many RDMA routes in one handshake.

The test of one route, a *trial*, connects two small queue pairs and writes a few bytes and then one MTU. A dead route takes a
second or more to fail, mostly in a system call that waits for ARP, so every trial has a thread. Testing in sequence would be too
slow: eight ports with three addresses each have over 500 routes to a similar host.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from kvferry.errors import KvferryError, Where
from kvferry.transfer.native.verbs import try_pair
from kvferry.transfer.protocol.wire import TrialRequest, TrialTarget
from kvferry.transfer.verbs.adapters import Adapters
from kvferry.transfer.verbs.address import MAX_TRIALS, PortGid
from kvferry.transfer.verbs.connection import Adapter, Queue
from kvferry.transfer.verbs.faults import WorkStatus, translate_errors, work_error
from kvferry.transfer.verbs.routes.table import Route
from kvferry.transfer.verbs.way import Way

T = TypeVar("T")

_WRITE_SECONDS = 0.6
_SMALL_BYTES = 64
# The source and destination buffers of all test writes. They are never freed, because a device that is being removed may still
# access them after its queue pairs have been closed.
_SOURCE_PAGE = np.zeros(4096, np.uint8)
_TARGET_PAGE = np.zeros(4096, np.uint8)
_served_trials = threading.Semaphore(4 * MAX_TRIALS)


class _End(NamedTuple):
    way: Way
    queue: Queue
    page: Any


class _Ends:
    """One host's resources for testing which pairs of local and remote RDMA addresses can reach each other.

    They are its queue pairs, and a small buffer for test writes that is registered with each device.
    """

    def __init__(self, adapters: Adapters, *, is_target: bool) -> None:
        self._adapters = adapters
        self._is_target = is_target
        self._pages: dict[Adapter, Any] = {}
        self._cleanup = contextlib.ExitStack()

    def open(self, address: PortGid) -> _End | str:
        """Create a queue pair at a local address, or return why that failed."""
        try:
            way = self._cleanup.enter_context(self._adapters.use(address))
            if way.adapter not in self._pages:
                page = _TARGET_PAGE if self._is_target else _SOURCE_PAGE
                registered = way.adapter.register(page.ctypes.data, page.nbytes, readable=False, writable=self._is_target)
                self._cleanup.callback(registered.close)
                self._pages[way.adapter] = registered
            queue = Queue(way.adapter, 1, 1)
        except KvferryError as error:
            return _describe(error)
        self._cleanup.callback(queue.close)
        return _End(way, queue, self._pages[way.adapter])

    def close(self) -> None:
        with translate_errors("cannot release the queue pairs of a survey"):
            self._cleanup.close()


class Survey:
    """The initiator's end of a test of RDMA routes. Send ``requests`` to the peer, and pass its response to :meth:`finish`."""

    def __init__(self, adapters: Adapters, routes: Sequence[Route]) -> None:
        self.requests: list[TrialRequest] = []
        self._ends = _Ends(adapters, is_target=False)
        self._opened: dict[Route, _End] = {}
        self._failures: dict[Route, str] = {}
        for source, destination in routes:
            end = self._ends.open(source)
            if isinstance(end, str):
                self._failures[source, destination] = end
            else:
                self._opened[source, destination] = end
                self.requests.append(TrialRequest(end.queue.address(end.way.gid), destination))

    def finish(self, targets: Sequence[TrialTarget | str]) -> dict[Route, str]:
        """Test each route, which is a pair of a local and a remote RDMA address, by writing to the peer over it.

        ``targets`` has the peer's reply for each route: where to write, or an error message. Returns why each route failed, or ""
        if it works. A busy peer replies for only the first routes, and the others are left out of the result.
        """
        results = dict(self._failures)
        writes = {}
        for (route, end), target in zip(self._opened.items(), targets, strict=False):
            if isinstance(target, str):
                results[route] = f"the peer reports: {target}"
            else:
                writes[route] = partial(_write, end, target)
        results.update(zip(writes, _run_all(list(writes.values())), strict=True))
        return results

    def close(self) -> None:
        self._ends.close()


class ServedSurvey:
    """The accepting end of a test of RDMA routes.

    The process limits its concurrent route tests, so the ``requests`` beyond that limit are dropped.
    """

    def __init__(self, adapters: Adapters, requests: Sequence[TrialRequest]) -> None:
        self._ends = _Ends(adapters, is_target=True)
        self.requests: list[TrialRequest] = []
        for request in requests:
            if not _served_trials.acquire(blocking=False):
                break
            self.requests.append(request)

    def connect(self) -> tuple[TrialTarget | str, ...]:
        """Connect a queue pair for each pair of RDMA addresses that the peer wants to test.

        Return, for each, the destination of the peer's test write, or why connecting failed.
        """
        jobs = [partial(_accept, self._ends.open(request.destination), request) for request in self.requests]
        return tuple(_run_all(jobs))

    def close(self) -> None:
        try:
            self._ends.close()
        finally:
            for _ in self.requests:
                _served_trials.release()


def _accept(end: _End | str, request: TrialRequest) -> TrialTarget | str:
    if isinstance(end, str):
        return end
    end.queue.connect(request.queue, end.way.gid)
    return TrialTarget(end.queue.address(end.way.gid), _TARGET_PAGE.ctypes.data, int(end.page.rkey))


def _write(end: _End, target: TrialTarget) -> str:
    end.queue.connect(target.queue, end.way.gid)
    if (status := _write_bytes(end, target, _SMALL_BYTES)) is not WorkStatus.SUCCESS:
        return work_error(status, Where()).why
    if _write_bytes(end, target, end.way.adapter.mtu) is not WorkStatus.SUCCESS:
        mtu = min(end.way.adapter.mtu, target.queue.mtu)
        return f"a small packet arrived, but not one of {mtu} bytes; check the switches' MTU, or lower --rdma-mtu"
    return ""


def _write_bytes(end: _End, target: TrialTarget, nbytes: int) -> WorkStatus:
    page = _SOURCE_PAGE.ctypes.data, nbytes, end.page.lkey
    try:
        return WorkStatus(try_pair(end.queue.qp, _WRITE_SECONDS, page, (target.address, target.key)))
    except TimeoutError:
        return WorkStatus.RETRY_EXC_ERR


def _run_all(jobs: Sequence[Callable[[], T]]) -> list[T | str]:
    """Run ``jobs`` concurrently, and return the result of each or why it failed."""
    results: list[T | str] = ["cannot start a thread; raise the process limit"] * len(jobs)

    def run(index: int) -> None:
        try:
            with translate_errors("the test failed"):
                results[index] = jobs[index]()
        except KvferryError as error:
            results[index] = _describe(error)

    threads = []
    for index in range(len(jobs)):
        thread = threading.Thread(target=run, args=(index,), name="kvferry-trial", daemon=True)
        with contextlib.suppress(RuntimeError):
            thread.start()
            threads.append(thread)
    for thread in threads:
        thread.join()
    return results


def _describe(error: KvferryError) -> str:
    return error.why or error.what
