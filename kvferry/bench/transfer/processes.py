"""Starts and controls the initiator and target processes of a contender.

The processes are paused with SIGSTOP between measurements, so that a contender that busy-polls takes no CPU from the others.
Every reply has a timeout. A process that crashes, fails or hangs affects only its own contender.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path as FilePath
from typing import Any

from kvferry.bench.transfer.child import ChildSpec, Failed, run_initiator, run_target
from kvferry.bench.transfer.workload import Task, Timing
from kvferry.kvstore.progress import extend_wait

_REPLY_TIMEOUT_SECONDS = 60.0
_EXIT_TIMEOUT_SECONDS = 5.0
_RESET_PEAK = "5"


class PairError(Exception):
    """A contender's process crashed, reported an error or timed out. The contender cannot be used again."""


class Usage:
    """Memory use of both processes in MiB: peak RSS (``peak_mib``) and current RSS excluding shared memory (``own_mib``)."""

    def __init__(self, peak_mib: float, own_mib: float) -> None:
        self.peak_mib = peak_mib
        self.own_mib = own_mib


class Children:
    """A group of spawned processes, each with a control pipe, that are paused and resumed together."""

    def __init__(self, socket_dirs: Sequence[FilePath] = ()) -> None:
        """Replies may take longer while a sidecar in one of ``socket_dirs`` allocates memory."""
        self._children: list[Child] = []
        self._socket_dirs = socket_dirs

    def start(self, main: Callable[..., None], *arguments: object) -> Child:
        """Run ``main(*arguments, pipe)`` in a new process."""
        context = multiprocessing.get_context("spawn")
        parent_end, child_end = context.Pipe()
        process = context.Process(target=main, args=(*arguments, child_end), daemon=True)
        process.start()
        child_end.close()
        child = Child(process, parent_end, self._socket_dirs)
        self._children.append(child)
        return child

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Resume the processes for the duration of the block, then pause them again."""
        self.signal(signal.SIGCONT)
        try:
            yield
        finally:
            self.signal(signal.SIGSTOP)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to every live process."""
        for child in self._children:
            if child.process.exitcode is None:
                os.kill(child.pid, number)

    def forget_peak(self) -> None:
        """Reset each process's peak RSS, if the kernel allows it."""
        for child in self._children:
            with contextlib.suppress(OSError):
                FilePath(f"/proc/{child.pid}/clear_refs").write_text(_RESET_PEAK)

    def usage(self) -> Usage:
        """Return the combined memory use of the processes."""
        statuses = [_read_memory_status(child.pid) for child in self._children]
        peak = sum(status.get("VmHWM", 0) for status in statuses)
        own = sum(status.get("RssAnon", 0) + status.get("RssFile", 0) for status in statuses)
        return Usage(peak / 1024, own / 1024)

    def close(self) -> None:
        """Close the pipes and wait for the processes to exit, killing any that time out."""
        self.signal(signal.SIGCONT)
        for child in self._children:
            child.orders.close()
        for child in self._children:
            child.process.join(_EXIT_TIMEOUT_SECONDS)
            if child.process.is_alive():
                child.process.kill()
                child.process.join()
        self._children.clear()


class Child:
    """A child process and its control pipe, ``orders``."""

    def __init__(self, process: BaseProcess, orders: Connection, socket_dirs: Sequence[FilePath] = ()) -> None:
        self.process = process
        self.orders = orders
        self._socket_dirs = socket_dirs

    @property
    def pid(self) -> int:
        assert self.process.pid is not None, "the process has not been started"  # noqa: S101
        return self.process.pid

    def ask(self, what: object) -> Any:
        """Send a message and return the reply. Raises PairError if the child fails, exits or times out."""
        with contextlib.suppress(OSError):  # If the child has exited, reading the reply reports the cause.
            self.orders.send(what)
        return self.answer()

    def answer(self) -> Any:
        """Return the child's next message. Raises PairError if the child fails, exits or times out."""
        try:
            seconds = _REPLY_TIMEOUT_SECONDS
            while not self.orders.poll(seconds):
                if not (seconds := max((extend_wait(each, _REPLY_TIMEOUT_SECONDS) for each in self._socket_dirs), default=0.0)):
                    raise PairError(f"the process did not reply within {_REPLY_TIMEOUT_SECONDS:.0f} s")
            reply = self.orders.recv()
        except (EOFError, OSError) as error:
            self.process.join(_EXIT_TIMEOUT_SECONDS)
            raise PairError(_describe_exit(self.process.exitcode)) from error
        if isinstance(reply, Failed):
            raise PairError(reply.why)
        return reply


class Pair(Children):
    """A connected initiator and target process, initially paused. Raises PairError if they fail to start."""

    def __init__(self, plan: ChildSpec) -> None:
        super().__init__()
        try:
            self._target = self.start(run_target, plan)
            initiator_spec = replace(plan, mine=plan.theirs, theirs=plan.mine, target_pid=self._target.pid, ends=plan.ends[::-1])
            self._initiator = self.start(run_initiator, initiator_spec)
            self._initiator.ask(self._target.answer())
        except PairError:
            self.close()
            raise
        self.signal(signal.SIGSTOP)

    def measure(self, task: Task) -> Timing:
        """Prepare ``task`` on both sides, run it and return its timing. Raises PairError if either side fails."""
        self._target.ask(task)
        self._initiator.ask(task)
        timing: Timing = self._initiator.ask(True)
        return timing


def _describe_exit(code: int | None) -> str:
    if code is not None and code < 0:
        return f"the process was killed by {signal.Signals(-code).name}"
    return f"the process exited with status {code}"


def _read_memory_status(pid: int) -> dict[str, int]:
    """Return the memory counters of /proc/PID/status in KiB, or an empty dict if the process has exited."""
    try:
        lines = FilePath(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return {}
    pairs = (line.split() for line in lines if line.endswith(" kB"))
    return {words[0].rstrip(":"): int(words[1]) for words in pairs}
