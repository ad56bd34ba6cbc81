"""Cleans up after an owner that is killed: ends its child, and removes its directory.

This file is also the script that does both. It imports only the standard library, so that it starts in milliseconds.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

__all__ = ["remove_after_exit", "tie"]

_PR_SET_PDEATHSIG = 1
_SCRIPT = (sys.executable, "-I", "-S", __file__)


def tie(command: Sequence[str]) -> list[str]:
    """Return a command that becomes ``command``, and gets SIGTERM when the thread that starts it exits.

    ``--die-with-parent`` takes effect only after the imports, and cannot tell a subreaper from the parent that died meanwhile.
    """
    return [*_SCRIPT, "tie", str(os.getpid()), *command]


@contextmanager
def remove_after_exit(directory: os.PathLike[str]) -> Iterator[int]:
    """Yield a descriptor for children to inherit. If all processes that have it exit inside this context, remove ``directory``.

    A process outside this one's tree does that, because SGLang, vLLM and Ray shut down by sending SIGKILL to a whole tree.
    """
    theirs, ours = os.pipe()
    try:
        with open(theirs, "rb") as lifeline:  # noqa: PTH123
            quiet = subprocess.DEVNULL
            command = [*_SCRIPT, "remove", os.fspath(directory)]
            subprocess.run(command, stdin=lifeline, stdout=quiet, stderr=quiet, start_new_session=True, check=True)
        yield ours
    finally:
        with suppress(OSError):
            os.write(ours, b"\n")
        os.close(ours)


def _run_tied(parent: str, *command: str) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)
    if os.getppid() == int(parent):
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.execv(command[0], command)  # noqa: S606


def _remove(directory: str) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A service manager sends it to all processes at once.
    if not os.fork() and not os.read(0, 1):
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    if sys.argv[1] == "tie":
        _run_tied(*sys.argv[2:])
    else:
        _remove(sys.argv[2])
