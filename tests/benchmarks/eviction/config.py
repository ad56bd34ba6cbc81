"""Options of ``python -m tests.benchmarks eviction``."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from functools import partial
from pathlib import Path

from kvferry.common.options import option
from kvferry.common.values import parse_duration, size_list
from kvferry.config import Common

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchEvictionConfig(Common):
    """Replay a request trace and compare the hit ratios of the eviction policies."""

    trace: Path = _workload(
        MISSING,
        "Trace in Mooncake's JSON Lines format (timestamp, hash_ids), plain or compressed with gzip, bzip2 or xz.",
        metavar="FILE",
    )
    blocks: tuple[int, ...] = _workload(
        (1000, 3000, 10_000, 30_000), "Pool sizes in blocks. 1k means 1024.", size_list, metavar="N", positive=True
    )
    ttl: float = _workload(
        600.0,
        "Time after its last use at which the ttl policy evicts a block.",
        partial(parse_duration, allow_infinite=True),
        metavar="DURATION",
    )
    json: bool = option(False, "Print the results as JSON.", group="output")
