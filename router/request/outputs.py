"""Buffers a request's output between the task that reads from the engine and the task that writes to the client."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from typing import Generic, TypeVar

T = TypeVar("T")

# With this many outputs buffered for a slow client, the router stops reading from the engine.
_MAX_BUFFERED = 64


class OutputQueue(Generic[T]):
    """A queue of outputs with backpressure. The *producer* reads from the engine, and the *consumer* writes to the client.

    Attributes:
        items: The outputs that the consumer has not taken yet, oldest first.
        readable: Wakes the consumer, and stays set until the consumer has finished with every output.
        consumed_at: When the consumer last finished with an output while the producer was blocked.
    """

    def __init__(self) -> None:
        self.items: deque[T] = deque()
        self.readable = asyncio.Event()
        self.consumed_at = -math.inf
        self._drained = asyncio.Event()
        self._drained.set()

    @property
    def is_full(self) -> bool:
        return len(self.items) >= _MAX_BUFFERED

    @property
    def is_producer_blocked(self) -> bool:
        return not self._drained.is_set()

    async def wait_until_drained(self) -> None:
        """Block the task that reads from the engine until all buffered output has been written to the client."""
        self._drained.clear()
        await self._drained.wait()

    def note_drained(self) -> None:
        """Record that all buffered output has been written to the client, so that reading from the engine continues."""
        self.readable.clear()
        self._drained.set()
