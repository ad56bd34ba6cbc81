"""Measures the time that this process loses for lack of a CPU, which a probe would otherwise blame on the network.

No counter covers every cause, so a thread also checks how late it wakes. That shows a hypervisor's steal time, a stopped process
and the limit of a cgroup that the container cannot see. The scheduler favors threads that mostly sleep, so the thread also reads
the length of the run queues, in which the kernel's network processing waits.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from kvferry.common.supervisor import restarting
from kvferry.kvstore.machine_memory import list_cgroups

_TICK_SECONDS = 0.02
_TIMER_SLACK_SECONDS = 0.001
# The cpu.stat fields for throttled time in cgroup v2 and v1, with their units in seconds.
_THROTTLED_UNITS = {"throttled_usec": 1e-6, "throttled_time": 1e-9}


class Starvation(NamedTuple):
    """The fractions of an interval that were lost for lack of a CPU.

    ``stalled`` is the time in which this process could not run. ``total`` also includes the time that the host's other threads
    spent in run queues.
    """

    stalled: float = 0.0
    total: float = 0.0


class StarvationMeter:
    """Measures how long this process waits for a CPU, so that network probes do not blame that delay on the network.

    It measures while a :meth:`watch` context is open. Only one thread may call that method. ``root`` is the directory under which
    /proc and /sys are read.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._cgroup_files = _find_cgroup_files(root)
        self._num_watchers = 0
        self._ticker = _Ticker(root)

    @contextlib.contextmanager
    def watch(self) -> Iterator[Callable[[], Starvation]]:
        """Measure CPU starvation within this context, and yield a function that returns it so far. Contexts may overlap."""
        if not self._num_watchers:
            self._ticker = _Ticker(self._root)
            # If the measuring thread cannot be started, the whole interval counts as CPU starvation.
            with contextlib.suppress(RuntimeError):
                threading.Thread(target=self._ticker.run, name="kvferry-starvation", daemon=True).start()
        self._num_watchers += 1
        try:
            yield self.start_interval()
        finally:
            self._num_watchers -= 1
            self._ticker.is_stopped = not self._num_watchers

    def start_interval(self) -> Callable[[], Starvation]:
        """Start measuring CPU starvation, and return a function that reads the result so far. Thread-safe."""
        ticker = self._ticker
        first = ticker.read(time.monotonic())
        throttled_before = {file: _read_throttled_seconds(file) for file in self._cgroup_files}

        def read() -> Starvation:
            last = ticker.read(time.monotonic())
            elapsed = last.at - first.at
            throttled = [_read_throttled_seconds(file) - before for file, before in throttled_before.items()]
            stalled = min(1.0, max(0.0, last.late_seconds - first.late_seconds, *throttled) / elapsed)
            queued = min(1.0, max(0.0, last.queued_seconds - first.queued_seconds) / elapsed)
            return Starvation(stalled, stalled + (1 - stalled) * queued)

        return read


class _Totals(NamedTuple):
    at: float
    late_seconds: float = 0.0
    queued_seconds: float = 0.0


class _Ticker:
    def __init__(self, root: Path) -> None:
        self.is_stopped = False
        self._root = root
        self._num_cpus = os.cpu_count() or 1
        self._queued_fraction = 0.0
        self._totals = _Totals(time.monotonic())

    def read(self, now: float) -> _Totals:
        """Return the time lost so far to late wake-ups and run queues, including a stall that has not ended yet."""
        at, late_seconds, queued_seconds = self._totals
        lateness = max(0.0, now - at - _TICK_SECONDS - _TIMER_SLACK_SECONDS)
        return _Totals(now, late_seconds + lateness, queued_seconds + self._queued_fraction * (now - at))

    @restarting("the sampling of CPU waits")
    def run(self) -> None:
        with contextlib.ExitStack() as stack:
            load_fd = -1
            with contextlib.suppress(OSError):
                load_fd = os.open(self._root / "proc/loadavg", os.O_RDONLY)
                stack.callback(os.close, load_fd)
            while not self.is_stopped:
                self._totals = self.read(time.monotonic())
                self._queued_fraction = self._read_queued_fraction(load_fd)
                time.sleep(_TICK_SECONDS)

    def _read_queued_fraction(self, load_fd: int) -> float:
        """Return the fraction of the host's other runnable threads for which there is no CPU."""
        with contextlib.suppress(OSError, ValueError, IndexError):
            runnable, _, _ = os.pread(load_fd, 128, 0).split()[3].partition(b"/")
            return 1 - self._num_cpus / max(self._num_cpus, int(runnable) - 1)
        return 0.0


def _find_cgroup_files(root: Path) -> list[Path]:
    """Return the cpu.stat of each enclosing cgroup. The limit may be that of the container or of its pod."""
    with contextlib.suppress(OSError, ValueError):
        return [file for directory, _ in list_cgroups(root, "cpu") if (file := directory / "cpu.stat").exists()]
    return []


def _read_throttled_seconds(file: Path) -> float:
    with contextlib.suppress(OSError, ValueError):
        for name, value in map(str.split, file.read_text().splitlines()):
            if name in _THROTTLED_UNITS:
                return int(value) * _THROTTLED_UNITS[name]
    return 0.0
