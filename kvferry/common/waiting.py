"""Waits with a timeout. Before Python 3.12, ``asyncio.wait_for`` can lose a cancellation, and 3.10 has no ``asyncio.timeout``."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

T = TypeVar("T")


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Return whether ``event`` is set within ``seconds``."""
    with suppress(TimeoutError):
        return event.is_set() or await await_within(event.wait(), seconds)
    return False


@asynccontextmanager
async def move_on_after(seconds: float | None) -> AsyncIterator[None]:
    """Interrupt this context after ``seconds``, and go on after it. It needs Python 3.11, as the sidecar does."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            yield


async def await_within(work: Awaitable[T], seconds: float | None) -> T:
    """Return the result of ``work``, or cancel it after ``seconds`` and raise the built-in TimeoutError."""
    if sys.version_info >= (3, 11):
        async with asyncio.timeout(seconds):
            return await work
    else:
        ended = await run_as_task(work, seconds)
        return ended.result()


async def run_as_task(work: Awaitable[T], seconds: float | None = None) -> asyncio.Future[T]:
    """Run ``work`` in a task of its own, and return that task once it has ended.

    Raises TimeoutError after ``seconds``, and CancelledError only if the caller is cancelled. Both cancel the task, without
    waiting for it.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise TimeoutError
        return task
    finally:
        task.cancel()


def shield(work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of ``work``, whose cancellation leaves ``work`` running.

    From Python 3.14 on, ``asyncio.shield`` logs an error if ``work`` fails after that, even if its owner handles the failure.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.done():
            ignore_outcome(inner)
        elif inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer


async def await_to_end(work: asyncio.Future[T]) -> T:
    """Return the result of ``work``. If the caller is cancelled, still wait for ``work`` first."""
    try:
        return await shield(work)
    finally:
        await asyncio.wait([work])


def ignore_outcome(done: asyncio.Future[Any]) -> None:
    """As a done callback, keep asyncio from logging an error as never retrieved. Awaiting ``done`` still raises it."""
    if not done.cancelled():
        done.exception()


async def wait_until(condition: Callable[[], object], changed: asyncio.Event) -> None:
    """Wait until ``condition`` holds. Code that affects it must set ``changed``, which this clears."""
    while not condition():
        changed.clear()
        await changed.wait()
