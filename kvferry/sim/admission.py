"""Drives the production admission controller in simulated time, as the router's gate does on its event loop."""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import Any

from simpy import Environment, Event

from kvferry.router.admission.controller import Controller, Entry
from kvferry.sim.model.alarm import Alarm

__all__ = ["Gate"]

# The router polls at the shortest interval. That would dominate an overloaded run, so the interval grows with the wait.
_MIN_POLL_SECONDS = 0.02
_MAX_POLL_SECONDS = 0.25
_POLL_FRACTION = 0.02


class Gate:
    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._waiters: dict[Entry, Event] = {}
        self._alarm = Alarm(env, self._admit_next)

    def enter(self, entry: Entry) -> Generator[Event, Any, bool]:
        """Wait in the queue and return whether the request may run. Place it at once, and always call :meth:`leave`."""
        rejection = self._controller.submit(entry, self._env.now)
        if rejection and rejection.entry is not entry:
            self._waiters.pop(rejection.entry).succeed()
        if entry in self._controller.waiting:
            decided = self._waiters[entry] = self._env.event()
            self._alarm.set(0)
            seconds_left = max(0.0, entry.deadline - self._env.now)
            yield decided if seconds_left == math.inf else decided | self._env.timeout(seconds_left)
            self._alarm.set(0)
        return entry in self._controller.running

    def leave(self, entry: Entry) -> None:
        self._waiters.pop(entry, None)
        self._controller.release(entry, self._env.now)
        self._alarm.set(0)

    def _admit_next(self) -> None:
        if self._waiters:
            waited = self._env.now - next(iter(self._waiters)).arrived
            self._alarm.set(max(_MIN_POLL_SECONDS, min(_POLL_FRACTION * waited, _MAX_POLL_SECONDS)))
            if entry := self._controller.admit_next(self._env.now):
                self._waiters.pop(entry).succeed()
