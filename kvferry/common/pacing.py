"""Makes an async call for each member of a large fleet, in batches, so that starting them does not stall the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")
R = TypeVar("R")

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
