"""Options of ``python -m tests.benchmarks security``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.config import Common

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchSecurityConfig(Common):
    """Measure TTFT and hand-off throughput of a plaintext cluster and of one with mTLS, HTTPS and API keys, side by side."""

    path: str = _workload("tcp", "Data path of the hand-offs.", choices=("tcp", "shm"), variable="BENCH_SECURITY_PATH")
    tokens: int = _workload(1024, "Prompt length for the throughput. A token has 128 KiB of KV.", positive=True)
    requests: int = _workload(50, "Long requests per cluster and round. TTFT uses four times as many short ones.", positive=True)
    rounds: int = _workload(4, "Number of times that both clusters are started afresh.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
