"""Runs the steps of a request as tasks that can be cancelled one by one."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from kvferry.router.backends.base import Ending
from kvferry.router.request.steps import Part, RequestEvent

__all__ = ["Step", "StepTasks"]


class Step(msgspec.Struct):
    """One cancellable step of a request, such as its prefill.

    ``work`` runs it and returns its final events. ``report`` receives each of them, unless the step has been cancelled by then.
    """

    part: Part
    work: Callable[[], Awaitable[Sequence[Ending]]]
    report: Callable[[RequestEvent, Any], None]


class StepTasks:
    """Runs the steps of one request, such as prefill and decode, as asyncio tasks.

    If a step starts another as it finishes, the new step reuses its task.
    """

    def __init__(self) -> None:
        # All steps run in this context, so that their trace spans are siblings even though one step starts the next.
        self._context = contextvars.copy_context()
        self._tasks: dict[Part, asyncio.Task[None]] = {}
        self._free: asyncio.Task[None] | None = None  # The task whose step is just finishing, which the next step can reuse.
        self._next: Step | None = None  # The step that will run next on the finishing step's task.
        # During a move, the decode task on the instance that the request is leaving. It keeps running, but its events are not
        # reported.
        self._held: asyncio.Task[None] | None = None

    def is_in_step(self) -> bool:
        """Return whether the calling asyncio task still runs one of this request's steps, such as prefill or decode.

        It no longer does once the step is cancelled or the request starts to migrate away. A step should call this instead of
        storing its own task, which would form a reference cycle after a cancellation.
        """
        return asyncio.current_task() in self._tasks.values()

    def start(self, step: Step) -> None:
        if self._free and not self._next:
            self._tasks[step.part] = self._free
            self._next = step
        else:
            self._tasks[step.part] = asyncio.create_task(self._run(step), context=self._context.copy())

    def cancel(self, part: Part) -> None:
        if (task := self._tasks.pop(part)) is not self._free:
            task.cancel()
        elif self._next and self._next.part is part:
            self._next = None

    def cancel_all(self) -> None:
        for part in [*self._tasks]:
            self.cancel(part)

    def is_in_held_step(self) -> bool:
        return self._held is not None and self._held is asyncio.current_task()

    def hold(self) -> None:
        """Stop treating the running decode task as the request's decode step, so that a migration can start a new one.

        The old task is not cancelled, and :meth:`restore_held` reinstates it if the migration fails. It must not finish before
        then, because its final events would be dropped.
        """
        self._held = self._tasks.pop(Part.DECODE)

    def restore_held(self) -> None:
        if self._held:
            self._tasks[Part.DECODE] = self._held
        self._held = None

    def cancel_held(self) -> None:
        if self._held:
            self._held.cancel()
        self._held = None

    async def _run(self, step: Step | None) -> None:
        while step:
            step = self._finish(step, await step.work())

    def _finish(self, step: Step, endings: Sequence[Ending]) -> Step | None:
        """Pass a finished step's final events to the request's state machine.

        If they start further steps, return the first, which the calling task then runs.
        """
        tasks = self._tasks
        part = step.part
        self._free = asyncio.current_task()
        try:
            for ending in (*endings, None):
                if tasks.get(part) is not self._free or (self._next and self._next.part is part):
                    break  # Stop reporting the step's events if an earlier one has cancelled or restarted the step.
                if ending:
                    step.report(*ending)
                else:
                    del tasks[part]
            return self._next
        finally:
            self._free = None
            self._next = None
