"""Runs a SimPy environment in real time on an asyncio event loop. SimPy's own real-time environment would block the loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager

from simpy import Environment, Event


class RealTime:
    """Keeps ``env`` in step with the loop's clock. A late timer delays responses, but not the events that follow it.

    Attributes:
        lags: How late each timer was, in seconds.
    """

    def __init__(self) -> None:
        self.env = Environment()
        self._loop = asyncio.get_running_loop()
        self.lags: list[float] = []
        self._origin = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def synchronize(self) -> Iterator[None]:
        """Advance the environment to the present, so that the caller can add events."""
        if (now := self._loop.time() - self._origin) > self.env.now:
            self.env.run(now)
        yield
        while self.env.peek() <= self.env.now:
            self.env.step()
        self.stop()
        if self.env.peek() < math.inf:
            self._timer = self._loop.call_at(self._origin + self.env.peek(), self._tick, self.env.peek())

    async def wait(self, event: Event) -> None:
        if not event.processed:
            done = asyncio.Event()
            event.callbacks.append(lambda _: done.set())
            await done.wait()

    def stop(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _tick(self, due: float) -> None:
        with self.synchronize():
            self.lags.append(self.env.now - due)
