"""Runs the client's coroutines on a background event loop, for blocking, polling and asyncio callers."""

from __future__ import annotations

import asyncio
import math
import os
import threading
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future, wait
from functools import cache
from pathlib import Path
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from kvferry.errors import CancelledByCallerError, DeadlineExceededError, InvalidRequestError, KvferryError
from kvferry.kvstore.progress import extend_wait
from kvferry.workers.session.holds import LAST_REFUSAL, Refusal
from kvferry.workers.session.tasks import Tasks, await_or_stop

T = TypeVar("T")


class Job(Generic[T]):
    """An operation in the background. It is done only when it has stopped accessing the caller's tensors. Thread-safe.

    Attributes:
        future: Resolves when the job is done, and supports ``add_done_callback``. Callbacks run on the client's thread and must
            not block.
        outcome: A future that resolves as soon as success or failure is known. It resolves earlier than ``future`` only for a
            failed device-to-device receive, whose blocks may still be written.
    """

    _may_be_held = False

    def __init__(self, jobs: Jobs, what: str, work: Callable[[], Awaitable[T]], timeout: float | None) -> None:
        self.future: Future[T] = _make_future()
        self.outcome: Future[T] = _make_future() if self._may_be_held else self.future
        self._jobs = jobs
        self._what = what
        self._error: KvferryError | None = None
        self._task: asyncio.Task[T]
        if self._may_be_held:
            self.future.add_done_callback(self._copy_outcome)
        seconds = jobs.get_timeout(timeout)
        jobs.require_open()
        jobs.loop.call_soon_threadsafe(self._start, work, seconds)

    def done(self) -> bool:
        """Return whether the operation has succeeded or failed, without blocking."""
        return self.future.done()

    def result(self) -> T:
        """Block until the operation has an outcome, and return its result or raise its error. An interrupt aborts it."""
        self._jobs.require_same_process()
        latest = self._get_latest()
        try:
            return latest.result()
        finally:
            if not latest.done():
                self.abort()
                wait([latest])

    def abort(self, error: KvferryError | None = None) -> None:
        """Make the operation fail soon, by default with CancelledByCallerError. It may access its tensors until it is done."""
        self._jobs.loop.call_soon_threadsafe(self._cancel, error or CancelledByCallerError(f"{self._what} was aborted"))

    def __await__(self) -> Generator[Any, None, T]:
        self._jobs.require_same_process()
        return await_or_stop(asyncio.wrap_future(self._get_latest()), self.abort).__await__()

    def _get_latest(self) -> Future[T]:
        return self.future if self.future.done() else self.outcome

    def _copy_outcome(self, future: Future[T]) -> None:
        if not self.outcome.done():
            error = future.exception()
            if error is None:
                self.outcome.set_result(future.result())
            else:
                self.outcome.set_exception(error)

    def _start(self, work: Callable[[], Awaitable[T]], seconds: float) -> None:
        refusal = Refusal()

        async def run() -> T:
            self._jobs.require_open()
            LAST_REFUSAL.set(refusal)
            return await work()

        def expire() -> None:
            socket_dir = self._jobs._attaching.get(self._task)
            if socket_dir is not None and (remaining := extend_wait(socket_dir, seconds)):
                self._timer = self._jobs.loop.call_later(remaining, expire)
            else:
                self._cancel(DeadlineExceededError(f"{self._what} timed out after {seconds:g} s", why=refusal.why))

        self._timer = self._jobs.loop.call_later(seconds, expire)
        self._task = self._jobs.spawn(run())
        self._task.add_done_callback(self._finish)

    def _cancel(self, error: KvferryError) -> None:
        if self._error is None:
            self._error = error
            # Cancel the task only after it has started, because its cleanup would otherwise never run.
            self._jobs.loop.call_soon(self._task.cancel)

    def _finish(self, task: asyncio.Task[T]) -> None:
        self._timer.cancel()
        error = self._get_error(task)
        if error is None:
            self.future.set_result(task.result())
        else:
            self.future.set_exception(error)

    def _get_error(self, task: asyncio.Task[T]) -> BaseException | None:
        if task.cancelled():
            return self._error or CancelledByCallerError(f"the client was closed during {self._what}")
        return task.exception()


class Jobs(Tasks):
    """The tasks of one client, and their default ``timeout``. All clients of a process share one ``loop``."""

    def __init__(self, timeout: float) -> None:
        self._timeout = check_timeout(timeout)
        self._pid = os.getpid()
        self._attaching: WeakKeyDictionary[asyncio.Task[Any], Path] = WeakKeyDictionary()
        super().__init__(_start_loop(self._pid))

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, in which the loop's thread does not exist."""
        return os.getpid() != self._pid

    def get_timeout(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else check_timeout(timeout)

    def follow_progress(self, socket_dir: Path) -> None:
        """Keep the current client operation from timing out while the sidecar is making progress in opening its KV pool."""
        if (task := asyncio.current_task()) is not None:
            self._attaching[task] = socket_dir

    def require_same_process(self) -> None:
        if self.is_inherited:
            raise InvalidRequestError("a client cannot be used after a fork", hint="Create one in a spawned process.")

    def require_open(self) -> None:
        self.require_same_process()
        if self._is_closed:
            raise InvalidRequestError("the client is closed")


def check_timeout(timeout: float) -> float:
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise InvalidRequestError(f"timeout must be a positive, finite number of seconds, got {timeout!r}", field="timeout")
    return timeout


def _make_future() -> Future[Any]:
    """Return a future that its readers cannot cancel."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()
    return future


@cache
def _start_loop(_pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="kvferry-client", daemon=True).start()
    return loop
