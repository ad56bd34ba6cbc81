"""Shares the result of a slow call between concurrent and closely following callers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Generic, TypeVar

from kvferry.common.waiting import shield
from kvferry.errors import OverloadedError

T = TypeVar("T")


class Memo(Generic[T]):
    """Keeps up to ``max_entries`` results, and runs at most that many calls."""

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self._entries: dict[Hashable, tuple[float, asyncio.Task[T]]] = {}
        self._running: set[asyncio.Task[T]] = set()

    async def get(self, key: Hashable, max_age: float, compute: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of a call that is running or started less than ``max_age`` seconds ago, or else of a new one."""
        started, task = self._entries.get(key, (0.0, None))
        if task is None or (task.done() and (task.cancelled() or task.exception() or time.monotonic() - started >= max_age)):
            if len(self._running) >= self._max_entries:
                raise OverloadedError(f"{self._max_entries} admin queries are in flight", hint="Retry later.")
            self._running.add(task := asyncio.create_task(compute()))
            task.add_done_callback(self._reap)
            self._entries.pop(key, None)
            self._entries[key] = time.monotonic(), task
            if len(self._entries) > self._max_entries:
                del self._entries[next(iter(self._entries))]
        return await shield(task)

    def clear(self) -> None:
        self._entries.clear()

    async def close(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _reap(self, task: asyncio.Task[T]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.exception()  # All callers may have left.
