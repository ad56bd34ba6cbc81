"""Does much work in batches, such as a call for each member of a large fleet, so that it does not stall the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar, cast

T = TypeVar("T")
R = TypeVar("R")
S = TypeVar("S", bound=Sequence[Any])

_CALLS_PER_BATCH = 16
_MAX_BATCH_SECONDS = 0.05


async def gather_paced(call: Callable[[T], Coroutine[Any, Any, R]], items: Iterable[T]) -> list[R]:
    """Return ``call(item)`` for each item. The calls start in batches, and a slow batch delays the next only briefly."""
    tasks: list[asyncio.Task[R]] = []
    try:
        for item in items:
            if tasks and len(tasks) % _CALLS_PER_BATCH == 0:
                await asyncio.wait(tasks[-_CALLS_PER_BATCH:], timeout=_MAX_BATCH_SECONDS)
            tasks.append(asyncio.create_task(call(item)))
        return [await task for task in tasks]
    finally:
        for task in tasks:
            task.cancel()


async def pace(items: Iterable[T], num_at_once: int = 1) -> AsyncIterator[T]:
    """Yield ``items``, and let the event loop run after every ``num_at_once`` of them."""
    for number, item in enumerate(items, 1):
        yield item
        if not number % num_at_once:
            await asyncio.sleep(0)


async def pace_slices(items: S, size: int) -> AsyncIterator[S]:
    """Yield slices of ``items``, and let the event loop run after each full one."""
    for start in range(0, len(items), size):
        yield cast("S", items[start : start + size])
        if start + size <= len(items):
            await asyncio.sleep(0)
