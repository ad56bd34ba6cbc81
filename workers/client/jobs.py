"""Runs the client's coroutines on a background event loop, for blocking, polling and asyncio callers."""

from __future__ import annotations

import asyncio
import math
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import cache
from typing import Any, Generic, TypeVar

from kvferry.errors import CancelledByCallerError, DeadlineExceededError, InvalidRequestError, KvferryError

__all__ = ["Job", "Jobs", "check_timeout", "gather_or_cancel", "run_blocking", "run_windowed", "settle"]

T = TypeVar("T")


class Job(Generic[T]):
    """An operation in the background. It is done only when it has stopped accessing the caller's tensors. Thread-safe.

    Attributes:
        future: The outcome, for ``add_done_callback``. Callbacks run on the client's thread and must not block.
    """

    def __init__(self, jobs: Jobs, what: str, work: Callable[[], Awaitable[T]], timeout: float | None) -> None:
        self.future: Future[T] = Future()
        self.future.set_running_or_notify_cancel()
        self._jobs = jobs
        self._what = what
        self._error: KvferryError | None = None
        self._task: asyncio.Task[T]
        seconds = jobs.get_timeout(timeout)
        jobs.require_open()
        jobs.loop.call_soon_threadsafe(self._start, work, seconds)

    def done(self) -> bool:
        """Return whether the operation has succeeded or failed, without blocking."""
        return self.future.done()

    def result(self) -> T:
        """Block until the operation is done, and return its result or raise its error. An interrupt aborts it."""
        try:
            return self.future.result()
        finally:
            if not self.future.done():
                self.abort()
                wait([self.future])

    def abort(self, error: KvferryError | None = None) -> None:
        """Make the operation fail soon, by default with CancelledByCallerError. It keeps its tensors until it is done."""
        self._jobs.loop.call_soon_threadsafe(self._cancel, error or CancelledByCallerError(f"{self._what} was aborted"))

    def __await__(self) -> Generator[Any, None, T]:
        return self._await_result().__await__()

    async def _await_result(self) -> T:
        outcome = asyncio.wrap_future(self.future)
        try:
            await asyncio.wait([outcome])
        except asyncio.CancelledError:
            self.abort()
            await settle([outcome])
            raise
        return outcome.result()

    def _start(self, work: Callable[[], Awaitable[T]], seconds: float) -> None:
        async def run() -> T:
            self._jobs.require_open()
            return await work()

        late = DeadlineExceededError(f"{self._what} timed out after {seconds:g} s")
        self._timer = self._jobs.loop.call_later(seconds, self._cancel, late)
        self._task = self._jobs.spawn(run())
        self._task.add_done_callback(self._finish)

    def _cancel(self, error: KvferryError) -> None:
        if self._error is None:
            self._error = error
            self._jobs.loop.call_soon(self._task.cancel)  # The task must start first, or its cleanup would never run.

    def _finish(self, task: asyncio.Task[T]) -> None:
        self._timer.cancel()
        if task.cancelled():
            self.future.set_exception(self._error or CancelledByCallerError(f"the client was closed during {self._what}"))
        elif (error := task.exception()) is not None:
            self.future.set_exception(error)
        else:
            self.future.set_result(task.result())


class Jobs:
    """The tasks of one client, and their default ``timeout``. All clients of a process share one ``loop``."""

    def __init__(self, timeout: float) -> None:
        self._timeout = check_timeout(timeout)
        self._pid = os.getpid()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False
        self.loop = _start_loop(self._pid)

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, in which the loop's thread does not exist."""
        return os.getpid() != self._pid

    def get_timeout(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else check_timeout(timeout)

    def require_open(self) -> None:
        if self.is_inherited:
            raise InvalidRequestError("a client cannot be used after a fork", hint="Create one in a spawned process.")
        if self._is_closed:
            raise InvalidRequestError("the client is closed")

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that :meth:`close` cancels. Its KvferryError need not be retrieved. Event loop only."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    async def close(self) -> None:
        self._is_closed = True
        while self._tasks:
            await _cancel_all(list(self._tasks))
            await asyncio.sleep(0)  # Let the done callbacks run.

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        with suppress(asyncio.CancelledError, KvferryError):
            task.result()


def check_timeout(timeout: float) -> float:
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise InvalidRequestError(f"timeout must be a positive, finite number of seconds, got {timeout!r}", field="timeout")
    return timeout


async def settle(futures: Iterable[asyncio.Future[Any]]) -> None:
    """Wait for futures to end, ignoring their errors and any cancellation of this task."""
    for future in futures:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if not future.cancelled():
            future.exception()


async def run_blocking(work: Callable[[], T]) -> T:
    """Run ``work`` on a thread. A cancellation takes effect only when it has returned."""
    running = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        return await asyncio.shield(running)
    finally:
        await settle([running])


async def gather_or_cancel(works: Iterable[Awaitable[T]]) -> list[T]:
    """Return all results, or raise the first error after the other tasks have been cancelled and have ended."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await _cancel_all(tasks)


async def run_windowed(work: Callable[[T], Awaitable[None]], items: Iterable[T]) -> None:
    """Call ``work`` for the items in order, two at a time, so that one's set-up overlaps with the other's transfer."""
    remaining = iter(items)

    async def drain() -> None:
        for item in remaining:
            await work(item)

    await gather_or_cancel([drain(), drain()])


async def _cancel_all(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await settle(tasks)


@cache
def _start_loop(_pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="kvferry-client", daemon=True).start()
    return loop
