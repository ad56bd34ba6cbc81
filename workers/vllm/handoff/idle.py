"""Decides how an engine waits while it runs empty steps, as it does to poll for KV. Pure (no I/O)."""

from __future__ import annotations

import math

# An engine with requests stops spinning only after this many consecutive empty steps, because pipeline parallelism and
# asynchronous scheduling put a few empty steps between full ones.
_MIN_IDLE_STEPS = 4
# An engine that only waits for KV sleeps between its empty steps to save CPU, and so notices the end of a load late. Each sleep
# is at most this fraction of the time already waited, which keeps the added latency small relative to the load.
_PAUSE_FRACTION = 0.02
_MIN_PAUSE_SECONDS = 0.002
_MAX_PAUSE_SECONDS = 0.25


class IdleSteps:
    """The scheduler's record of consecutive steps that compute nothing.

    Attributes:
        may_block: Whether the engine's processes should block instead of spinning for each other's messages.
    """

    def __init__(self) -> None:
        self.may_block = False
        self._num_steps = 0
        self._unchanged_since = math.inf
        self._pause_seconds = 0.0

    def note_step(self, now: float, *, is_idle: bool, has_requests: bool) -> None:
        self._num_steps = self._num_steps + 1 if is_idle else 0
        self.may_block = is_idle and (self._num_steps >= _MIN_IDLE_STEPS or not has_requests)
        self._unchanged_since = min(self._unchanged_since, now) if is_idle else math.inf
        self._pause_seconds = min(_PAUSE_FRACTION * (now - self._unchanged_since), _MAX_PAUSE_SECONDS)

    def note_change(self) -> None:
        """Cancel the pause between empty steps, because a new request or a rank's report may have given the engine work."""
        self._unchanged_since = math.inf
        self._pause_seconds = 0.0

    def take_pause(self) -> float:
        """Return and reset the seconds for which an engine that only polls for KV should sleep before its next step.

        A new request ends that sleep early.
        """
        seconds = self._pause_seconds
        self._pause_seconds = 0.0
        return seconds if seconds >= _MIN_PAUSE_SECONDS else 0.0
