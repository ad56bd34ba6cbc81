"""Options of ``python -m tests.benchmarks index``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.common.values import list_of, parse_count, parse_enum
from kvferry.config import Common, DaemonConfig
from kvferry.types import Eviction

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchIndexConfig(Common):
    """Measure a sidecar's CPU time to store a prompt and to serve a hit, with the vLLM connector's store code and no model."""

    tp_sizes: tuple[int, ...] = _workload(
        (1, 8), "Tensor-parallel sizes, each with its own sidecar.", list_of(parse_count), metavar="N", positive=True
    )
    evictions: tuple[Eviction, ...] = _workload(
        (DaemonConfig().eviction,),
        "Eviction policies to compare at each size.",
        list_of(partial(parse_enum, members=Eviction)),
        metavar="POLICY",
    )
    tokens: int = _workload(32768, "Tokens per prompt, rounded up to whole blocks.", parse_count, positive=True)
    block_tokens: int = _workload(16, "Tokens per KV block.", positive=True)
    chunk_tokens: int = _workload(8192, "Tokens that an engine step computes.", parse_count, positive=True)
    rounds: int = _workload(21, "Number of prompts after the warm-up. The results are medians.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
