"""Options of ``kvferry bench handoff``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path as FilePath

from kvferry.bench.transfer.config import BenchPeer
from kvferry.common.options import option, some_of
from kvferry.common.values import file_path, parse_duration, parse_size, size_list
from kvferry.config.rdma import RdmaOptions
from kvferry.types import DevicePath, Path, Verify

_workload = partial(option, group="workload")


class BenchModel(Enum):
    """The model whose KV geometry one rank has."""

    LLAMA = "llama-70b-tp8"
    DEEPSEEK = "deepseek-mla"
    DEEPSEEK_H100 = "deepseek-mla-h100"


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


_DIRECT_PATHS = {DevicePath.RDMA: (BenchPath.NOOP,), DevicePath.NIXL: (BenchPath.SHM, BenchPath.TCP)}


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class BenchHandoffConfig(RdmaOptions):
    """Measure hand-offs between engine ranks and their sidecars on this host, beside raw transfers, NIXL or another checkout."""

    models: tuple[BenchModel, ...] = _workload(
        tuple(BenchModel),
        "KV geometries of a rank: 80 layers of 8 KiB pages, or 61 layers of 72 KiB or 18 KiB pages.",
        some_of(*BenchModel),
    )
    totals: tuple[int, ...] = _workload(
        (1, 1280 << 10, 4 << 20, 64 << 20, 256 << 20, 1 << 30),
        "Bytes per hand-off over all ranks, rounded up to whole blocks, so 1 measures the fixed cost. The pools take four times "
        "the largest, and more with --staged or --baseline.",
        size_list,
        positive=True,
    )
    ranks: int = _workload(1, "Tensor-parallel size. Each side has this many rank processes and one sidecar.", positive=True)
    staged: bool = _workload(False, "Also measure hand-offs through a staging pool, as from a GPU.")
    staged_only: bool = _workload(
        False, "Like --staged, but leave out the KV caches in the sidecars' arenas, which saves memory."
    )
    device_path: tuple[DevicePath, ...] = _workload(
        (),
        "Also measure hand-offs between device caches by these paths. staged is the same as --staged. rdma runs on --paths noop, "
        "and nixl on shm and tcp, with the UCX settings of --peer nixl-tuned.",
        some_of(DevicePath.STAGED, *_DIRECT_PATHS),
    )
    staging_bytes: int = _workload(2 << 30, "Maximum size of each rank's staging pool.", parse_size, positive=True)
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
    verify: Verify = option(Verify.SAMPLED, "The sidecars' --verify.", group="transport")
    peer: tuple[BenchPeer, ...] = option(
        (),
        "Other libraries to run on the same pools. nixl-tuned runs whole hand-offs as well as raw transfers.",
        some_of(*BenchPeer),
        group="comparison",
    )
    baseline: FilePath | None = option(
        None,
        "Another checkout of kvferry, with its native core built, to run in turn with this one.",
        file_path,
        group="comparison",
        metavar="DIR",
    )
    json: bool = option(False, "Print the results as JSON.", group="output")

    @property
    def staging_modes(self) -> tuple[bool, ...]:
        """Whether each variant to measure is staged."""
        if self.staged_only:
            return (True,)
        return (False, True) if self.staged or DevicePath.STAGED in self.device_path else (False,)

    def list_direct_paths(self, path: BenchPath) -> list[DevicePath]:
        """Return the direct device paths to measure on ``path``."""
        return [each for each, paths in _DIRECT_PATHS.items() if each in self.device_path and path in paths]

    def warnings(self) -> Iterator[str]:
        if not (any(self.staging_modes) or self.device_path):
            yield from self._ignored("without --staged", "staging_bytes")
        for each, paths in _DIRECT_PATHS.items():
            if each in self.device_path and not set(paths) & set(self.paths):
                yield f"--device-path {each.value} has no effect without --paths {' or '.join(path.value for path in paths)}"
        if self.ranks > 1 and set(self.peer) - {BenchPeer.NIXL_TUNED}:
            yield "a --peer other than nixl-tuned has no effect with several --ranks"
        if BenchPath.RDMA not in self.paths:
            yield from self._ignored("without --paths rdma", *self.get_rdma_options())
        if set(self.paths) <= {BenchPath.NOOP, BenchPath.RDMA}:
            yield from self._ignored("without --paths shm or tcp", "peer")
        elif BenchPeer.MOONCAKE in self.peer and BenchPath.TCP not in self.paths:
            yield "--peer mooncake has no effect without --paths tcp"
