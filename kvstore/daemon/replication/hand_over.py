"""Bounds the time that a stopping sidecar, or its engine, waits for the stores' blocks to be copied."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from kvferry.control import HAND_OVER_SECONDS
from kvferry.kvstore.progress import Progress

_POLL_SECONDS = 0.1


class HandOver:
    """All waits end ``HAND_OVER_SECONDS`` after the first has begun, or once ``is_hurried()`` is True. Event loop only."""

    def __init__(self, progress: Progress, is_hurried: Callable[[], bool]) -> None:
        self._progress = progress
        self._is_hurried = is_hurried
        self._deadline = math.inf

    @property
    def has_begun(self) -> bool:
        return self._deadline < math.inf

    async def wait_for(self, *copies: Awaitable[None]) -> None:
        """Run ``copies`` until they are done, or cancel them when the time is up."""
        now = asyncio.get_running_loop().time
        self._deadline = min(self._deadline, now() + HAND_OVER_SECONDS)
        copying = asyncio.gather(*copies)
        try:
            with self._progress.track(self):
                while not copying.done() and now() < self._deadline and not self._is_hurried():
                    # A supervisor kills a stopping sidecar that reports no progress.
                    self._progress.report(self, "handing the store over; signal again to stop now")
                    await asyncio.wait([copying], timeout=_POLL_SECONDS)
            if copying.done():
                copying.result()
        finally:
            copying.cancel()
            await asyncio.gather(copying, return_exceptions=True)
