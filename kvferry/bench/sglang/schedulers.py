"""Measures the CPU time of the threads that run SGLang's schedulers, which also launch every kernel."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from rich.console import Console


@dataclass(frozen=True, slots=True)
class ThreadSeconds:
    prefill: float
    decode: float


def read_thread_seconds(pids: Mapping[str, int]) -> ThreadSeconds:
    """Return the CPU time so far of the schedulers in the process groups ``pids``, whose names start with their role."""
    roles = {pid: name.partition("-")[0] for name, pid in pids.items()}
    seconds = {"prefill": 0.0, "decode": 0.0}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has just exited.
            if (role := roles.get(os.getpgid(int(process.name)))) in seconds and "::sched" in (process / "comm").read_text():
                seconds[role] += int((process / "schedstat").read_text().split()[0]) / 1e9  # That is only the main thread's.
    return ThreadSeconds(**seconds)


def summarize_threads(samples: Sequence[tuple[ThreadSeconds, ThreadSeconds]], prompts: int, output_tokens: int) -> ThreadSeconds:
    """Return the medians of rounds with these samples before and after: per request for prefill, and per token for decode."""
    return ThreadSeconds(
        median(after.prefill - before.prefill for before, after in samples) / prompts,
        median(after.decode - before.decode for before, after in samples) / (prompts * output_tokens),
    )


def show_threads(found: Mapping[str, ThreadSeconds]) -> None:
    console = Console()
    console.print("Median CPU time of the scheduler threads:")
    for name, each in found.items():
        console.print(f"  {name}: {each.prefill * 1e3:.1f} ms per prefill, {each.decode * 1e3:.2f} ms per decoded token")
