"""Patches vLLM's engine loop to block where it would spin.

The patches only save CPU, so each is skipped if vLLM lacks an attribute that it needs.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.vllm.compat.runtime import find_on_stack


class StepReaders:
    """This process's ends of the shared-memory queues between vLLM's engine core and its workers.

    A queue's reader spins for a second after each message, so it never stops spinning while the engine runs empty steps. Call the
    methods from within a step, because they find the queues through the call stack.
    """

    def __init__(self) -> None:
        # vLLM's message queues that this process reads, each with the seconds for which vLLM would busy-poll it, so that this
        # setting can be restored.
        self._queues: list[tuple[Any, float]] | None = None
        self.is_blocking = False

    def set_blocking(self, is_blocking: bool) -> None:
        """Make the readers wait for a notification, or restore vLLM's spinning."""
        if is_blocking == self.is_blocking:
            return
        self.is_blocking = is_blocking
        if self._queues is None:
            self._queues = [(queue, queue._spin_condition.busy_loop_s) for queue in _find_queues()]
        for queue, spin_seconds in self._queues:
            condition = queue._spin_condition
            if is_blocking:
                condition.busy_loop_s = -math.inf
                condition.wait = partial(_block, condition)
                queue.spin_until_readable = partial(_block_until, condition)
            else:
                condition.busy_loop_s = spin_seconds
                del condition.wait, queue.spin_until_readable


class IdleAffinity:
    """Confines the calling thread's busy-polling to one CPU core while its engine is idle.

    A vLLM worker spins for a second after each step, which on a small host takes CPU time from engines that have work. Every idle
    worker therefore pins itself to the highest-numbered core, and leaves the other cores to the busy ones. On two cores this cuts
    the time per output token by about a fifth.
    """

    def __init__(self) -> None:
        self._original: set[int] | None = None  # This holds the original CPU affinity while the thread is confined to one core.

    def rest(self) -> None:
        """Confine the polling thread to the last of its CPU cores."""
        if self._original is None:
            own = os.sched_getaffinity(0)
            self._set_affinity({max(own)})
            self._original = own

    def work(self) -> None:
        """Let the thread run on all its original CPU cores again, after it was confined to one while the engine was idle."""
        if self._original is not None:
            self._set_affinity(self._original)
            self._original = None

    def _set_affinity(self, cores: set[int]) -> None:
        # Ignore a failure. It means that the process's cpuset has changed, and the kernel has already moved the thread.
        with suppress(OSError):
            os.sched_setaffinity(0, cores)


def is_worker_process() -> bool:
    """Return True if the calling rank runs in its own worker process, and False if it shares the scheduler's thread."""
    return find_on_stack("WorkerProc") is not None


def pause_between_steps(take_pause: Callable[[], float]) -> None:
    """Make the engine core that is being created wait ``take_pause()`` seconds before each step, or until it has input."""
    core = find_on_stack("EngineCoreProc")
    if not (hasattr(core, "_process_input_queue") and hasattr(getattr(core, "input_queue", None), "not_empty")):
        if core is not None:
            report_off(OptionalFeature.IDLE_WAITS, "this release of vLLM lacks EngineCoreProc._process_input_queue or its queue")
        return
    # A data-parallel engine must not pause, because the other engines may wait for it in collective operations.
    if core.vllm_config.parallel_config.data_parallel_size > 1:
        return
    inputs = core.input_queue

    def process_inputs(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if (seconds := take_pause()) and not getattr(core, "_deferred_inputs", None):
            with inputs.not_empty:
                inputs.not_empty.wait_for(lambda: inputs.queue, seconds)
        return original(*args, **kwargs)

    intercept(core, "_process_input_queue", process_inputs)


def _find_queues() -> list[Any]:
    # Look for a worker first, because a forked worker also has the engine core on its call stack.
    if (worker := find_on_stack("WorkerProc")) is not None:
        queues = [getattr(worker, "rpc_broadcast_mq", None)]
    else:
        queues = getattr(getattr(find_on_stack("EngineCore"), "model_executor", None), "response_mqs", [])
    names = "busy_loop_s", "last_read", "wait"
    found = []
    for queue in filter(None, queues):
        condition = getattr(queue, "_spin_condition", object())
        if all(hasattr(condition, name) for name in names):
            found.append(queue)
        # The queue's _spin_condition is missing or lacks the expected fields, so its busy-polling cannot be patched. A value of
        # None needs no warning, because it only means that the queue's writer is on another host.
        elif condition is not None:
            report_off(OptionalFeature.IDLE_WAITS, "this release of vLLM lacks MessageQueue._spin_condition or its fields")
    return found


def _block(condition: Any, timeout_ms: float | None = None) -> None:
    """Block until the writer of a vLLM message queue signals a new message, instead of busy-polling the queue.

    ZeroMQ can drop a signal that closely follows another, so the wait needs a timeout, after which vLLM checks the queue again.
    The timeout is the time since the last message. It is thus short just after a message, when a signal can be lost, and grows
    while the queue is idle.
    """
    age_ms = 1e3 * (time.monotonic() - condition.last_read)
    type(condition).wait(condition, math.ceil(max(0, age_ms if timeout_ms is None else min(age_ms, timeout_ms))))


def _block_until(condition: Any, _pending: object, deadline: float) -> None:
    _block(condition, 1e3 * (deadline - time.monotonic()))
