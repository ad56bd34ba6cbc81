"""Passes the output of a request from the task that reads from the engine to the task that writes to the client."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from typing import Generic, Protocol, TypeVar

from kvferry.errors import KvferryError

T = TypeVar("T")

# With this many outputs buffered for a slow client, the router stops reading from the engine.
_MAX_BUFFERED = 64


class Reader(Protocol):
    """The client's connection."""

    def get_read_at(self) -> float:
        """Return when the client was last seen to receive output."""


class Relay(Protocol):
    """Forwards output to the client without Python."""

    def recall(self) -> None:
        """Stop forwarding, and report what has been forwarded."""


class OutputQueue(Generic[T]):
    """A queue of outputs with backpressure. The *producer* reads from the engine, and the *consumer* writes to the client.

    Attributes:
        items: The outputs that the consumer has not taken yet, oldest first.
        readable: Wakes the consumer, and stays set until the consumer has finished with every output.
        consumed_at: When the consumer last finished with an output while the producer was blocked.
        error: Why the request has failed, once ``is_closed`` is set.
    """

    def __init__(self) -> None:
        self.items: deque[T] = deque()
        self.readable = asyncio.Event()
        self.consumed_at = -math.inf
        self.is_closed = False
        self.error: KvferryError | None = None
        self._drained: asyncio.Event | None = None  # Exists while the producer is blocked.

    @property
    def is_full(self) -> bool:
        return len(self.items) >= _MAX_BUFFERED

    @property
    def is_producer_blocked(self) -> bool:
        return self._drained is not None

    async def wait_until_drained(self) -> None:
        """Block the task that reads from the engine until all buffered output has been written to the client."""
        if self._drained is None:
            self._drained = asyncio.Event()
        await self._drained.wait()

    def note_consumed(self, now: float) -> None:
        self.consumed_at = now

    def note_drained(self) -> None:
        """Record that all buffered output has been written to the client, so that reading from the engine continues."""
        self.readable.clear()
        if self._drained is not None:
            self._drained.set()
            self._drained = None

    def close(self, error: KvferryError | None) -> None:
        self.is_closed = True
        self.error = error
        self.readable.set()


class OutputProgress:
    """Tracks how far a request's output has got, whether it passes through the queue or bypasses it.

    Attributes:
        has_output: Whether an engine has produced output. A response stream may open before that.
        has_attempt_output: Whether the current attempt has.
        last_token_at: The time of the latest output, or of the request's arrival. Call :meth:`recall` to bring it up to date.
        last_visible_at: The same, but without the tokens that the engine holds back or hides from the client.
    """

    def __init__(self, arrived: float) -> None:
        self.has_output = False
        self.has_attempt_output = False
        self.first_token_at: float | None = None
        self.last_token_at = arrived
        self.last_visible_at = arrived
        self._arrived = arrived
        self._reader: Reader | None = None
        self._relay: Relay | None = None

    @property
    def ttft_seconds(self) -> float | None:
        return None if self.first_token_at is None else self.first_token_at - self._arrived

    def watch_reader(self, reader: Reader) -> None:
        """Count the client's reads as progress, so that a slow reader does not trigger the idle timeout."""
        self._reader = reader

    def get_read_at(self) -> float:
        return self._reader.get_read_at() if self._reader else -math.inf

    def attach_relay(self, relay: Relay) -> None:
        self._relay = relay

    def detach_relay(self) -> None:
        self._relay = None

    def recall(self) -> None:
        """Take the stream back from the relay, if there is one. This must precede every decision about the request."""
        if self._relay:
            self._relay.recall()

    def note_output(self, now: float, *, has_token: bool) -> None:
        self.has_output = True
        self.has_attempt_output = True
        self.last_token_at = now
        self.last_visible_at = now
        if has_token and self.first_token_at is None:
            self.first_token_at = now

    def note_token(self, produced_at: float) -> None:
        """Record a token that has not passed through the queue."""
        self.last_token_at = produced_at
        self.last_visible_at = produced_at

    def note_progress(self, produced_at: float) -> None:
        """Record a token that the client may not see, such as hidden reasoning or part of a tool call that is held back."""
        self.last_token_at = max(self.last_token_at, produced_at)

    def end_attempt(self) -> None:
        self.has_attempt_output = False

    def forget_first_token(self) -> None:
        self.first_token_at = None
