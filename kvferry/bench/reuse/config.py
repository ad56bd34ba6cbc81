"""Options of ``kvferry bench reuse``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.config import UpConfig
from kvferry.options import option
from kvferry.values import list_of, parse_count, parse_port

__all__ = ["BenchReuseConfig"]

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchReuseConfig(UpConfig):
    """Measure the time to first token of a chat's second turn, with its prefix read from a peer and with it recomputed."""

    prefill: int = option(2, "Number of prefill instances, each with its own daemon. At least 2.", group="cluster")
    port: int = option(0, "Port of the HTTP API. 0 selects a free port.", parse_port, group="HTTP server")
    tokens: tuple[int, ...] = _workload(
        (128, 512, 1024), "Prompt lengths of the first turn, in tokens.", list_of(parse_count), metavar="N", positive=True
    )
    rounds: int = _workload(5, "Number of chats per prompt length. The results are medians.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
