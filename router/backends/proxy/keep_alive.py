"""Writes to a silent stream, because proxies end a response that stays idle, as it does while its request is queued.

The first write commits the response to status 200, after which an SDK no longer retries a failure. So the default comes as late
as the usual timeout of 60 s allows. It is a blank line, because some clients, such as the ``vllm bench serve`` of vLLM 0.32,
lose the events that follow a comment.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any

from kvferry.router.api.exchange import Exchange
from kvferry.router.request.run import Run
from kvferry.router.scheduling.flight import Progress

KEEP_ALIVE = b": keep-alive\n\n"

_BLANK_LINE = b"\n\n"
_DEFAULT_SECONDS = 45.0
_RECHECK_SECONDS = 1.0


class KeepAlive:
    """Keeps a stream alive within an ``async with`` block. Until the stream falls silent, that costs only a timer.

    Attributes:
        is_paused: Set while the relay writes, which it may do in several parts.
    """

    def __init__(self, exchange: Exchange, run: Run[Any], *, is_stream: bool) -> None:
        configured = exchange.keep_alive_seconds if is_stream else 0.0
        self.is_paused = False
        self._seconds = _DEFAULT_SECONDS if configured is None else configured
        self._payload = _BLANK_LINE if configured is None else KEEP_ALIVE
        self._exchange = exchange
        self._run = run
        self._pending: asyncio.TimerHandle | asyncio.Task[None] | None = None

    async def __aenter__(self) -> None:
        if self._seconds:
            self._schedule(self._seconds)

    async def __aexit__(self, *_: object) -> None:
        if self._pending:
            self._pending.cancel()
            self._pending = None

    def _schedule(self, seconds: float) -> None:
        self._pending = asyncio.get_running_loop().call_later(max(seconds, 0.001), self._start_check)

    def _start_check(self) -> None:
        self._pending = asyncio.create_task(self._check())

    def _lacks_instances(self) -> bool:
        """Return whether the request is admitted, but has no instance. That wait may end with a 503, which SDKs retry."""
        flight = self._run.position.feedback.flight
        is_placed = flight is not None and Progress.FINISHED not in flight.times
        return math.isfinite(self._run.permit.admitted_at) and not is_placed

    async def _check(self) -> None:
        is_default = self._exchange.keep_alive_seconds is None
        if is_default and not self._exchange.response.prepared and self._lacks_instances():
            self._schedule(_RECHECK_SECONDS)
            return
        self._run.progress.recall()  # Nothing may be written while a thread of the native relay has the connection.
        seconds_left = self._seconds - self._run.timeout.count_silence()
        transport = self._exchange.request.transport
        if seconds_left <= 0 and not self.is_paused and transport and not transport.get_write_buffer_size():
            # With an empty buffer neither call suspends, so the relay cannot write in between.
            with contextlib.suppress(ConnectionError):
                if not self._exchange.response.prepared:
                    await self._exchange.start_stream()
                await self._exchange.response.write(self._payload)
        self._schedule(seconds_left if seconds_left > 0 else self._seconds)
