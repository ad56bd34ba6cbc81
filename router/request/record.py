"""The record of one request in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from kvferry.router.fleet.instances import Pair
from kvferry.router.request.lifecycle import Attempts, Rules
from kvferry.router.request.move import Move
from kvferry.router.request.outputs import OutputProgress, OutputQueue
from kvferry.router.request.position import Position
from kvferry.router.request.stats import RequestStats
from kvferry.router.request.step_tasks import StepTasks
from kvferry.router.request.timeline import Timeline


class RunRecord:
    """The state of a request, in parts that do not know each other. No part is ever replaced."""

    def __init__(self, id_: str, now: Callable[[], float], rules: Rules, arrived: float, pinned: Pair | None) -> None:
        self.id: Final = id_
        self.now: Final = now
        self.rules: Final = rules
        self.arrived: Final = arrived
        self.machine: Final = Attempts(rules)
        self.tasks: Final = StepTasks()
        self.position: Final = Position(pinned, self.now)
        self.queue: Final[OutputQueue[Any]] = OutputQueue()
        self.progress: Final = OutputProgress(arrived)
        self.stats: Final = RequestStats()
        self.timeline: Final = Timeline()

    def count_attempts(self) -> int:
        """Return the number of attempts so far. An optional move or a recall is none, because nothing has failed."""
        return self.machine.attempt - self.position.num_optional_moves - self.machine.num_recalls

    def find_hold(self) -> Move | None:
        """Return the move in progress if the calling task reads from its source."""
        return self.position.move if self.tasks.is_in_held_step() else None

    async def wait_while_held(self) -> None:
        while move := self.find_hold():
            await asyncio.wait((move.ended,))
