"""Options of ``python -m tests.benchmarks weights``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvferry.common.options import option
from kvferry.config import Common, PathPolicy

_workload = partial(option, group="workload")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchWeightsConfig(Common):
    """Compare fetching a state dict from another process with torch.distributed's broadcast over gloo, on loopback."""

    layers: int = _workload(16, "Number of Llama-shaped bfloat16 layers, each with 9 tensors and 26 MiB.", positive=True)
    path: PathPolicy = _workload(
        PathPolicy.TCP, "Data path between the sidecars. gloo always uses TCP.", PathPolicy.parse, metavar="POLICY"
    )
    rounds: int = _workload(5, "Number of rounds after the warm-up. Each method runs once per round.", positive=True)
    json: bool = option(False, "Print the results as JSON.", group="output")
