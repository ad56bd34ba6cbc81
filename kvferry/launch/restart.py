"""The restart policy for supervised processes."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common.backoff import compute_delay
from kvferry.launch.status import EXIT_USER

_INITIAL_DELAY_SECONDS = 0.5
_MAX_DELAY_SECONDS = 10.0
# A process that ran this long started successfully, so its exit is a new failure rather than a crash loop.
_STABLE_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class RestartAfter:
    seconds: float


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Do not restart the process, because it would fail in the same way."""


class RestartPolicy:
    """Exponential backoff for restarting one process. The delay resets after a stable run.

    After one stable run the policy never gives up: the configuration is valid, and a missing resource may return (for example,
    memory of the previous daemon that its worker still maps). A run that ends with EXIT_USER is never stable, however long.
    """

    def __init__(self) -> None:
        self._num_crashes = 0
        self._has_worked = False

    def ended(self, status: int, lived_seconds: float) -> RestartAfter | GiveUp:
        """Decide what to do after the process exits. ``status`` is a subprocess return code, negative for a signal."""
        self._has_worked |= status == 0 or (status != EXIT_USER and lived_seconds >= _STABLE_SECONDS)
        if status == EXIT_USER and not self._has_worked:
            return GiveUp()
        if status == 0:  # An operator drained or stopped the process to get a fresh one.
            return RestartAfter(_INITIAL_DELAY_SECONDS)
        if lived_seconds >= _STABLE_SECONDS:
            self._num_crashes = 0
        self._num_crashes += 1
        return RestartAfter(compute_delay(self._num_crashes, _INITIAL_DELAY_SECONDS, _MAX_DELAY_SECONDS))
