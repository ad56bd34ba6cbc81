"""Options of ``python -m tests.benchmarks store``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial

from kvferry.common.options import option, some_of
from kvferry.common.values import parse_size, size_list
from kvferry.config.rdma import RdmaOptions
from kvferry.types import Path

_workload = partial(option, group="workload")


class Peer(Enum):
    MOONCAKE = "mooncake"
    MOONCAKE_LOCAL = "mooncake-local"
    REDIS = "redis"
    KVFERRY_MOONCAKE = "kvferry-mooncake"
    KVFERRY_MOONCAKE_PEER = "kvferry-mooncake-peer"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchStoreConfig(RdmaOptions):
    """Measure batch put and get through kvferry.Client and other stores on this host, or reads from a second sidecar."""

    against: tuple[Peer, ...] = _workload(
        (),
        "Stores to compare with. mooncake: its segment is in another process, over TCP. mooncake-local: its segment is in the "
        "calling process. redis: over a Unix socket. kvferry-mooncake: Mooncake's calls, served by a kvferry sidecar. "
        "kvferry-mooncake-peer: the same, but each get fetches its values from another pool of that sidecar.",
        some_of(*Peer),
    )
    sizes: tuple[int, ...] = _workload((64 << 10, 1 << 20), "Block sizes.", size_list, positive=True)
    batch: int = _workload(128, "Blocks per call. The default is that of SGLang's HiCache.", positive=True)
    total: int = _workload(256 << 20, "Bytes to put and get per round, rounded up to whole batches.", parse_size, positive=True)
    rounds: int = _workload(5, "Number of rounds after the warm-up. Each store runs once per round.", positive=True)
    all_calls: bool = _workload(False, "Also time Mooncake's lookups, its calls for single keys, and its removals.")
    paths: tuple[Path, ...] = _workload(
        (),
        "Instead of puts and gets, read prefixes from a second sidecar's store over these data paths, beside a plain socket.",
        some_of(Path.SHM, Path.TCP, Path.RDMA),
    )
    totals: tuple[int, ...] = _workload(
        (2 << 20, 8 << 20, 32 << 20, 128 << 20),
        "Bytes per prefix with --paths, rounded up to whole blocks. The run needs about six times their sum in memory.",
        size_list,
        positive=True,
    )
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        if self.paths:
            yield from self._ignored("with --paths", "against", "batch", "total", "all_calls")
        else:
            yield from self._ignored("without --paths", "totals")
        if Path.RDMA not in self.paths:
            yield from self._ignored("without --paths rdma", *self.get_rdma_options())
