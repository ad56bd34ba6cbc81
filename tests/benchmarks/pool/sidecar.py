"""Runs a sidecar whose event loop times itself. It takes the flags of ``kvferry daemon``.

It prints a line when it is ready. The first line on its input starts the timing, and the second ends it and prints the stalls.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import time

from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.kvstore.daemon.main import serve
from kvferry.security import PeerRole
from kvferry.security.members import use_local_credentials

_TICK_SECONDS = 0.001


class _Stalls:
    """The longest delay of a timer, and the most CPU time that the process has used between two of its ticks."""

    def __init__(self) -> None:
        self.max_seconds = 0.0
        self.max_cpu_seconds = 0.0
        self._schedule()

    def _schedule(self) -> None:
        due = time.monotonic() + _TICK_SECONDS
        self.timer = asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick, due, time.process_time())

    def _tick(self, due: float, cpu_before: float) -> None:
        self.max_seconds = max(self.max_seconds, time.monotonic() - due)
        self.max_cpu_seconds = max(self.max_cpu_seconds, time.process_time() - cpu_before)
        self._schedule()


async def _serve(config: DaemonConfig) -> None:
    use_local_credentials(PeerRole.SIDECAR)
    async with serve(config):
        print(flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        stalls = _Stalls()
        await asyncio.to_thread(sys.stdin.readline)
        stalls.timer.cancel()
        print(json.dumps([stalls.max_seconds, stalls.max_cpu_seconds]), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    gc.freeze()  # as `kvferry daemon` does
    asyncio.run(_serve(parse(DaemonConfig, sys.argv[1:], prog="sidecar")))
