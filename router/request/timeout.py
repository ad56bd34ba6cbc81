"""Ends a request at its deadline, or when it has made no progress for too long."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvferry.router.admission.gate import Gate
from kvferry.router.fleet.lag import RunningClock
from kvferry.router.request import patience
from kvferry.router.request.lifecycle import Rules
from kvferry.router.request.outputs import OutputProgress, OutputQueue
from kvferry.router.request.permit import Permit
from kvferry.router.request.position import Position

# A stream reports its progress at each check, which must be in time for the requests that wait behind it.
_CHECKS_PER_TIMEOUT = 4


class RequestTimeout:
    """The timer of one request. It looks for progress when it fires, which is cheaper than a reset for each token.

    Attributes:
        idle_seconds: Longest wait for the first output and between outputs, not counting time in which the router itself was
            stalled.
    """

    def __init__(
        self,
        idle_seconds: float,
        *,
        arrived: float,
        now: Callable[[], float],
        permit: Permit,
        position: Position,
        progress: OutputProgress,
        queue: OutputQueue[Any],
        rules: Rules,
        gate: Gate,
        running: RunningClock,
    ) -> None:
        self.idle_seconds = idle_seconds
        self._arrived = arrived
        self._now = now
        self._permit = permit
        self._position = position
        self._progress = progress
        self._queue = queue
        self._rules = rules
        self._gate = gate
        self._running = running
        self._waited_until = arrived  # The time until then was spent behind other requests, and does not count as idle.
        self._timer: asyncio.TimerHandle | None = None

    def start(self, on_expiry: Callable[[], None]) -> None:
        self._schedule(min(self._rules.deadline, self._arrived + self.idle_seconds), on_expiry)

    def cancel(self) -> None:
        if self._timer:
            self._timer.cancel()

    def seconds_left(self) -> float:
        """Return the time until the request times out unless it makes progress. Always positive, as gRPC requires."""
        return max(self.find_expiry() - self._now(), 0.001)

    def count_silence(self) -> float:
        """Return the time since the client's last output, or since the request arrived."""
        return self._now() - self._progress.last_visible_at

    def note_progress(self, seconds_ago: float = 0.0) -> None:
        """Restart the idle timeout at a token that the engine has generated, whether or not the client sees it."""
        self._progress.note_progress(self._now() - seconds_ago)

    def find_expiry(self) -> float:
        """Return when the request times out unless it makes progress."""
        progressed_at = self._arrived if self._position.pair is None else self._find_progress()
        if self._gate.is_patient:
            admitted_at = min(self._permit.admitted_at, self._now())
            progressed_at = max(progressed_at, admitted_at, self._waited_until)
        lost_seconds = self._running.count_lost(progressed_at)
        return min(self._rules.deadline, progressed_at + self.idle_seconds + lost_seconds)

    def _find_progress(self) -> float:
        progressed_at = max(self._progress.last_token_at, self._position.find_progress(), self._queue.consumed_at)
        if self._queue.is_producer_blocked:
            return max(progressed_at, self._progress.get_read_at())
        return progressed_at

    def _schedule(self, expires_at: float, on_expiry: Callable[[], None]) -> None:
        seconds = expires_at - self._now()
        if self._gate.is_patient:
            seconds = min(seconds, self.idle_seconds / _CHECKS_PER_TIMEOUT)
        self._timer = asyncio.get_running_loop().call_later(max(seconds, 0.001), self._check, on_expiry)

    def _check(self, on_expiry: Callable[[], None]) -> None:
        self._progress.recall()
        flight = self._position.feedback.flight
        patience.note_output(flight, self._progress.last_token_at)
        if not self._queue.is_producer_blocked:
            self._waited_until = max(self._waited_until, patience.find_progress(flight))
        expires_at = self.find_expiry()
        if self._now() < expires_at:
            self._schedule(expires_at, on_expiry)
        elif not self._permit.expire():  # After a stall of the router, it may still be queued, and must get the queue's 429.
            on_expiry()
