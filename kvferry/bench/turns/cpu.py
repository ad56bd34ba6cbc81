"""Measures the CPU time of a setup's processes, by the part that each plays."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

_CPUCLOCK_SCHED = 2


def find_parts(roots: Mapping[str, int]) -> dict[int, str]:
    """Return the part, such as ``decode-0 sidecar``, of each process under ``roots``, which maps roles to process IDs."""
    children: dict[int, list[int]] = defaultdict(list)
    commands: dict[int, str] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has just exited.
            parent = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])
            commands[int(process.name)] = (process / "cmdline").read_text(errors="replace")
            children[parent].append(int(process.name))
    parts = {}
    for role, root in roots.items():
        parts[root] = role if role == "router" else f"{role} api"
        pending = list(children[root])
        while pending:
            pid = pending.pop()
            parts[pid] = role if role == "router" else f"{role} {_classify_child(commands[pid])}"
            pending += children[pid]
    return parts


def read_cpu_by_part(parts: Mapping[int, str]) -> dict[str, float]:
    """Return the user and kernel seconds so far. The clocks of clock_getcpuclockid(3) are exact, whereas /proc counts ticks."""
    seconds = dict.fromkeys(parts.values(), 0.0)
    for pid, part in parts.items():
        with contextlib.suppress(OSError):  # A helper of the engine's start-up has exited.
            seconds[part] += time.clock_gettime(~pid << 3 | _CPUCLOCK_SCHED)
    return seconds


def _classify_child(command: str) -> str:
    arguments = command.split("\0")
    if "daemon" in arguments:
        return "sidecar"
    title = arguments[0].lower().partition("::")[2]
    return "api" if "apiserver" in title or "tokenizer" in title else "core"
