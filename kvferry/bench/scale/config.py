"""Options of ``kvferry bench scale``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.common.values import list_of, parse_count, parse_size
from kvferry.config import Common

_workload = partial(option, group="workload", positive=True)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchScaleConfig(Common):
    """Measure a store's operations and stalls at several sizes, and project them to 1 TB. Needs memory for two stores."""

    sizes: tuple[int, ...] = _workload(
        (64 << 20, 1 << 30, 8 << 30), "Sizes of the stores that have blocks of 256 KiB.", list_of(parse_size)
    )
    blocks: tuple[int, ...] = _workload(
        (1 << 18, 1 << 22), "Numbers of blocks in the stores that have blocks of 64 bytes.", list_of(parse_count)
    )
    rounds: int = _workload(5, "How often each short operation is repeated.")
    json: bool = option(False, "Print the results as JSON.", group="output")
