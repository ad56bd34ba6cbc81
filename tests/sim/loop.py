"""An event loop whose time passes only when nobody has anything to do, and the processes that live in it.

What runs in a process carries it in its context. A process that was killed runs no more: not even its ``finally`` blocks, as
after ``kill -9``. One that was stopped does later what became due meanwhile.
"""

from __future__ import annotations

import asyncio
import heapq
import threading
import traceback
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, ContextVar, copy_context
from enum import Enum, auto
from random import Random
from typing import Any, TypeVar, TypeVarTuple

from tests.support.supervision import raising_loop_errors

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_PROCESS: ContextVar[Process | None] = ContextVar("process", default=None)


_MOST_STEPS = 50_000


class StuckError(AssertionError):
    """Everybody waits for somebody else, or nobody ever stops."""


class Life(Enum):
    RUNNING = auto()
    STOPPED = auto()
    DEAD = auto()


class _Due(asyncio.TimerHandle):
    """A callback on its way to ``process``, or to the world around them.

    As cheap as can be, since a simulation makes thousands: nothing of what the class above it does for debugging, and the heap
    compares tuples.
    """

    __slots__ = ("arguments", "callback", "context", "due", "is_cancelled", "process")

    def __init__(self, due: float, callback: Callable[..., object], arguments: tuple[Any, ...], context: Context) -> None:
        self.due = due
        self.callback = callback
        self.arguments = arguments
        self.context = context
        self.process = context.get(_PROCESS)
        self.is_cancelled = False

    def __repr__(self) -> str:
        return f"{self.callback} at {self.due}"

    def when(self) -> float:
        return self.due

    def cancel(self) -> None:
        """Also while the process stands still."""
        self.is_cancelled = True
        self.arguments = ()  # which nobody needs to keep

    def cancelled(self) -> bool:
        return self.is_cancelled


class Process:
    """``name`` is that of the program, over all its lives."""

    def __init__(self, name: str, loop: SimLoop) -> None:
        self.name = name
        self.life = Life.RUNNING
        self.woken_at = 0.0
        self.context = copy_context()
        self.context.run(_PROCESS.set, self)
        self.missed: list[_Due] = []
        """What became due while it did not run."""
        self._loop = loop
        self._at_end: list[Callable[[], None]] = []
        self.steps_left: int | None = None
        loop.processes.append(self)

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run ``work`` in this process."""
        return self._loop.create_task(work, context=self.context.copy())

    def at_end(self, told: Callable[[], None]) -> None:
        """Call ``told`` when the process is killed: the kernel closing its sockets."""
        self._at_end.append(told)

    def kill(self) -> None:
        if self.life is not Life.DEAD:
            self.life = Life.DEAD
            for told in self._at_end:
                told()

    def kill_after(self, steps: int) -> None:
        """Die when so many more of its steps are done."""
        self.steps_left = steps

    def stop(self) -> None:
        if self.life is Life.RUNNING:
            self.life = Life.STOPPED

    def go_on(self) -> None:
        if self.life is Life.STOPPED:
            self.life = Life.RUNNING
            self.woken_at = self._loop.time()
            self._loop.catch_up(self)

    def stepped(self) -> None:
        """It has done something."""
        if self.steps_left is not None:
            self.steps_left -= 1
            if self.steps_left <= 0:
                self.kill()


def current() -> Process | None:
    """The process whose code is running; None for the world around them."""
    return _PROCESS.get()


def _is_dead(process: Process | None) -> bool:
    return process is not None and process.life is Life.DEAD


class SimLoop(asyncio.BaseEventLoop):
    """``chance`` says how long threads take. ``errors`` has what the loop's own handler was told."""

    def __init__(self, chance: Random) -> None:
        super().__init__()
        self._now = 0.0
        self._chance = chance
        self._soon: deque[_Due] = deque()
        self._later: list[tuple[float, int, _Due]] = []  # a heap; what is due at the same time runs in the order of the calls
        self._timers = 0
        self._steps = 0  # since time has passed
        self._tasks: dict[asyncio.Task[Any], Process | None] = {}  # Python 3.11 cannot tell a task's context.
        self.processes: list[Process] = []
        self.errors: list[str] = []
        self._is_over = False
        self._thread = threading.get_ident()
        self.set_exception_handler(self._hear)

    def run_forever(self) -> None:
        with raising_loop_errors(self._hear_supervisor):
            super().run_forever()

    def time(self) -> float:
        return self._now

    def call_soon(self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None) -> asyncio.Handle:
        due = _Due(self._now, callback, args, copy_context() if context is None else context)
        self._soon.append(due)
        return due

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        if threading.get_ident() != self._thread:  # no two runs would be the same
            self.errors.append(f"a thread of its own calls {callback}")
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        due = _Due(when, callback, args, copy_context() if context is None else context)
        self._timers += 1
        heapq.heappush(self._later, (when, self._timers, due))
        return due

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        """Schedule a task. It ignores ``eager_start``, because a process can stop or die between any two steps."""
        task = asyncio.Task(coro, loop=self, name=None if name is None else str(name), context=context)
        self._tasks[task] = context.get(_PROCESS) if context is not None else current()
        return task

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Threads start late now and then, and are done at once."""
        future: asyncio.Future[T] = self.create_future()

        def run() -> None:
            try:
                result = func(*args)
            except BaseException as error:  # noqa: BLE001 - it is the waiter's
                if not future.done():
                    future.set_exception(error)
            else:
                if not future.done():
                    future.set_result(result)

        late = self._chance.random()
        self.call_later(1e-4 if late < 0.8 else 0.01 if late < 0.98 else 1.0, run)
        return future

    def block(self, seconds: float) -> None:
        """Let time pass while nothing runs, as a slow callback or SIGSTOP does."""
        self._now += seconds

    def catch_up(self, process: Process) -> None:
        """``process`` does what it has missed."""
        self._soon += process.missed
        process.missed.clear()

    def unheard(self) -> list[str]:
        """Errors that ended a task of a process that lives, and nobody has asked for."""
        alive = [task for task, process in self._tasks.items() if not _is_dead(process)]
        ended = [task for task in alive if task.done() and getattr(task, "_log_traceback", False)]
        return [f"a task failed unheard: {task.exception()!r}" for task in ended]

    def afterlife(self, seconds: float) -> None:
        """End what is still there of all processes, the dead too, so that nothing of it is left to the collector."""
        self.set_exception_handler(lambda *_: None)
        self._is_over = True
        try:
            for process in self.processes:
                self.catch_up(process)  # who waits for what has happened long ago would not hear that it is cancelled
            for task in list(self._tasks):
                task.cancel()
            end = self.time() + seconds
            while self.time() < end and any(not task.done() for task in self._tasks):
                self.run_until_complete(asyncio.sleep(seconds / 10))
            self.run_until_complete(self.shutdown_asyncgens())
        finally:
            self.close()

    def _run_once(self) -> None:
        """What the class above calls again and again until it is stopped: one moment, from when it begins until all is quiet."""
        self._pass_time()
        soon = self._soon
        while soon:
            due = soon.popleft()
            process = None if self._is_over else due.process
            if due.is_cancelled:
                continue
            if process is not None and process.life is not Life.RUNNING:
                process.missed.append(due)
                continue
            try:
                due.context.run(due.callback, *due.arguments)
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001 - it is told to whoever asked for it, as by any loop
                self.call_exception_handler({"message": f"Exception in callback {due}", "exception": error})
            if process is not None and process.steps_left is not None:
                process.stepped()
            self._steps += 1
            if self._steps > _MOST_STEPS and not self._is_over:
                raise StuckError("something is done again and again, and no time passes")

    def _pass_time(self) -> None:
        """Until the next thing is due, where nothing is now."""
        later = self._later
        while not self._soon:
            if not later:
                raise StuckError("nobody has anything to do, and the simulation is not over")
            if later[0][0] > self._now:
                self._now = later[0][0]
                self._steps = 0
            while later and later[0][0] <= self._now:
                due = heapq.heappop(later)[2]
                if not due.is_cancelled:
                    self._soon.append(due)

    def _hear_supervisor(self, name: str, error: Exception) -> None:
        self.call_exception_handler({"message": f"internal error in {name}", "exception": error})

    def _hear(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        where = "".join(traceback.format_tb(error.__traceback__)[-2:]) if error is not None else ""
        self.errors.append(f"{context.get('message')}: {error!r} {where}")


class SimClock:
    """A machine's monotonic clock: it began some time, and runs a little fast or slow."""

    def __init__(self, loop: SimLoop, start: float = 0.0, rate: float = 1.0) -> None:
        self._loop = loop
        self._start = start
        self._rate = rate

    def now(self) -> float:
        return self._start + self._loop.time() * self._rate
