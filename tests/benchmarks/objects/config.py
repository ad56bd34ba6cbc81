"""Options of ``python -m tests.benchmarks objects``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.common.values import parse_size
from kvferry.config import Common
from kvferry.config.common import object_url_option

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchObjectsConfig(Common):
    """Compare the object tier's upload and restore rates with plain concurrent PUTs. The test objects are removed afterwards."""

    object_url: str = object_url_option()
    total: int = _workload(256 << 20, "Bytes to upload and restore per round.", parse_size)
    rounds: int = _workload(3, "Number of rounds for each block size.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
