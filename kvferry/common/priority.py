"""Raises the scheduling priority of latency-sensitive threads above that of compute threads."""

from __future__ import annotations

import contextlib
import os

_NICE = -10


def go_first() -> None:
    """Lower the nice value of this thread, and of threads it starts later, if the kernel permits.

    A hand-off is a chain of short steps in several processes, and each would otherwise queue behind the engines on busy cores.
    A nice value that the operator has set is left unchanged.
    """
    if os.getpriority(os.PRIO_PROCESS, 0) == 0:
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, _NICE)
