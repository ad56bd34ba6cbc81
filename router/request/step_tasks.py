"""Runs the steps of a request as tasks that can be cancelled one by one."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from kvferry.router.request.backend import Ending
from kvferry.router.request.steps import Part, RequestEvent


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
        # The asyncio task that is just finishing one step of the request, such as prefill. The next step can reuse it.
        self._free: asyncio.Task[None] | None = None
        # The request's next step, such as decode, which will reuse the asyncio task of the step that is just finishing.
        self._next: Step | None = None
        # While the request migrates to another instance, this task still reads from the old decode instance. Its output is
        # withheld from the client.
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
        """Set aside the task that reads from the old decode instance, so that a migration can start one for the new instance.

        The old task keeps running, and :meth:`restore_held` reinstates it if the migration fails. It must not finish while it is
        set aside, because the request's state machine would never receive its outcome.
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
        """Report the results of a finished step of a request, such as its prefill, to the request's state machine.

        If the state machine then starts further steps, return the first, so that the calling asyncio task can be reused to run
        it.
        """
        tasks = self._tasks
        part = step.part
        self._free = asyncio.current_task()
        try:
            for ending in (*endings, None):
                if tasks.get(part) is not self._free or (self._next and self._next.part is part):
                    # Handling one of this step's final events has cancelled or restarted the step, so drop the remaining ones.
                    break
                if ending:
                    step.report(*ending)
                else:
                    del tasks[part]
            return self._next
        finally:
            self._free = None
            self._next = None
