"""Separates the time that the router has waited for a peer from the time in which the router itself did not run.

A router that is stopped, throttled or blocked neither sends requests nor reads responses, so that time is no evidence against any
peer. Timeouts therefore count only running time. Latency metrics and ``--request-timeout`` describe what a client sees, and keep
to the real time.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable
from operator import itemgetter

from kvferry.clock import Clock
from kvferry.common.supervisor import restarting, surviving

_TICK_SECONDS = 0.1
# Of a longer gap between two ticks, only this much counts as running time.
_MAX_GAP_SECONDS = 0.2
_MAX_STALLS = 8192
# A call that fails is the router's fault if the router lost this much of the call's last seconds.
_MIN_STALL_SECONDS = 1.0
_RECENT_SECONDS = 5.0
_MIN_STEPS = 10
_MAX_SHARED_STEPS = 100


class RunningClock:
    """A clock that stands still while the event loop does not run. It notices that only while :meth:`run` is running.

    The arguments called ``since`` are readings of the real ``clock``.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ticked_at = 0.0  # On the loop's clock.
        self._lost_seconds = 0.0
        self._stalls: list[tuple[float, float, float]] = []  # Each stall's start, its end, and the total time lost before it.

    def now(self) -> float:
        return self._clock.now() - self._lost_seconds - self._measure_stall()

    def count_lost(self, since: float) -> float:
        """Return the seconds after ``since`` in which the router did not run."""
        if lost := self._measure_stall():
            lost = min(lost, max(0.0, self._clock.now() - since))
        if self._stalls and self._stalls[-1][1] > since:
            start, _, lost_before = self._stalls[bisect_right(self._stalls, since, key=itemgetter(1))]
            lost += self._lost_seconds - lost_before - max(0.0, since - start)
        return lost

    def count_running(self, since: float) -> float:
        """Return the seconds after ``since`` in which the router's event loop was running."""
        return self._clock.now() - since - self.count_lost(since)

    def has_just_stalled(self, since: float) -> bool:
        """Return whether a stall of the router may be why a call that began at ``since`` has just failed.

        This is for the timeouts that the router cannot extend, such as gRPC's deadlines and a peer's keepalives.
        """
        return self.count_lost(max(since, self._clock.now() - _RECENT_SECONDS)) >= _MIN_STALL_SECONDS

    @restarting("lag measurement")
    async def run(self, on_stall: Callable[[float], None] = lambda _: None) -> None:
        """Watch the event loop until cancelled. ``on_stall`` receives the seconds lost in each stall."""
        loop = self._loop = asyncio.get_running_loop()
        try:
            while True:
                self._ticked_at = loop.time()
                # All clocks tick at the same moments, and so share their wake-ups.
                await asyncio.sleep((round(self._ticked_at / _TICK_SECONDS) + 1) * _TICK_SECONDS - self._ticked_at)
                if not (seconds := self._measure_stall()):
                    continue
                now = self._clock.now()
                self._stalls.append((now - seconds, now, self._lost_seconds))
                del self._stalls[:-_MAX_STALLS]
                self._lost_seconds += seconds
                on_stall(seconds)
        finally:
            self._loop = None

    def _measure_stall(self) -> float:
        """Return the time lost since the last tick. After a stall, other callbacks may run before the next tick."""
        seconds = self._loop.time() - self._ticked_at - _MAX_GAP_SECONDS if self._loop else 0.0
        return seconds if seconds > 0 else 0.0


class Countdown:
    """Calls ``on_expiry`` once the event loop has run for ``seconds``. It counts short steps, so a stall costs only one."""

    def __init__(self, seconds: float, on_expiry: Callable[[], None]) -> None:
        self._num_steps = max(_MIN_STEPS, seconds // _TICK_SECONDS)
        self._step_seconds = seconds / self._num_steps
        self._on_expiry = on_expiry
        self._timer = asyncio.get_running_loop().call_later(self._step_seconds, self._step)

    def cancel(self) -> None:
        self._timer.cancel()
        self._on_expiry = lambda: None  # Its owner usually refers to this object, which would be a reference cycle.

    def _step(self) -> None:
        self._num_steps -= 1
        if self._num_steps > 0:
            self._timer = asyncio.get_running_loop().call_later(self._step_seconds, self._step)
        else:
            self._on_expiry()


class Countdowns:
    """Countdowns of the same length that share one timer. It suits those that are nearly always cancelled at once."""

    def __init__(self, seconds: float) -> None:
        self._num_steps = min(max(_MIN_STEPS, seconds // _TICK_SECONDS), _MAX_SHARED_STEPS)
        self._step_seconds = seconds / self._num_steps
        self._steps_left: dict[Callable[[], None], float] = {}
        self._is_ticking = False

    def start(self, on_expiry: Callable[[], None]) -> None:
        """Call ``on_expiry`` as :class:`Countdown` would, or up to one step later."""
        self._steps_left[on_expiry] = self._num_steps + self._is_ticking  # The current step has already begun.
        if not self._is_ticking:
            self._is_ticking = True
            asyncio.get_running_loop().call_later(self._step_seconds, self._step)

    def cancel(self, on_expiry: Callable[[], None]) -> None:
        self._steps_left.pop(on_expiry, None)

    def _step(self) -> None:
        expired = [each for each, num_left in self._steps_left.items() if num_left <= 1]
        self._steps_left = {each: num_left - 1 for each, num_left in self._steps_left.items() if num_left > 1}
        self._is_ticking = bool(self._steps_left)
        if self._is_ticking:
            asyncio.get_running_loop().call_later(self._step_seconds, self._step)
        for on_expiry in expired:
            with surviving("timeouts"):
                on_expiry()


@contextlib.asynccontextmanager
async def running_timeout(seconds: float | None) -> AsyncIterator[None]:
    """Work like ``asyncio.timeout``, but count only the time in which the event loop runs."""
    async with asyncio.timeout(None) as timeout:
        countdown = None if seconds is None else Countdown(seconds, lambda: timeout.reschedule(0))
        try:
            yield
        finally:
            if countdown:
                countdown.cancel()
