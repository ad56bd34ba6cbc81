"""Options of ``python -m tests.benchmarks disk``."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from functools import partial
from pathlib import Path

from kvferry.common.options import option
from kvferry.common.values import parse_size
from kvferry.config import Common

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchDiskConfig(Common):
    """Compare the read and write throughput of a sidecar's disk tier with raw direct I/O on the same disk."""

    disk_dir: Path = _workload(MISSING, "Directory on the disk to measure. The test files are removed afterwards.", metavar="DIR")
    total: int = _workload(256 << 20, "Bytes to write and read per round.", parse_size)
    rounds: int = _workload(
        5, "Number of rounds after the warm-up. Raw I/O and the disk tier each run once per round.", positive=True
    )
    index_blocks: int = _workload(0, "Also measure the memory and start-up time of an index with this many blocks.")
    json: bool = option(False, "Print the results as JSON.", group="output")
