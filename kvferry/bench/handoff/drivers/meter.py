"""Counts a process's CPU time and wake-ups without those of the benchmark itself."""

from __future__ import annotations

import resource
import time
from collections.abc import Iterable
from multiprocessing.connection import Connection
from typing import NamedTuple, NoReturn


class Usage(NamedTuple):
    """CPU time, including the kernel's, and voluntary context switches."""

    cpu_seconds: float = 0.0
    num_wakeups: float = 0

    def since(self, earlier: Usage) -> Usage:
        return Usage(self.cpu_seconds - earlier.cpu_seconds, self.num_wakeups - earlier.num_wakeups)


def sum_usage(usages: Iterable[Usage]) -> Usage:
    return Usage(*map(sum, zip(*usages, strict=True)))


class Meter:
    """Counts all other threads in full, and the thread that uses it only inside ``with`` blocks.

    That thread also serves the benchmark's pipe, sleeps and reads counters, which is not part of a hand-off.
    """

    def __init__(self) -> None:
        self._counted = self._entered = self._last = Usage()

    def __enter__(self) -> None:
        num_wakeups = _count_wakeups(resource.RUSAGE_THREAD)
        self._entered = Usage(time.thread_time(), num_wakeups)

    def __exit__(self, *_: object) -> None:
        self._last = Usage(time.thread_time(), _count_wakeups(resource.RUSAGE_THREAD)).since(self._entered)
        self._counted = sum_usage((self._counted, self._last))

    def discard_last(self) -> None:
        """Leave out the latest ``with`` block, such as a poll that found nothing."""
        self._counted = self._counted.since(self._last)
        self._last = Usage()

    def read(self) -> Usage:
        """Return the total since the process started, including threads that have exited."""
        num_wakeups = _count_wakeups(resource.RUSAGE_SELF) - _count_wakeups(resource.RUSAGE_THREAD)
        return sum_usage((self._counted, Usage(time.process_time() - time.thread_time(), num_wakeups)))


def serve_calls(rank: object, pipe: Connection) -> NoReturn:
    """Execute each message, a method's name and its arguments, and reply with the result. Raises EOFError at the end."""
    while True:
        method, *arguments = pipe.recv()
        pipe.send(getattr(rank, method)(*arguments))


def _count_wakeups(who: int) -> int:
    return resource.getrusage(who).ru_nvcsw
