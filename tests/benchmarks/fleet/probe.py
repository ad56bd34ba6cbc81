"""Runs ``kvferry router``, and responds to each command on standard input with one number that it measures in that process."""

from __future__ import annotations

import asyncio
import runpy
import socket
import sys
import time

from kvferry.router import main
from kvferry.router.app import Router

_TICK_SECONDS = 0.001


class _ProbedRouter(Router):
    """A stall is the CPU time of the event loop's thread between two ticks of a timer, so other processes do not affect it."""

    _max_stall_seconds = 0.0
    _timer: asyncio.TimerHandle

    async def serve(self, listener: socket.socket) -> None:
        asyncio.get_running_loop().add_reader(sys.stdin.fileno(), self._respond)
        await super().serve(listener)

    def _respond(self) -> None:
        result = 0.0
        match sys.stdin.readline().split():
            case ["cpu"]:
                result = time.process_time()
            case ["count-caches", min_blocks]:
                result = sum(len(cache) >= int(min_blocks) for cache in self.backend.list_engine_caches().values())
            case ["watch-stalls"]:
                self._max_stall_seconds = 0.0
                self._tick(time.thread_time())
            case ["max-stall"]:
                self._timer.cancel()
                result = self._max_stall_seconds
            case _:
                self.stop()
                return
        print(result, flush=True)

    def _tick(self, previous: float) -> None:
        now = time.thread_time()
        self._max_stall_seconds = max(self._max_stall_seconds, now - previous)
        self._timer = asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick, now)


if __name__ == "__main__":
    main.Router = _ProbedRouter  # type: ignore[misc]
    runpy.run_module("kvferry.cli", run_name="__main__")
