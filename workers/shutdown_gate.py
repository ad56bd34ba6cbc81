"""Keeps all processes of an engine up after SIGTERM, until its API servers release them.

The signal may reach only the first process, which owns the gate, or all of them at once. While the gate is closed, a process
that gets it only notes that the instance is leaving. When the gate opens, the owner gets SIGINT and stops the others as usual.
The gate also opens if one of the processes dies, or gets a second SIGTERM.

The state is a log in a memfd, which a signal handler can use without a lock, and which does not outlive the engine.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
import uuid
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from types import FrameType
from urllib.parse import quote, unquote_to_bytes

from kvferry.common.memfd import create_memfd
from kvferry.common.supervisor import restarting

POLL_SECONDS = 0.1

_VARIABLE = "_KVFERRY_SHUTDOWN_GATE"
_SIDECAR = "sidecar"  # Such a line of the log has a socket directory, and the others have a process ID.
# Signals within this interval count as one, because a wrapper such as timeout(1) signals both its child and the process group.
_SAME_SIGNAL_SECONDS = 0.5


class _GateEvent(StrEnum):
    JOIN = "join"
    HOLD = "hold"
    RELEASE = "release"
    LEAVE = "leave"
    OPEN = "open"


class ShutdownGate:
    """One process's access to the gate that the process ``owner`` has created."""

    def __init__(self, owner: int, path: Path) -> None:
        self.owner = owner
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND)
        self._signalled_at: float | None = None

    @property
    def is_leaving(self) -> bool:
        return bool(self._read()[_GateEvent.LEAVE])

    @property
    def is_owner_guarded(self) -> bool:
        return self.owner in self._read()[_GateEvent.JOIN]

    @property
    def is_closed(self) -> bool:
        pids = self._read()
        is_held = bool(pids[_GateEvent.HOLD] - pids[_GateEvent.RELEASE])
        return is_held and not pids[_GateEvent.OPEN] and all(map(_is_alive, pids[_GateEvent.JOIN]))

    def hold(self) -> None:
        """Close the gate until this process calls :meth:`release`."""
        self._append(_GateEvent.HOLD)

    def release(self) -> None:
        self._append(_GateEvent.RELEASE)

    def open(self) -> None:
        """Open the gate, whichever processes hold it."""
        self._append(_GateEvent.OPEN)

    def add_sidecar(self, socket_dir: Path) -> None:
        """Record a sidecar that ends with the engine."""
        os.write(self._fd, f"{_SIDECAR} {quote(os.fsencode(socket_dir.absolute()))}\n".encode())

    def list_sidecars(self) -> set[Path]:
        return {Path(os.fsdecode(unquote_to_bytes(value))) for event, value in self._read_log() if event == _SIDECAR}

    def guard_process(self) -> None:
        """Defer this process's SIGTERM handler while the gate is closed. Main thread only."""
        pid = os.getpid()
        if pid in self._read()[_GateEvent.JOIN]:
            return
        previous = signal.getsignal(signal.SIGTERM)

        def handle(number: int, frame: FrameType | None) -> None:
            if os.getpid() == pid and self._defer_signal():  # A forked child inherits the handler.
                return
            if callable(previous):
                previous(number, frame)
            else:
                signal.signal(number, previous or signal.SIG_DFL)
                signal.raise_signal(number)

        self._append(_GateEvent.JOIN)
        signal.signal(signal.SIGTERM, handle)

    def guard_loop(self) -> None:
        """Defer SIGTERM while the gate is closed, in a process whose event loop has one handler for SIGTERM and SIGINT."""

        def handle() -> None:
            if not self._defer_signal():
                _interrupt()

        self._append(_GateEvent.JOIN)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, handle)

    def watch(self) -> None:
        """In the process that owns the gate, start the thread that stops it once SIGTERM has arrived and the gate is open."""
        if self.owner == os.getpid():
            threading.Thread(target=self._stop_when_open, name="kvferry-shutdown", daemon=True).start()

    @restarting("the wait for shutdown")
    def _stop_when_open(self) -> None:
        while not self.is_leaving or self.is_closed:
            time.sleep(POLL_SECONDS)
        if self.owner not in self._read()[_GateEvent.OPEN]:  # An owner that has opened the gate itself is already stopping.
            _interrupt()

    def _defer_signal(self) -> bool:
        """Record a SIGTERM, and return whether this process must keep running."""
        now = time.monotonic()
        if self._signalled_at is None:
            self._signalled_at = now
        if self.is_closed and now - self._signalled_at < _SAME_SIGNAL_SECONDS:
            self._append(_GateEvent.LEAVE)
            return True
        self.open()
        return False

    def _append(self, event: _GateEvent) -> None:
        os.write(self._fd, f"{event} {os.getpid()}\n".encode())

    def _read(self) -> dict[str, set[int]]:
        """Return the processes that have logged each event."""
        pids: dict[str, set[int]] = {event: set() for event in _GateEvent}
        for event, value in self._read_log():
            if event != _SIDECAR:
                pids[event].add(int(value))
        return pids

    def _read_log(self) -> list[list[str]]:
        *lines, _ = os.pread(self._fd, os.fstat(self._fd).st_size, 0).decode().split("\n")
        return [line.split() for line in lines]


def create_gate() -> ShutdownGate:
    """Create a gate for this process and those that it starts from now on."""
    name = f"kvferry-shutdown-{uuid.uuid4().hex}"
    fd = create_memfd(name)
    os.environ[_VARIABLE] = f"{name} {os.getpid()} {fd}"
    return ShutdownGate(os.getpid(), Path(f"/proc/self/fd/{fd}"))


def find_gate() -> ShutdownGate | None:
    """Return the gate that this process or an ancestor has created, if there is one."""
    with suppress(KeyError, OSError):
        name, owner, fd = os.environ[_VARIABLE].split()
        path = Path(f"/proc/{owner}/fd/{fd}")
        if name in str(path.readlink()):  # The memfd's name is checked, because Ray copies the environment to other hosts.
            return ShutdownGate(int(owner), path)
    return None


def _interrupt() -> None:
    """Send SIGINT to the main thread, which would not wake from a blocking call if another thread got it."""
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)


def _is_alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except OSError as error:  # Running out of file descriptors must not make a process look dead.
        return not isinstance(error, FileNotFoundError | ProcessLookupError)
    return state not in (b"Z", b"X")
