"""Terminates a child process when its parent exits."""

from __future__ import annotations

import ctypes
import os
import signal
from pathlib import Path

from kvferry.errors import PeerUnavailableError, Stage, Where

_PR_SET_PDEATHSIG = 1


def die_with_parent(by: signal.Signals = signal.SIGTERM) -> None:
    """Have the kernel send the signal ``by`` to this process when the thread that started it exits.

    Raises PeerUnavailableError if the parent has already exited, because the signal would then never arrive.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, int(by), 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    if _is_orphan(os.getppid()):
        raise PeerUnavailableError(
            "the parent process has already exited", where=Where(stage=Stage.START), hint="Omit --die-with-parent."
        )


def _is_orphan(parent: int) -> bool:
    """Return whether init has adopted this process. In a container, PID 1 is the real parent if it runs the same Python."""
    if parent != 1:
        return False
    try:
        return Path("/proc/1/exe").readlink() != Path("/proc/self/exe").readlink()
    except OSError:  # PID 1 belongs to another user, so it did not start this process.
        return True
