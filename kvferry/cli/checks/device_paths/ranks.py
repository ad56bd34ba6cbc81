"""Runs one ``rank`` process per GPU, and turns their hangs and crashes into failures."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from kvferry.cli.checks.device_paths.verdict import Failure, Fault
from kvferry.common.installation import build_module_command

COMMAND = build_module_command("kvferry.cli.checks.device_paths.rank")

_EXIT_SECONDS = 5.0
_MAX_LOG_BYTES = 300
_HUNG_HINT = "If the network is just slow, raise --path-timeout or lower --prompt-tokens."


class Ranks:
    """``count`` processes, which start on first use and again after :meth:`close`."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._processes: list[_Process] = []

    def call(self, method: str, arguments: Sequence[tuple[object, ...]], deadline: float) -> list[Any]:
        """Call ``method`` on all ranks at once. Return each one's result or Failure by the monotonic ``deadline``."""
        try:
            while len(self._processes) < self._count:
                self._processes.append(_Process())
        except OSError as error:
            return [Failure(Fault.UNAVAILABLE, f"cannot start a process: {error}")] * self._count
        for process, each in zip(self._processes, arguments, strict=True):
            process.send(method, each)
        return [process.read_result(method, deadline) for process in self._processes]

    def close(self) -> None:
        for process in self._processes:
            process.connection.close()
        deadline = time.monotonic() + _EXIT_SECONDS
        while self._processes:
            self._processes.pop().stop(deadline)


class _Process:
    def __init__(self) -> None:
        # A killed rank cannot remove its sidecar's sockets. The path must be short enough for them.
        self._scratch = tempfile.TemporaryDirectory(prefix="kvferry-", dir="/tmp", ignore_cleanup_errors=True)
        self._log = Path(self._scratch.name, "log")
        ours, theirs = socket.socketpair()
        with ours, theirs, self._log.open("ab") as log:  # UCX logs to stdout, which --json needs for itself.
            self._process = subprocess.Popen(
                [*COMMAND, str(theirs.fileno())],
                env={**os.environ, "TMPDIR": self._scratch.name},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the doctor to handle.
            )
            self.connection: Connection[Any, Any] = Connection(ours.detach())

    def send(self, method: str, arguments: tuple[object, ...]) -> None:
        if method == "open":
            os.truncate(self._log, 0)  # A failure must not quote the previous test's output.
        with suppress(OSError):  # Reading the result reports the exit.
            self.connection.send((method, arguments))

    def read_result(self, method: str, deadline: float) -> Any:
        try:
            if self.connection.poll(max(0.0, deadline - time.monotonic())):
                return self.connection.recv()
        except (EOFError, OSError):
            self._wait(time.monotonic() + _EXIT_SECONDS)
            status = self._process.returncode
            cause = signal.strsignal(-status) if status and status < 0 else f"exit status {status}"
            return Failure(Fault.CRASHED, f"the process crashed in step {method} ({cause}){self._quote_log()}")
        self._process.kill()
        return Failure(Fault.HUNG, f"step {method} did not end in time{self._quote_log()}", _HUNG_HINT)

    def stop(self, deadline: float) -> None:
        self._wait(deadline)
        self._process.kill()
        self._wait(time.monotonic() + _EXIT_SECONDS)  # A process that is stuck in a driver outlives SIGKILL.
        self._scratch.cleanup()

    def _wait(self, deadline: float) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(max(0.0, deadline - time.monotonic()))

    def _quote_log(self) -> str:
        with self._log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - _MAX_LOG_BYTES))
            lines = log.read().decode(errors="replace").strip().splitlines()
        return f"; its last output: {lines[-1]}" if lines else ""
