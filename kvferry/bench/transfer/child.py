"""Entry points of a contender's initiator and target processes, which execute tasks received over a pipe."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path as FilePath

from kvferry.bench.transfer.contenders.base import Move, Setup, Target
from kvferry.bench.transfer.contenders.registry import Impl, make_initiator, make_target
from kvferry.bench.transfer.devices import RdmaPort
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.workload import Task, Timing
from kvferry.common.lifeline import die_with_parent
from kvferry.types import Path


@dataclass(frozen=True, slots=True)
class ChildSpec:
    """Start-up parameters of a child process.

    Attributes:
        conductor: PID of the parent, which owns the file descriptors ``mine`` and ``theirs``.
        mine: File descriptor of the local region.
        theirs: File descriptor of the remote region.
        region: Size of each region in bytes.
        ends: The local and the remote RDMA port. Empty on other paths.
    """

    impl: Impl
    path: Path
    conductor: int
    mine: int
    theirs: int
    region: int
    directory: FilePath
    threads: int
    streams: int
    target_pid: int
    log: FilePath
    ends: tuple[RdmaPort, ...] = ()


@dataclass(frozen=True, slots=True)
class Failed:
    """The error report that a child sends in place of a reply before it exits."""

    why: str


def run_target(plan: ChildSpec, orders: Connection) -> None:
    """Run the target process: send the listen address, then acknowledge each Task with True until the pipe closes."""
    with report_failures(plan.log, orders):
        setup = _build_setup(plan)  # Third-party libraries hold raw addresses, so this frame keeps the mappings alive.
        target = make_target(plan.impl, setup)
        orders.send(target.listen())
        while True:
            _poll_until_message(orders, target)
            task: Task = orders.recv()
            target.prepare(task.number, task.work.pages(), task.turns)
            orders.send(True)


def run_initiator(plan: ChildSpec, orders: Connection) -> None:
    """Run the initiator process until the pipe closes.

    The first message is the target's address. Each later Task is prepared and acknowledged with True. The next message starts
    the timed run, and the reply to it is a Timing.
    """
    with report_failures(plan.log, orders):
        setup = _build_setup(plan)
        initiator = make_initiator(plan.impl, setup)
        initiator.connect(orders.recv())
        orders.send(True)
        while True:
            task: Task = orders.recv()
            prepared = initiator.prepare(task.number, task.work.pages())
            orders.send(True)
            orders.recv()
            orders.send(_run(prepared, task, cpu_clock(plan.target_pid)))


def _run(prepared: list[Move], task: Task, target_clock: Callable[[], float]) -> Timing:
    """Run the prepared batches and measure wall time and the CPU time of both processes."""
    moves = prepared * task.turns
    clock = time.perf_counter
    durations: list[float] = []
    cpu = time.process_time() + target_clock()
    start_time = clock()
    for move in moves:
        started = clock()
        move()
        durations.append(clock() - started)
    seconds = clock() - start_time
    return Timing(seconds, time.process_time() + target_clock() - cpu, tuple(durations))


def cpu_clock(pid: int) -> Callable[[], float]:
    """Return a function that reads the CPU seconds used so far by process ``pid``."""
    clock_id = (~pid << 3) | 2  # The encoding that clock_getcpuclockid(3) uses on Linux.
    return lambda: time.clock_gettime(clock_id)


def _poll_until_message(pipe: Connection, target: Target) -> None:
    while target.spins and not pipe.poll(0):
        target.step()


def _build_setup(plan: ChildSpec) -> Setup:
    mine, theirs = (Region.of(plan.conductor, fd, plan.region) for fd in (plan.mine, plan.theirs))
    return Setup(plan.path, mine, theirs, plan.directory, plan.threads, plan.streams, plan.ends[0] if plan.ends else None)


@contextlib.contextmanager
def report_failures(log_file: FilePath, orders: Connection) -> Iterator[None]:
    """Wrap a child's main loop: redirect its output to ``log_file`` and report any exception over the pipe ``orders``.

    The process exits when the block ends, without running the clean-up handlers of third-party libraries.
    """
    die_with_parent(signal.SIGKILL)
    log = os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for stream in (1, 2):
        os.dup2(log, stream)
    try:
        yield
    except EOFError:  # The parent closed the pipe.
        pass
    except Exception as error:  # noqa: BLE001  # Third-party code may raise anything, and the parent needs every failure.
        traceback.print_exc()
        with contextlib.suppress(OSError):
            orders.send(Failed(f"{type(error).__name__}: {error}"))
    sys.stderr.flush()
    os._exit(0)
