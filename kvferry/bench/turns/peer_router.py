"""``python -m kvferry.bench.turns.peer_router MODULE ARGUMENTS``: run another router, and exit when the parent process does."""

from __future__ import annotations

import runpy
import signal
import sys

from kvferry.common.lifeline import die_with_parent

if __name__ == "__main__":
    die_with_parent(signal.SIGKILL)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
