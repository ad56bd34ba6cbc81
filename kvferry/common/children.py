"""Signals child processes that asyncio has started."""

from __future__ import annotations

import contextlib
import os
import signal
from asyncio.subprocess import Process


def signal_child(process: Process, number: signal.Signals) -> None:
    """Send a signal to a child, unless it has exited.

    In Python 3.11, ``Process.send_signal`` and ``Process.kill`` reap a child that has just exited. asyncio then logs a warning
    about an unknown child, and reports the exit status 255.
    """
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)


async def kill_child(process: Process) -> None:
    """Kill a child, unless it has exited, and wait for its exit."""
    signal_child(process, signal.SIGKILL)
    await process.wait()
