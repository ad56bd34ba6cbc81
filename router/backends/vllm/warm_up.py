"""Lets a canary, instead of users' requests, wait for a new engine's first step.

That step can compile kernels for many seconds. The instance looks idle meanwhile, and would draw the router's whole queue. So
it becomes ready only after the step, as long as a peer serves its model. SGLang runs such a request by itself.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from kvferry.errors import KvferryError, PeerUnavailableError, Where
from kvferry.router.fleet.records import Record


def has_warm_peer(record: Record, records: Iterable[Record]) -> bool:
    """Return whether an instance that has already worked can serve the requests of ``record``."""
    instance = record.instance
    for other in records:
        is_peer = other.instance.role is instance.role and other.instance.models[0] == instance.models[0]
        if is_peer and other.is_ready and not other.is_paused and other.batch.worked_at > -math.inf:
            return True
    return False


class WarmUp:
    """The first canary of one engine. It outlasts health checks, and is repeated if it takes more than ``max_seconds``."""

    def __init__(self, name: str, run_canary: Callable[[], Coroutine[Any, Any, bool]], max_seconds: float) -> None:
        self._name = name
        self._run_canary = run_canary
        self._max_seconds = max_seconds
        self._task: asyncio.Task[bool] | None = None

    async def wait(self, seconds: float) -> None:
        """Raise PeerUnavailableError unless the canary ends within ``seconds``. A refusal, as without an API key, counts."""
        task = self._task = self._task or asyncio.create_task(self._run())
        await asyncio.wait([task], timeout=seconds)
        if task.done():
            self._task = None
            if not task.cancelled() and task.result():
                return
        raise PeerUnavailableError("the vLLM engine is running its first step", where=Where(peer=self._name))

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self) -> bool:
        """Return whether the canary has ended in time. The health check judges an engine that fails it."""
        try:
            async with asyncio.timeout(self._max_seconds):
                await self._run_canary()
        except KvferryError:
            return True
        except TimeoutError:
            return False
        return True
