"""Removes what a supervised process leaves behind: its descendants, shared memory and temporary files."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import os
import signal
import tempfile
import time
from pathlib import Path

_TRACKER_SECONDS = 5.0
_POLL_SECONDS = 0.01
# vLLM names its sockets by a UUID, and Linux limits a Unix socket path to 107 bytes.
_MAX_TEMP_DIR_BYTES = 107 - 37


def redirect_temp_files(directory: Path) -> dict[str, str]:
    """Return the variables that make a process create its temporary files in ``directory``, if its sockets fit there.

    Engines leave their ZeroMQ sockets behind. torch's compiler cache and Ray's session must outlive the process, so they stay.
    """
    if len(os.fsencode(directory)) > _MAX_TEMP_DIR_BYTES:
        return {}
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = f"uid_{os.getuid()}"
    shared = tempfile.gettempdir()
    kept = {"TORCHINDUCTOR_CACHE_DIR": f"{shared}/torchinductor_{user}", "RAY_TMPDIR": shared}
    return {"TMPDIR": str(directory)} | {name: os.environ.get(name, value) for name, value in kept.items()}


async def end_group(group: int) -> None:
    """Kill the descendants of an exited process. vLLM's engine process would otherwise outlive a killed API server.

    Python's resource tracker gets time to exit by itself, because it removes the others' files in /dev/shm once they are dead.
    """
    deadline = time.monotonic() + _TRACKER_SECONDS
    while (members := _list_group(group)) and time.monotonic() < deadline:
        for pid, command in members.items():
            # The command line is empty during exec, so such a process may still turn out to be the tracker.
            if command and b"multiprocessing.resource_tracker" not in command:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        await asyncio.sleep(_POLL_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _list_group(group: int) -> dict[int, bytes]:
    """Return the command line of each process in a process group that has not closed its files yet."""
    members = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.getpgid(int(path.name)) == group and (path / "stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z":
                members[int(path.name)] = (path / "cmdline").read_bytes()
    return members
