"""Options of ``kvferry bench router``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.config import Common

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchRouterConfig(Common):
    """Measure the router's prefix hit ratio and CPU time over mock vLLM engines, and its cost with a large fleet."""

    vllm_router: str = option(
        "", "Name or path of a vllm-router executable to compare with.", group="comparison", metavar="COMMAND"
    )
    rounds: int = _workload(3, "Number of rounds. Each has its own seed, and each router runs once per round.", positive=True)
    chats: int = _workload(128, "Multi-turn chats per round.", positive=True)
    streams: int = _workload(64, "Concurrent streams for measuring the CPU time per token.", positive=True)
    output_tokens: int = _workload(128, "Tokens per stream. At least 2.")
    long_tokens: int = _workload(128_000, "Tokens of the long conversation, at most 1,000,000, or 0 to skip that measurement.")
    instances: int = _workload(2000, "Size of the large fleet. At least 2, or 0 to skip that measurement.")
    decisions: int = _workload(
        5000, "Routing decisions to time per placement, with 64 instances and the large fleet.", positive=True
    )
    only_decisions: bool = _workload(False, "Skip all other measurements.")
    json: bool = option(False, "Print the results as JSON.", group="output")
