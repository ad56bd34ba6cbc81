"""Confines processes to CPU cores for a part of the benchmark."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def reserve_core(owners: Collection[int], others: Collection[int]) -> Iterator[None]:
    """Run the processes ``owners`` on one core, and keep ``others`` off it unless it is the only one."""
    cores = os.sched_getaffinity(0)
    reserved = {max(cores)}
    original: dict[int, set[int]] = {}
    try:
        for pids, allowed in ((owners, reserved), (others, (cores - reserved) or cores)):
            for thread in _list_threads(pids):
                with suppress(ProcessLookupError):
                    original[thread] = os.sched_getaffinity(thread)
                    os.sched_setaffinity(thread, allowed)
        yield
    finally:
        for thread in _list_threads([*owners, *others]):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(thread, original.get(thread, cores))


def _list_threads(pids: Iterable[int]) -> list[int]:
    threads: list[int] = []
    for pid in pids:
        threads += [int(task.name) for task in Path(f"/proc/{pid}/task").glob("*")]
    return threads
