"""Runs ``kvferry daemon`` or ``kvferry router`` with a timer on its event loop.

It responds to each line on standard input with the longest stall since the line before, in seconds.
"""

from __future__ import annotations

import asyncio
import os
import runpy
import sys
import time
from typing import Any

_TICK_SECONDS = 0.002


class _StallTimer:
    """Measures how late a timer fires. Waits for the GIL or for a lock count, but the loop's waits for a free CPU do not."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._max_seconds = 0.0
        self._ticked_at = self._read_clock()
        self._loop.add_reader(sys.stdin.fileno(), self._respond)
        self._tick()

    def _read_clock(self) -> float:
        """Return a time that stands still while this thread is runnable but has no CPU."""
        queued_ns = int(os.pread(self._schedstat, 128, 0).split()[1])
        return time.monotonic() - queued_ns / 1e9

    def _record(self) -> None:
        now = self._read_clock()
        self._max_seconds = max(self._max_seconds, now - self._ticked_at - _TICK_SECONDS)
        self._ticked_at = now

    def _tick(self) -> None:
        self._record()
        self._loop.call_later(_TICK_SECONDS, self._tick)

    def _respond(self) -> None:
        if not sys.stdin.readline():
            self._loop.remove_reader(sys.stdin.fileno())
            return
        self._record()
        print(self._max_seconds, flush=True)
        self._max_seconds = 0.0


def _add_timer(module: Any, name: str) -> None:
    """Make the class ``name``, which ``module`` instantiates once on its event loop, start the timer."""
    create = getattr(module, name)

    def create_with_timer(*arguments: object) -> object:
        _StallTimer()
        return create(*arguments)

    setattr(module, name, create_with_timer)


if __name__ == "__main__":
    # Each process imports only its own code, so that the time of its start is the real one.
    if sys.argv[1] == "router":
        from kvferry.router import main as router_main

        _add_timer(router_main, "Router")
    else:
        from kvferry.kvstore.daemon import main as daemon_main

        _add_timer(daemon_main, "Sidecar")
    runpy.run_module("kvferry.cli", run_name="__main__")
