"""A SimPy timer that can be rescheduled."""

from __future__ import annotations

from collections.abc import Callable

from simpy import Environment, Event


class Alarm:
    """Calls ``callback`` at the time that was set last. It costs one event, where interrupting a process costs several."""

    def __init__(self, env: Environment, callback: Callable[[], None]) -> None:
        self._env = env
        self._callback = callback
        self._timeout: Event | None = None

    def set(self, delay: float) -> None:
        self._timeout = self._env.timeout(max(0.0, delay))
        self._timeout.callbacks.append(self._fire)

    def _fire(self, timeout: Event) -> None:
        if timeout is self._timeout:
            self._callback()
