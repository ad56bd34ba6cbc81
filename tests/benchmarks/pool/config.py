"""Options of ``python -m tests.benchmarks pool``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.common.values import parse_count, parse_enum
from kvferry.config import Common, DaemonConfig
from kvferry.types import Eviction

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchPoolConfig(Common):
    """Turn over a sidecar's store of many tiny blocks, and measure its stalls, its heap and its time per agent turn."""

    blocks: int = _workload(1 << 22, "Blocks in the pool.", parse_count, positive=True)
    turnovers: float = _workload(1.0, "How often the blocks are replaced once the pool is full.", positive=True)
    new_blocks: int = _workload(512, "Mean number of blocks that a request adds to its conversation.", parse_count, positive=True)
    eviction: Eviction = _workload(
        DaemonConfig().eviction, "Eviction policy.", partial(parse_enum, members=Eviction), metavar="POLICY"
    )
    json: bool = option(False, "Print the results as JSON.", group="output")
