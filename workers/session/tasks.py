"""Helpers for asyncio tasks that access shared memory, and whose callers must wait for them to end even when cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from kvferry.errors import KvferryError

T = TypeVar("T")


class Tasks:
    """A group of background tasks on ``loop``."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a background task that :meth:`close` cancels. Call this only on the event loop.

        If the task fails with a KvferryError and is never awaited, the error is dropped without a log message.
        """
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        if self._is_closed:  # A task that starts during close() is cancelled too, because another cancelled task may wait for it.
            self.loop.call_soon(task.cancel)
        return task

    def submit(self, work: Coroutine[Any, Any, object]) -> None:
        """Start ``work`` as a background task on the group's event loop. Any thread may call this."""
        self.loop.call_soon_threadsafe(self.spawn, work)

    async def close(self) -> None:
        self._is_closed = True
        while self._tasks:
            await _cancel_all(list(self._tasks))
            await asyncio.sleep(0)  # Yield to the event loop, so that the ended tasks' callbacks remove them from _tasks.

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        with suppress(asyncio.CancelledError, KvferryError):
            task.result()


async def settle(futures: Iterable[asyncio.Future[Any]]) -> None:
    """Wait for futures to end, ignoring their errors and any cancellation of this task."""
    for future in futures:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if not future.cancelled():
            future.exception()


async def await_or_stop(future: asyncio.Future[T], stop: Callable[[], object] = lambda: None) -> T:
    """Await ``future``. A cancellation calls ``stop``, and takes effect only when the future has ended."""
    try:
        await asyncio.wait([future])
    except asyncio.CancelledError:
        stop()
        await settle([future])
        raise
    return future.result()


async def run_blocking(work: Callable[[], T]) -> T:
    """Run ``work`` on a thread. A cancellation takes effect only when it has returned."""
    return await await_or_stop(asyncio.get_running_loop().run_in_executor(None, work))


async def gather_or_cancel(works: Iterable[Awaitable[T]]) -> list[T]:
    """Return all results, or raise the first error after the other tasks have been cancelled and have ended."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await _cancel_all(tasks)


async def run_windowed(work: Callable[[T], Awaitable[None]], items: Sequence[T], width: int = 2) -> None:
    """Await ``work(item)`` for the items in order, with up to ``width`` calls running at once.

    The set-up of one call can thus overlap with the data transfer of another.
    """
    remaining = iter(items)

    async def drain() -> None:
        for item in remaining:
            await work(item)

    await (gather_or_cancel(drain() for _ in items[:width]) if len(items) > 1 else drain())


async def _cancel_all(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await settle(tasks)
