"""Options of ``kvferry bench transfer``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path

from kvferry.common.options import option, some_of
from kvferry.common.values import name_list, parse_size, size_list
from kvferry.config.rdma import RdmaOptions
from kvferry.types import Path as DataPath

_workload = partial(option, group="workload")
_transport = partial(option, group="transport")
_comparison = partial(option, group="comparison")


class BenchPeer(Enum):
    """A third-party transfer library to compare with."""

    NIXL = "nixl"
    NIXL_TUNED = "nixl-tuned"
    MOONCAKE = "mooncake"


class BenchPattern(Enum):
    """An access pattern: where the pages of a transfer are."""

    SCATTERED = "scattered"
    CONTIGUOUS = "contiguous"


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchConfig(RdmaOptions):
    """Measure the throughput, latency and CPU cost of page transfers between two processes on this host."""

    sizes: tuple[int, ...] = _workload((4096, 65536, 1 << 20), "Page sizes.", size_list, positive=True)
    total: int = _workload(64 << 20, "Bytes per transfer. Must be a multiple of every page size.", parse_size, positive=True)
    rounds: int = _workload(5, "Number of rounds. Each contender runs every measurement once per round.", positive=True)
    patterns: tuple[BenchPattern, ...] = _workload(
        (BenchPattern.SCATTERED,),
        "Access patterns. scattered: random pages in one batch. contiguous: adjacent pages.",
        some_of(*BenchPattern),
    )
    paths: tuple[DataPath, ...] = _transport(
        (DataPath.SHM, DataPath.TCP), "Data paths to measure.", some_of(DataPath.SHM, DataPath.TCP, DataPath.RDMA)
    )
    threads: int = _transport(0, "Number of kvferry copy threads on the shm path. 0 uses one per core, up to 4.")
    streams: int = _transport(2, "TCP connections or RDMA queue pairs for kvferry, the baseline and perftest.", positive=True)
    sweep: bool = _transport(
        False,
        "Measure only kvferry, varying the streams and, on RDMA, the queue depth, chain length and MTU. "
        "Print the sidecar flags to use for each page size.",
    )
    devices: tuple[str, ...] = _transport(
        (),
        "RDMA devices of the initiator and the target. By default, two on one subnet or one in loopback.",
        name_list,
        metavar="NAME",
    )
    peer: tuple[BenchPeer, ...] = _comparison((), "Other libraries to run on the same workload.", some_of(*BenchPeer))
    limit: bool = _comparison(False, "Also measure plain memory copies and plain sockets.", aliases=("--baseline",))
    perftest: bool = _comparison(False, "Also run ib_write_bw at the same queue depth. Requires --paths rdma.")
    plot: Path | None = option(None, "Write a throughput chart to this .png, .svg or .pdf file.", group="output", metavar="FILE")
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        if self.sweep:
            yield from self._ignored("with --sweep", "peer", "limit", "perftest")
        if DataPath.RDMA not in self.paths:
            yield from self._ignored("without --paths rdma", "devices", *self.get_rdma_options())
        if DataPath.SHM not in self.paths:
            yield from self._ignored("without --paths shm", "threads")
        if set(self.paths) == {DataPath.RDMA}:
            yield from self._ignored("on the rdma path", "peer", "limit")
        elif BenchPeer.MOONCAKE in self.peer and DataPath.TCP not in self.paths:
            yield "--peer mooncake has no effect without --paths tcp"
