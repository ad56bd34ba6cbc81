"""Options of ``kvferry bench collective``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path

from kvferry.common import values
from kvferry.common.options import option, some_of
from kvferry.config import Common, PathPolicy
from kvferry.types import Path as DataPath

_workload = partial(option, group="workload")
_moe = partial(option, group="MoE dispatch and combine")
_kv = partial(option, group="KV traffic")
_output = partial(option, group="output")
_NETWORK_PATHS = PathPolicy((DataPath.RDMA, DataPath.TCP))


class Collective(Enum):
    ALL_REDUCE = "all-reduce"
    ALL_GATHER = "all-gather"
    ALL_TO_ALL = "all-to-all"
    MOE_DISPATCH = "moe-dispatch"
    MOE_COMBINE = "moe-combine"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchCollectiveConfig(Common):
    """Measure and verify collectives, and find slow ranks. Start it with torchrun --no-python. The NCCL backend is untested."""

    collectives: tuple[Collective, ...] = _workload(tuple(Collective), "Collectives to measure.", some_of(*Collective))
    sizes: tuple[int, ...] = _workload(
        (1 << 10, 16 << 10, 256 << 10, 4 << 20, 16 << 20),
        "Buffer sizes per rank. For all-gather, the size of the result.",
        values.size_list,
        variable="COLLECTIVE_SIZES",
        positive=True,
    )
    backend: str = _workload(
        "auto", "auto selects nccl if there is a GPU.", variable="COLLECTIVE_BACKEND", choices=("auto", "gloo", "nccl")
    )
    dtype: str = _workload("float32", "Element type.", values.parse_dtype, variable="COLLECTIVE_DTYPE")
    iterations: int = _workload(20, "Timed iterations per size.", aliases=("--iters",), positive=True)
    warmup_iterations: int = _workload(2, "Untimed iterations per size.")
    probe_bytes: int = _workload(16 << 20, "Size of the messages that find slow ranks. 0 skips the search.", values.parse_size)
    timeout: float = _workload(
        300.0, "Time limit of one operation.", values.parse_duration, variable="COLLECTIVE_TIMEOUT", positive=True
    )
    experts: int = _moe(256, "Number of experts, divided evenly among the ranks.", positive=True)
    top_k: int = _moe(8, "Number of experts per token.", positive=True)
    hidden_size: int = _moe(7168, "Elements per token.", positive=True)
    skew: float = _moe(1.0, "Zipf exponent of the experts' popularity. 0 is uniform.")
    with_kv_traffic: bool = _kv(False, "Measure again while a sidecar for each rank hands KV to the next node without pause.")
    kv_rates: tuple[int, ...] = _kv(
        (0,),
        "Values of each sidecar's --max-send-rate to compare, such as off,100Gbit.",
        values.list_of(values.parse_rate),
        metavar="RATE",
        default_text="off",
    )
    kv_bytes: int = _kv(32 << 20, "Size of a hand-off. Each rank keeps two in flight.", values.parse_size, positive=True)
    kv_path: PathPolicy = _kv(_NETWORK_PATHS, "Data path between the sidecars.", PathPolicy.parse, metavar="POLICY")
    kv_interface: str = _kv(
        "", "Interface on which the sidecars listen. By default, GLOO_SOCKET_IFNAME or the route to MASTER_ADDR.", metavar="NAME"
    )
    kv_config: Path | None = _kv(None, "TOML file of further sidecar options, such as rdma-service-level.", metavar="FILE")
    json: bool = _output(False, "Print the results as JSON.")
    plot: Path | None = _output(None, "Write a chart to this .png, .svg or .pdf file on rank 0.", metavar="FILE")

    def warnings(self) -> Iterator[str]:
        if not self.with_kv_traffic:
            yield from self._ignored("without --with-kv-traffic", "kv_rates", "kv_bytes", "kv_path", "kv_interface", "kv_config")
