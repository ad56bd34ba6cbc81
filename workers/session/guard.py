"""Cleans up after a sidecar's parent process is killed: ends the sidecar, and removes its directory or its sockets.

This file is also the script that does so. It imports only the standard library, so that it starts in milliseconds.
"""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

_PR_SET_PDEATHSIG = 1
# How long the clean-up process keeps looking for Unix socket files without a listener, to delete them. The remaining ranks of a
# killed engine may take this long to exit.
_RANKS_SECONDS = 5.0
_SCRIPT = (sys.executable, "-I", "-S", __file__)


def tie(command: Sequence[str]) -> list[str]:
    """Return a command that execs ``command``, and gets SIGTERM when the thread that starts it exits.

    The sidecar's own ``--die-with-parent`` flag is not enough, because it takes effect only after Python's imports. If the parent
    dies before that, the sidecar would mistake the subreaper that adopts it for its parent.
    """
    return [*_SCRIPT, "tie", str(os.getpid()), *command]


@contextmanager
def remove_after_exit(directory: os.PathLike[str], *, only_sockets: bool = False) -> Iterator[int]:
    """Start a watchdog process that removes ``directory`` if this process and its children die inside this context.

    Yields a pipe descriptor for the children to inherit. The watchdog acts once every copy of it is closed. It runs outside this
    process tree, because SGLang, vLLM and Ray shut down by sending SIGKILL to a whole tree.

    With ``only_sockets``, the watchdog keeps the directory and removes the Unix sockets in it on which no process listens. It
    then also acts after a normal exit from the context.
    """
    theirs, ours = os.pipe()
    try:
        with open(theirs, "rb") as lifeline:  # noqa: PTH123
            quiet = subprocess.DEVNULL
            command = [*_SCRIPT, "sweep" if only_sockets else "remove", os.fspath(directory)]
            subprocess.run(command, stdin=lifeline, stdout=quiet, stderr=quiet, start_new_session=True, check=True)
        yield ours
    finally:
        with suppress(OSError):
            os.write(ours, b"\n")
        os.close(ours)


def remove_dead_socket(path: Path) -> None:
    """Remove ``path`` if it is a Unix socket on which no process listens."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        if path.is_socket() and probe.connect_ex(os.fspath(path)) == errno.ECONNREFUSED:
            path.unlink()


def _run_tied(parent: str, *command: str) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)
    if os.getppid() == int(parent):
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.execv(command[0], command)  # noqa: S606


def _remove(directory: str) -> None:
    # Ignore SIGTERM, which a service manager sends to all processes at once, so that this one survives to clean up.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if not os.fork() and not os.read(0, 1):
        shutil.rmtree(directory, ignore_errors=True)


def _sweep(directory: str) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if os.fork():
        return
    sys.stdin.buffer.read()
    root = Path(directory)
    deadline = time.monotonic() + _RANKS_SECONDS
    # Leave a directory alone if other users can access it. No sidecar would use it, so its sockets belong to other programs.
    if root.stat().st_mode & 0o077:
        return
    (root / "progress").unlink(missing_ok=True)  # Remove the file in which the dead sidecar reported its start-up progress.
    # The loop below removes sockets on which no process listens. A restarted sidecar may meanwhile bind new sockets of the same
    # names, which also look dead until it listens. Record the creation times now, so that the loop can leave those alone.
    sockets = {path: _read_creation_time(path) for pattern in ("*.sock", "*/*.sock") for path in root.glob(pattern)}
    while time.monotonic() < deadline:
        if not (left := [path for path, created in sockets.items() if created and created == _read_creation_time(path)]):
            return
        for path in left:
            remove_dead_socket(path)
        time.sleep(0.1)


def _read_creation_time(path: Path) -> int:
    with suppress(OSError):
        return path.lstat().st_ctime_ns
    return 0


if __name__ == "__main__":
    if sys.argv[1] == "tie":
        _run_tied(*sys.argv[2:])
    elif sys.argv[1] == "sweep":
        _sweep(sys.argv[2])
    else:
        _remove(sys.argv[2])
