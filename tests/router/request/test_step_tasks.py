"""Steps that share a task behave as if each had its own."""

import asyncio

from kvferry.router.request.step_tasks import Step, StepTasks
from kvferry.router.request.steps import Part


class Request:
    """Each event is a function, which reporting calls. ``log`` has the starts and cancellations of the steps."""

    def __init__(self):
        self.steps = StepTasks()
        self.log = []
        self.tasks = {}
        self.proceed = asyncio.Event()

    def start(self, part, *events, waits=False):
        async def work():
            self.log.append(part)
            self.tasks[part] = asyncio.current_task()
            assert self.steps.is_in_step()
            try:
                if waits:
                    await self.proceed.wait()
            except asyncio.CancelledError:  # A step may swallow it.
                self.log.append(("cancelled", part))
            return [(event, None) for event in events]

        self.steps.start(Step(part, work, lambda event, _: event()))

    async def settle(self):
        for _ in range(5):
            await asyncio.sleep(0)
        return self.log


async def test_first_step_started_by_a_finishing_request_step_reuses_its_asyncio_task():
    request = Request()
    request.start(Part.PREPARE, lambda: (request.start(Part.PREFILL, waits=True), request.start(Part.DECODE, waits=True)))
    assert await request.settle() == [Part.PREPARE, Part.PREFILL, Part.DECODE]
    assert request.tasks[Part.PREPARE] is request.tasks[Part.PREFILL] is not request.tasks[Part.DECODE]
    request.steps.cancel(Part.PREFILL)
    assert (await request.settle())[3:] == [("cancelled", Part.PREFILL)]
    request.steps.cancel_all()
    assert (await request.settle())[4:] == [("cancelled", Part.DECODE)]


async def test_retry_started_by_a_failed_request_step_is_not_cancelled_with_that_step():
    request = Request()
    request.start(Part.PREFILL, lambda: (request.steps.cancel_all(), request.start(Part.CHOICE, waits=True)), request.log.clear)
    assert await request.settle() == [Part.PREFILL, Part.CHOICE]
    request.proceed.set()
    assert await request.settle() == [Part.PREFILL, Part.CHOICE]


async def test_decode_task_that_is_cancelled_before_it_starts_never_runs():
    request = Request()
    request.start(Part.PREFILL, lambda: request.start(Part.DECODE), request.steps.cancel_all)
    assert await request.settle() == [Part.PREFILL]


async def test_instance_selection_task_started_from_within_another_runs_and_can_be_cancelled():
    request = Request()
    request.start(Part.CHOICE, lambda: request.start(Part.CHOICE, waits=True))
    await request.settle()
    request.steps.cancel(Part.CHOICE)
    assert await request.settle() == [Part.CHOICE, Part.CHOICE, ("cancelled", Part.CHOICE)]


async def test_restarting_a_cancelled_decode_task_runs_only_the_new_tasks_callback():
    request = Request()
    request.start(Part.DECODE, request.log.clear, waits=True)
    await request.settle()
    request.steps.cancel_all()
    request.start(Part.DECODE, lambda: request.log.append("reported"), waits=True)
    await request.settle()
    request.proceed.set()
    assert await request.settle() == [Part.DECODE, ("cancelled", Part.DECODE), Part.DECODE, "reported"]
