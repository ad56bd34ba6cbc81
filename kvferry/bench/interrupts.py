"""Lets a benchmark stop the servers that it started when it is terminated or its terminal closes."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, TypeVar

_T = TypeVar("_T")


def run_interruptibly(measurement: Coroutine[Any, Any, _T]) -> _T:
    """Run like ``asyncio.run``, but treat SIGTERM and SIGHUP as Ctrl-C: cancel, await the cleanup, raise KeyboardInterrupt."""
    is_interrupted = False

    def interrupt(task: asyncio.Task[_T]) -> None:
        nonlocal is_interrupted
        if not is_interrupted:  # A closing terminal delivers SIGHUP twice, and a second cancellation would cut the cleanup short.
            is_interrupted = True
            task.cancel()

    async def measure() -> _T:
        task = asyncio.create_task(measurement)
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP.
                task.get_loop().add_signal_handler(number, interrupt, task)
        return await task

    try:
        return asyncio.run(measure())
    except asyncio.CancelledError:
        if is_interrupted:
            raise KeyboardInterrupt from None
        raise
