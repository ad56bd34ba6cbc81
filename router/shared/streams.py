"""Sends and receives the batches that routers exchange through a stream in the directory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from kvferry.clock import Clock
from kvferry.errors import KvferryError
from kvferry.router.shared.faults import DirectoryFaults
from kvferry.router.shared.stream_keys import FLIGHTS_KEY

# A burst is sent almost at once. Under steady load, batches get larger instead of more frequent.
_MAX_BATCHES_PER_SECOND = 50
_MAX_BURST_SECONDS = 0.5
_RETRY_SECONDS = 0.5
_PAGE_SIZE = 16


class Stream(Protocol):
    """Recent entries in order, each with its position. Both methods raise KvferryError."""

    max_entries: int

    async def append(self, data: bytes) -> None: ...

    async def read(self, after: bytes, max_entries: int, *, waits: bool) -> Sequence[tuple[bytes, bytes]]:
        """Return the entries after a position, or all for ``b"0"``. With ``waits``, wait briefly for one."""


class Receiver(Protocol):
    async def __call__(self, data: bytes, *, is_live: bool) -> None:
        """Apply an entry. ``is_live`` is false until the reader has caught up with the stream."""


class Pump:
    """Paces the writes to a stream and follows its entries, until cancelled. ``action`` names the work in a fault's warning."""

    def __init__(self, clock: Clock, faults: DirectoryFaults) -> None:
        self._now = clock.now
        self._faults = faults

    async def send(self, append_next: Callable[[], Awaitable[None]], action: str) -> None:
        """Keep calling ``append_next``, which waits for news and appends it. A batch that fails is lost."""
        next_turn = self._now()
        while True:
            try:
                await append_next()
            except KvferryError as error:
                self._faults.note(action, error)
                await asyncio.sleep(_RETRY_SECONDS)
            next_turn = max(next_turn, self._now() - _MAX_BURST_SECONDS) + 1 / _MAX_BATCHES_PER_SECOND
            await asyncio.sleep(max(0.0, next_turn - self._now()))

    async def receive(self, stream: Stream, receiver: Receiver, action: str) -> None:
        """Pass each entry to ``receiver``, starting with the oldest. Entries repeat after a failure."""
        position = b"0"
        is_live = False
        while True:
            try:
                entries = await stream.read(position, _PAGE_SIZE, waits=is_live)
            except KvferryError as error:
                self._faults.note(action, error)
                # Read from the start again. Redis derives positions from its clock, and a new primary may have another.
                position = b"0"
                is_live = False
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            for entry_position, data in entries:
                position = entry_position
                await receiver(data, is_live=is_live)
            is_live = is_live or len(entries) < _PAGE_SIZE


def open_stream(directory: object, key: str = FLIGHTS_KEY) -> Stream | None:
    """Return a stream in a Redis directory. An embedded directory has only one router."""
    if (link := getattr(directory, "link", None)) is None:
        return None
    from kvferry.router.shared.redis_stream import RedisStream  # The Redis client is an optional dependency.

    return RedisStream(link, key)
