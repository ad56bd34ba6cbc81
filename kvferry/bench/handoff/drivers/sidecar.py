"""The benchmark's sidecar process: ``kvferry daemon`` with a thread that reports its CPU time."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import NamedTuple

from kvferry.bench.handoff.drivers.meter import Meter, Usage
from kvferry.bench.handoff.noop import NoopProvider
from kvferry.bench.transfer.child import report_failures
from kvferry.common.options import parse
from kvferry.config import DaemonConfig
from kvferry.native import _core


class Counters(NamedTuple):
    """A sidecar's totals since it started.

    Attributes:
        usage: CPU time and wake-ups of all threads but the one that reports them.
        gil_seconds: CPU time of Python threads outside the native core. It is an upper bound on the time that they held the GIL,
            because it includes system calls and gRPC's C code.
        last_arrival: The ``time.monotonic()`` at which the native core saw the latest frame arrive.
        posted_bytes: Payload posted to the no-op provider.
    """

    usage: Usage
    gil_seconds: float
    last_arrival: float
    posted_bytes: int


def run_sidecar(arguments: list[str], is_noop: bool, pipe: Connection) -> None:
    """Serve until the pipe closes, and reply to each message with Counters."""
    config = parse(DaemonConfig, arguments, {}, prog="daemon")
    with report_failures(config.socket_dir.with_suffix(".log"), pipe):
        from kvferry.kvstore.daemon.main import run

        provider = NoopProvider(config.socket_dir.parent)
        if is_noop:
            provider.install()
            config = replace(config, path=getattr(provider, "policy", config.path))  # That of a release poses as TCP.
        threading.Thread(target=_report, args=(provider, pipe), daemon=True).start()
        run(config)


def _report(provider: NoopProvider, pipe: Connection) -> None:
    seconds: dict[threading.Thread, float] = {}  # Threads that have exited keep their last reading.
    with contextlib.suppress(EOFError, OSError):
        while pipe.recv():
            for thread in threading.enumerate():
                if thread.native_id and thread is not threading.current_thread():
                    with contextlib.suppress(OSError):  # Linux's ID of a thread's CPU clock. It is safe if the thread has exited.
                        seconds[thread] = time.clock_gettime((~thread.native_id << 3) | 6)
            released, last_arrival = _core.read_probes()
            pipe.send(Counters(Meter().read(), sum(seconds.values()) - released, last_arrival, provider.posted_bytes))
    os.kill(os.getpid(), signal.SIGTERM)
