"""Waits for asyncio events with a timeout."""

import asyncio
from contextlib import suppress

__all__ = ["wait_for_event"]


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Return whether ``event`` is set within ``seconds``. On Python 3.11, ``wait_for`` can lose a cancellation instead."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event.wait()
    return False
