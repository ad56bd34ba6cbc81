"""Options of ``kvferry bench handoff``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial

from kvferry.bench.transfer.config import BenchPeer
from kvferry.config.rdma import RdmaOptions
from kvferry.options import option, some_of
from kvferry.types import Path, Verify
from kvferry.values import parse_duration, size_list

__all__ = ["BenchHandoffConfig", "BenchModel", "BenchPath"]

_workload = partial(option, group="workload")


class BenchModel(Enum):
    """The model whose KV geometry one rank has."""

    LLAMA = "llama-70b-tp8"
    DEEPSEEK = "deepseek-mla"


class BenchPath(Enum):
    """A data path, or the RDMA path over a provider that moves no payload."""

    SHM = "shm"
    TCP = "tcp"
    RDMA = "rdma"
    NOOP = "noop"

    @property
    def data_path(self) -> Path:
        """The path that the sidecars connect by."""
        return Path.TCP if self is BenchPath.NOOP else Path(self.value)


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchHandoffConfig(RdmaOptions):
    """Measure hand-offs between two engine ranks and their sidecars on this host, and compare them with raw transfers."""

    models: tuple[BenchModel, ...] = _workload(
        tuple(BenchModel), "KV geometries: 80 layers of 8 KiB pages, or 61 layers of 72 KiB pages.", some_of(*BenchModel)
    )
    totals: tuple[int, ...] = _workload(
        (64 << 20, 256 << 20, 1 << 30),
        "Bytes per hand-off, rounded up to whole blocks. The two pools together take four times the largest.",
        size_list,
        positive=True,
    )
    rounds: int = _workload(5, "Number of rounds. Each contender runs every measurement once per round.", positive=True)
    compute_ms: float = _workload(
        1.0, "Simulated compute time per layer of a layer-wise hand-off, in milliseconds.", partial(parse_duration, unit="ms")
    )
    paths: tuple[BenchPath, ...] = option(
        (BenchPath.SHM, BenchPath.TCP, BenchPath.NOOP),
        "Data paths. noop runs the RDMA path without a device or payload, and measures only the software ceiling.",
        some_of(*BenchPath),
        group="transport",
    )
    verify: Verify = option(Verify.SAMPLED, "The sidecars' --verify. The targets apply to the default.", group="transport")
    peer: tuple[BenchPeer, ...] = option((), "Other libraries to run on the same pools.", some_of(*BenchPeer), group="comparison")
    json: bool = option(False, "Print the results as JSON.", group="output")

    def warnings(self) -> Iterator[str]:
        if BenchPath.RDMA not in self.paths:
            yield from self._ignored("without --paths rdma", *self.get_rdma_options())
        if set(self.paths) <= {BenchPath.NOOP, BenchPath.RDMA}:
            yield from self._ignored("without --paths shm or tcp", "peer")
        elif BenchPeer.MOONCAKE in self.peer and BenchPath.TCP not in self.paths:
            yield "--peer mooncake has no effect without --paths tcp"
