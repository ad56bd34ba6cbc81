"""Suspends simulated requests until the router's own admission code lets them run."""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import Any

from simpy import Environment, Event

from kvferry.router.admission.controller import Controller
from kvferry.router.admission.queue import Entry
from kvferry.router.admission.waiters import Waiters
from kvferry.sim.model.alarm import Alarm


class Gate:
    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        alarm = Alarm(env, self._poll)
        self._waiters = Waiters(controller, lambda: env.now, alarm.set)

    def enter(self, entry: Entry) -> Generator[Event, Any, bool]:
        """Wait in the queue and return whether the request may run. Place it at once, and always call :meth:`leave`."""
        self._waiters.submit(entry)
        if entry in self._controller.waiting:
            decided = self._env.event()
            self._waiters.add(entry, decided.succeed)
            seconds_left = max(0.0, entry.deadline - self._env.now)
            yield decided if seconds_left == math.inf else decided | self._env.timeout(seconds_left)
            self._waiters.end_wait(entry)
            self._waiters.wake()
        return entry in self._controller.running

    def leave(self, entry: Entry) -> None:
        self._waiters.leave(entry)

    def wake(self) -> None:
        self._waiters.wake()

    def _poll(self) -> None:
        self._waiters.poll()
