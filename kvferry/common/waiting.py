"""Waits with a timeout. Before Python 3.12, ``asyncio.wait_for`` can lose a cancellation, and 3.10 has no ``asyncio.timeout``."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

__all__ = ["wait_for_event"]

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


def ignore_outcome(done: asyncio.Future[Any]) -> None:
    """As a done callback, keep asyncio from logging an error as never retrieved. Awaiting ``done`` still raises it."""
    if not done.cancelled():
        done.exception()


async def wait_until(condition: Callable[[], object], changed: asyncio.Event) -> None:
    """Wait until ``condition`` holds. Code that affects it must set ``changed``, which this clears."""
    while not condition():
        changed.clear()
        await changed.wait()
