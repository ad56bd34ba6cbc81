"""Buffers the events that a move's source sends during the move. The client gets them only if the request stays."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Any

from kvferry.router.backends.proxy.endings import has_last_event
from kvferry.router.backends.proxy.resume.trail import split_withheld
from kvferry.router.payloads.sse import Batch
from kvferry.router.request.move import Move
from kvferry.router.request.run import Run


class Backlog:
    """Reads the batches of one attempt's stream at ``path``. Only the attempt's decode step may use it, and must close it.

    It reads on while the attempt is held, and calls the move off if the source finishes or is aborted.

    Attributes:
        has_ending: Such an ending has been read.
    """

    def __init__(self, run: Run[Any], path: str) -> None:
        self._run = run
        self._path = path
        self._batches: deque[Batch] = deque()
        self._reading: asyncio.Future[Batch | None] | None = None  # The pending read of the batch after the buffered ones.
        self.has_ending = False

    @property
    def is_empty(self) -> bool:
        """Whether the caller has got all that was read. Otherwise no later event may bypass it."""
        return not self._batches and self._reading is None

    async def read(self, source: AsyncIterator[Batch]) -> Batch | None:
        """Return the next batch once the attempt is not held, or None at the end. A failure follows the batches before it."""
        if not self._batches:
            batch = await (self._reading or anext(source, None))
            self._reading = None
            if batch is None or self._run.find_hold() is None:
                return batch
            self._add(batch)
        while move := self._run.find_hold():
            has_recovered = move.target is None and not all(is_keep_alive for _, is_keep_alive in self._batches)
            if self.has_ending or has_recovered:
                self._run.stay()
            else:
                await self._read_ahead(source, move)
        return self._batches.popleft()

    async def aclose(self) -> None:
        if self._reading:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
            self._reading = None

    async def _read_ahead(self, source: AsyncIterator[Batch], move: Move) -> None:
        """Wait for one more batch, or for the end of the move."""
        if self._reading is None:
            self._reading = asyncio.create_task(_read_next(source))
        await asyncio.wait((self._reading, move.ended), return_when=asyncio.FIRST_COMPLETED)
        if not self._reading.done():
            return
        batch = None if self._reading.exception() else self._reading.result()
        if batch is None:  # The source has failed, so the request now depends on the target.
            move.has_lost_source = True
            await asyncio.wait((move.ended,))
            return
        self._reading = None
        self._add(batch)

    def _add(self, batch: Batch) -> None:
        self._batches.append(batch)
        events, withheld = split_withheld(batch[0])
        is_aborted = withheld is not None and not withheld.status
        self.has_ending |= is_aborted or has_last_event(self._path, events)


async def _read_next(source: AsyncIterator[Batch]) -> Batch | None:
    return await anext(source, None)
