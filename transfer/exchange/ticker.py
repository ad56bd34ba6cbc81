"""One timer that checks the hand-off deadlines of all ranks, so that a sidecar does not need a timer for each rank."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvferry.common.supervisor import surviving

_TICK_SECONDS = 0.25


class Ticker:
    """Calls its subscribers a few times per second, and sleeps while it has none. Event loop only."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[[], bool]] = []

    def subscribe(self, tick: Callable[[], bool]) -> None:
        """Call ``tick`` periodically on the event loop, until it returns False."""
        if not self._subscribers:
            asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick)
        self._subscribers.append(tick)

    def _tick(self) -> None:
        due = self._subscribers
        self._subscribers = []
        for tick in due:
            is_wanted = True
            with surviving("the checks of hand-off deadlines"):
                is_wanted = tick()
            if is_wanted:
                self.subscribe(tick)
