"""The unit of work of ``kvferry verify``, and the progress of all of them."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from kvferry.cli.verify.results import Row
from kvferry.config.verify import Check


@dataclass(frozen=True, slots=True)
class Job:
    """The check of one route. It sends ``num_prompts`` unless something fails."""

    check: Check
    route: str
    run: Callable[[], Awaitable[list[Row]]]
    num_prompts: int = 0


_current_job: ContextVar[Job] = ContextVar("job")


class Progress:
    """Counts jobs and prompts. A job counts with exactly its planned prompts in the end, so the totals never change."""

    def __init__(self, jobs: Sequence[Job] = ()) -> None:
        self.num_jobs = len(jobs)
        self.num_prompts = sum(job.num_prompts for job in jobs)
        self._ended: list[Job] = []
        self._running: dict[Job, int] = {}  # with their answered prompts

    @contextlib.contextmanager
    def track(self, job: Job) -> Iterator[None]:
        """Count the prompts of the calling task, and of the tasks that it starts, for ``job``."""
        _current_job.set(job)
        self._running[job] = 0
        try:
            yield
        finally:
            del self._running[job]
            self._ended.append(job)

    def count_prompt(self) -> None:
        job = _current_job.get(None)
        if job in self._running:
            self._running[job] = min(self._running[job] + 1, job.num_prompts)

    def format_position(self) -> str:
        return f"[{len(self._ended):{len(str(self.num_jobs))}}/{self.num_jobs}] " if self.num_jobs else ""

    def describe(self) -> str:
        num_answered = sum(job.num_prompts for job in self._ended) + sum(self._running.values())
        running = ", ".join(f"{job.check.value} {job.route}" for job in self._running)
        return f"{self.format_position()}{num_answered} of {self.num_prompts} prompts so far; running {running}"
