"""Options of ``python -m tests.benchmarks dashboard``."""

from __future__ import annotations

from dataclasses import dataclass

from kvferry.common.options import option
from kvferry.common.values import parse_duration
from kvferry.config import Common


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchDashboardConfig(Common):
    """Measure the dashboard's first paint, update size and router CPU time on a simulated cluster. Needs Chromium."""

    nodes: int = option(64, "Number of sidecars.", group="workload", positive=True, variable="BENCH_NODES")
    blocks: int = option(1_000_000, "Cached blocks over all sidecars.", group="workload", positive=True, variable="BENCH_BLOCKS")
    duration: float = option(30.0, "How long to measure CPU time, with and without a page.", parse_duration, group="workload")
    json: bool = option(False, "Print the results as JSON.", group="output")
