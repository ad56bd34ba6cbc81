"""Threads in simulated time. Each is a greenlet that runs until it waits for a lock, a queue, a future or a system call."""

from __future__ import annotations

import asyncio
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from itertools import count
from types import SimpleNamespace

from greenlet import getcurrent, greenlet

from tests.sim.handoff.sockets import SocketLoop
from tests.sim.loop import _PROCESS, Process


class FreezingProcess(Process):
    """A process that can also freeze after a number of its steps."""

    on_last_step = None
    is_released = False
    skew_seconds = 0.0

    def interrupt_after(self, num_steps, interrupt):
        self.steps_left = num_steps
        self.on_last_step = interrupt

    def stepped(self):
        self.steps_left -= 1
        if self.steps_left <= 0:
            self.steps_left = None
            self.on_last_step()


class _Task(asyncio.Task):
    """Sets of these iterate in the same order in every run."""

    def __init__(self, work, number, **options):
        self._number = number
        super().__init__(work, **options)

    def __hash__(self):
        return self._number


class ThreadLoop(SocketLoop):
    """A loop whose executors run simulated threads."""

    def __init__(self, random):
        super().__init__(random)
        self._main = getcurrent()
        self._threads = []
        self._numbers = count(1)

    @property
    def is_on_thread(self):
        return getcurrent() is not self._main

    def create_task(self, coro, *, name=None, context=None, eager_start=None):
        task = _Task(coro, next(self._numbers), loop=self, context=context)
        self._tasks[task] = task.get_context().get(_PROCESS)
        return task

    def run_in_executor(self, executor, func, *args):
        if executor is not None and not isinstance(executor, ThreadPoolExecutor):
            return asyncio.wrap_future(executor.submit(func, *args), loop=self)
        done = Future()
        done.set_running_or_notify_cancel()

        def run():
            try:
                done.set_result(func(*args))
            except Exception as error:  # noqa: BLE001 - passed to the future
                done.set_exception(error)

        self.start_thread(run)
        return asyncio.wrap_future(done, loop=self)

    def start_thread(self, run):
        thread = greenlet(run, self._main)
        thread.gr_context = copy_context()
        self._threads.append(thread)
        self.call_later(self._chance.random() * 1e-3, thread.switch)

    def pause(self, seconds):
        """Let other threads run for a while. On the loop's own thread, no time passes."""
        if self.is_on_thread:
            self.call_later(seconds, getcurrent().switch)
            self._main.switch()

    def block(self, register):
        """Pass ``register`` a function that wakes this thread, and wait for its first call."""
        assert self.is_on_thread, "the event loop waits for a thread"
        waiting = [getcurrent()]
        context = copy_context()

        def wake(*_):
            if waiting:
                self.call_soon(waiting.pop().switch, context=context)

        register(wake)
        self._main.switch()

    def wait_for_futures(self, futures, timeout=None):
        """Replace ``concurrent.futures.wait``."""
        left = {future for future in futures if not future.done()}

        def register(wake):
            for future in list(left):
                future.add_done_callback(lambda done: left.discard(done) or left or wake())
            if timeout is not None:
                self.call_later(timeout, wake)

        if left:
            self.block(register)
        return SimpleNamespace(done=set(futures) - left, not_done=left)

    def make_threading(self):
        """Return what replaces the ``threading`` module."""
        return SimpleNamespace(
            Thread=lambda target, **_: SimpleNamespace(start=lambda: self.start_thread(target)),
            Lock=lambda: _Lock(self),
            get_ident=lambda: id(getcurrent()),
        )

    def make_future(self):
        """Return a future for whose result a simulated thread can wait."""
        return _Future(self)

    def make_queue(self):
        return _Queue(self)


class _Future(Future):
    def __init__(self, loop):
        super().__init__()
        self._loop = loop

    def result(self, timeout=None):
        if not self.done():
            self._loop.wait_for_futures([self], timeout)
        return super().result(0)


class _Lock:
    def __init__(self, loop):
        self._loop = loop
        self._is_held = False
        self._waiting = deque()

    def __enter__(self):
        while self._is_held:
            self._loop.block(self._waiting.append)
        self._is_held = True

    def __exit__(self, *_):
        self._is_held = False
        if self._waiting:
            self._waiting.popleft()()


class _Queue:
    def __init__(self, loop):
        self._loop = loop
        self._items = deque()
        self._waiting = deque()

    def put(self, item):
        self._items.append(item)
        if self._waiting:
            self._waiting.popleft()()

    def get(self):
        while not self._items:
            self._loop.block(self._waiting.append)
        return self._items.popleft()
