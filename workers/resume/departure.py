"""Decides when an instance that was told to stop may do so: once no router needs any of its API servers.

There is no time limit. A request that cannot move, as when all replacements have other weights, could not fail over either, so
ending it early gains nothing over the orchestrator's SIGKILL.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from kvferry.workers.resume.servers import ServerGroup

NOTICE_SECONDS = 3.0
"""Routers check an instance every 2 s. A router that has not seen it leave takes its exit for a crash."""
_POLL_SECONDS = 0.2
_LEAVE = "leave"


class Departure:
    """Counts one API server's requests from routers, and waits until no server of its instance has any. Event loop only."""

    def __init__(self, servers: ServerGroup) -> None:
        self.is_leaving = False
        self.num_requests = 0
        self._servers = servers
        self._checked_at = -math.inf
        servers.register(_LEAVE, self._leave)

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Keep the instance up during a router's request."""
        self.num_requests += 1
        try:
            yield
        finally:
            self.num_requests -= 1

    def note_health_check(self) -> None:
        """Record that a router has checked the instance, and so should learn of its shutdown."""
        if not self.is_leaving:
            self._checked_at = asyncio.get_running_loop().time()

    async def wait(self, has_handoffs: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Make all API servers report that they are leaving, and return once the instance may stop.

        ``has_handoffs`` returns whether the engine keeps KV for another instance to fetch. Cancel this if the engine dies.
        """
        self._servers.start()
        # This polls, because the other API servers and the engine are separate processes.
        while await self._is_needed(has_handoffs):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)

    async def _is_needed(self, has_handoffs: Callable[[], Awaitable[bool]] | None) -> bool:
        if await self._is_any_busy():
            return True
        if has_handoffs is None:
            return False
        # The servers are checked again, because a request may have arrived meanwhile.
        return await has_handoffs() or await self._is_any_busy()

    async def _is_any_busy(self) -> bool:
        self.is_leaving = True
        others = await self._servers.call_others(_LEAVE, if_late=True)
        return any(others) or self._is_busy()

    async def _leave(self) -> bool:
        self.is_leaving = True
        return self._is_busy()

    def _is_busy(self) -> bool:
        needed_until = self._checked_at + NOTICE_SECONDS
        return self.num_requests > 0 or asyncio.get_running_loop().time() < needed_until
