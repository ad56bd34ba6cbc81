"""Options of ``python -m tests.benchmarks fleet``."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common.options import option
from kvferry.common.values import parse_duration
from kvferry.config import Common


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchFleetConfig(Common):
    """Measure a router's memory, CPU time and stalls over mock TP8 instances with stores. Needs redis-server."""

    instances: int = option(200, "Number of instances.", group="workload", positive=True, variable="BENCH_INSTANCES")
    cache_tokens: int = option(1_000_000, "Tokens in each engine's cache.", group="workload", positive=True)
    open_streams: int = option(200, "Streams with a 400 KB body whose memory is measured.", group="workload", positive=True)
    other_blocks: int = option(1_000_000, "Blocks in Redis while it forgets a store.", group="workload", positive=True)
    duration: float = option(10.0, "How long to measure the idle CPU time, and then stalls.", parse_duration, group="workload")
    json: bool = option(False, "Print the results as JSON.", group="output")
