"""Runs perftest's ``ib_write_bw`` between the same two RDMA ports as kvferry, as a reference."""

from __future__ import annotations

import contextlib
import math
import shutil
import subprocess
import time
from collections.abc import Iterator

from kvferry.bench.transfer.devices import RdmaPort
from kvferry.bench.transfer.processes import PairError
from kvferry.bench.transfer.results import Sample
from kvferry.errors import ConfigError
from kvferry.transfer.verbs.connection import Adapter

_TOOL = "ib_write_bw"
_TIMEOUT_SECONDS = 60.0
_PAUSE_SECONDS = 0.05
_MAX_ATTEMPTS = 5
"""perftest calibrates the CPU cycle counter at every start and reports a bandwidth of 0 if that fails, so it is retried."""
_MAX_IN_FLIGHT_BYTES = 8 << 20
_MAX_QUEUE_DEPTH = 2048
"""kvferry's bounds on in-flight bytes and work requests per queue pair, for pages of one size."""
_CHAIN_BYTES = 1 << 20
"""Bytes that kvferry posts in one chain of work requests."""
_MIN_REQUESTS = 5


def check_perftest() -> ConfigError | None:
    """Return the error to raise if perftest is not installed, otherwise None."""
    if shutil.which(_TOOL):
        return None
    return ConfigError(
        f"--perftest needs {_TOOL}, which is not installed",
        hint="Install it: apt-get install perftest, or dnf install perftest.",
    )


class Perftest:
    """Starts a perftest client and server for each measurement. ``ends`` holds the initiator's and the target's port.

    perftest transfers the same small buffer repeatedly and does not verify it.
    """

    def __init__(self, ends: tuple[RdmaPort, ...], queue_pairs: int) -> None:
        self._initiator, self._target = ends
        self._queue_pairs = queue_pairs

    def measure(self, size: int, total: int) -> Sample:
        """Return perftest's own result, timed from the first request to the last completion. Raises PairError on failure."""
        with self._target.listen() as free:
            port = free.getsockname()[1]
        count = max(_MIN_REQUESTS, total // size // self._queue_pairs)
        depth = max(1, min(count, _MAX_QUEUE_DEPTH, _MAX_IN_FLIGHT_BYTES // size))
        flags = [f"--port={port}", f"--size={size}", f"--iters={count}", f"--tx-depth={depth}", f"--qp={self._queue_pairs}"]
        flags += [f"--post_list={math.gcd(count, depth, max(1, _CHAIN_BYTES // size))}"]
        flags += ["--CPU-freq", "--noPeak", "--output=bandwidth"]
        for _ in range(_MAX_ATTEMPTS):
            with _start_server([_TOOL, *_port_flags(self._target), *flags]) as target:
                output = _run_client([_TOOL, *_port_flags(self._initiator), *flags, self._target.host], target)
            mib_per_second = float(output.split()[-1])
            if mib_per_second:
                break
        else:
            raise PairError(f"{_TOOL} could not calibrate its clock {_MAX_ATTEMPTS} times; is the machine busy?")
        nbytes = count * size * self._queue_pairs
        return Sample(nbytes, nbytes / (mib_per_second * (1 << 20)))

    def close(self) -> None:
        """Do nothing; no process outlives a measurement."""


def _port_flags(end: RdmaPort) -> list[str]:
    settings = end.port.settings
    flags = [f"--ib-dev={end.port.device}", f"--ib-port={end.port.number}", f"--gid-index={end.gid.index}"]
    with contextlib.closing(Adapter(end.port)) as adapter:
        flags += [f"--mtu={adapter.mtu}", f"--pkey_index={adapter.pkey_index}"]
    return [*flags, f"--tclass={end.port.traffic_class}", f"--sl={settings.service_level}"]


@contextlib.contextmanager
def _start_server(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def _run_client(command: list[str], target: subprocess.Popen[bytes]) -> str:
    """Run the perftest client and return its output.

    The server accepts only one connection, so it cannot be probed for readiness. The client is retried until it connects.
    """
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while True:
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, check=False)
        except subprocess.TimeoutExpired as error:
            raise PairError(f"{command[0]} timed out after {_TIMEOUT_SECONDS:.0f} s") from error
        if done.returncode == 0:
            return done.stdout
        if target.poll() is not None or time.monotonic() > deadline:
            raise PairError(f"{command[0]} exited with status {done.returncode}: {(done.stderr or done.stdout).strip()}")
        time.sleep(_PAUSE_SECONDS)
