"""Schedules faults. The plan depends only on the random generator, so a seed replays a run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from random import Random


class Kind(Enum):
    KILL = "kill"
    """SIGKILL; the supervisor starts the process again"""
    STOP = "stop"
    """SIGSTOP, and SIGCONT after ``seconds``"""
    CUT = "cut"
    """``share`` of the process's connections are shut down"""
    FILL = "fill"
    """the node's KV cache is exhausted for ``seconds``"""


@dataclass(frozen=True, slots=True)
class Fault:
    """``at``: seconds after the begin; ``process``: for example decode-0-daemon, or router, which is only killed."""

    at: float
    kind: Kind
    process: str
    seconds: float = 0.0
    share: float = 0.0

    def __str__(self) -> str:
        lasting = f" for {self.seconds:g} s" if self.seconds else ""
        return f"{self.at:6.1f} s  {self.kind.value} {self.process}{lasting}" + (f" ({self.share:.0%})" if self.share else "")


_WEIGHTS = {Kind.KILL: 5, Kind.STOP: 4, Kind.CUT: 3, Kind.FILL: 1}
_PAUSES = (0.5, 7.0)
# Shorter than any peer timeout, about as long as one, and longer than the request deadline.
_STOPS = (0.3, 2.0, 6.0, 8.0, 15.0)
_VLLM_RESTART_SECONDS = 60.0


def plan(rng: Random, seconds: float, nodes: Sequence[str]) -> Iterator[Fault]:
    """Faults of all kinds at uneven distances, for ``seconds``. Only nodes named decode… have a pool to be filled."""
    at = rng.uniform(*_PAUSES)
    while at < seconds:
        kind = rng.choices(list(_WEIGHTS), weights=list(_WEIGHTS.values()))[0]
        node = rng.choice([node for node in nodes if kind is not Kind.FILL or node.startswith("decode")])
        match kind:
            case Kind.KILL:
                yield Fault(
                    at, kind, rng.choice((*(f"{node}-{part}" for part in ("daemon", "worker") for _ in range(5)), "router"))
                )
            case Kind.STOP:
                yield Fault(at, kind, f"{node}-{rng.choice(('daemon', 'worker'))}", seconds=rng.choice(_STOPS))
            case Kind.CUT:
                yield Fault(at, kind, f"{node}-{rng.choice(('daemon', 'worker'))}", share=rng.choice((0.3, 1.0)))
            case Kind.FILL:
                yield Fault(at, kind, f"{node}-daemon", seconds=rng.choice((1.0, 5.0)))
        at += rng.uniform(*_PAUSES)


def adapt_to_vllm(faults: Iterable[Fault]) -> Iterator[Fault]:
    """Retarget the faults of workers.

    vLLM restarts slowly, so kills that closely follow the kill of an engine hit the sidecar instead. Cuts hit the API server,
    because vLLM does not tolerate message loss between its own processes.
    """
    next_kill = 0.0
    for fault in faults:
        node, _, part = fault.process.rpartition("-")
        if part == "worker" and fault.kind is Kind.CUT:
            part = "vllm"
        elif part == "worker" and fault.kind is Kind.KILL:
            part, next_kill = ("daemon", next_kill) if fault.at < next_kill else (part, fault.at + _VLLM_RESTART_SECONDS)
        yield replace(fault, process=f"{node}-{part}") if node else fault
