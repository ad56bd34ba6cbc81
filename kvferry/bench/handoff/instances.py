"""Starts a prefill and a decode instance, each an engine rank and its sidecar, and times hand-offs between them."""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path

from kvferry.bench.handoff.config import BenchHandoffConfig, BenchPath
from kvferry.bench.handoff.engine import Rank, run_engine
from kvferry.bench.handoff.pools import BlockTables
from kvferry.bench.handoff.sidecar import Counters, run_sidecar
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.transfer.memory import Region, WrongBytesError
from kvferry.bench.transfer.processes import Children, PairError
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.layout import Layout
from kvferry.types import RequestId, Role

__all__ = ["Dispatch", "Instances", "Sample"]

_ROLES = (Role.PREFILL, Role.DECODE)
# Stands for the prefill during which concurrent dispatch sets up the hand-off.
_PREFILL_SECONDS = 0.05
# Lets the hand-off's report return through both sidecars, so that its CPU time is counted.
_SETTLE_SECONDS = 0.005


class Dispatch(Enum):
    """When the decode engine requests the KV."""

    SEQUENTIAL = "sequential"
    """After the prefill. Timing starts with the request, so it includes every RPC."""
    CONCURRENT = "concurrent"
    """During the prefill, whose layers become ready all at once. Timing starts then."""
    LAYERWISE = "layerwise"
    """During the prefill, whose layers become ready one by one. Timing starts with the last."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One hand-off, in seconds. CPU and GIL times are those of the sending and the receiving sidecar, from start to end."""

    seconds: float
    notify_seconds: float
    cpu_seconds: tuple[float, ...]
    gil_seconds: tuple[float, ...]


class Instances(Children):
    """Four processes, with their sockets and logs in ``directory``. Raises PairError if one fails."""

    def __init__(self, config: BenchHandoffConfig, path: BenchPath, layout: Layout, directory: Path) -> None:
        super().__init__()
        self._layer_seconds = config.compute_ms / 1e3
        self._path = path
        self._layout = layout
        self._numbers = itertools.count()
        self.ports = find_ports(path.data_path, (), config.rdma)
        host = self.ports[1].host if self.ports else "127.0.0.1"
        sidecar = DaemonConfig(
            path=PathPolicy((path.data_path,)),
            pool_bytes=layout.pool_bytes,
            verify=config.verify,
            data_listen=f"[{host}]:0" if ":" in host else f"{host}:0",
            **config.get_rdma_options(),
        )
        self._sidecars = [self.start(run_sidecar, replace(sidecar, socket_dir=directory / role.value), path) for role in _ROLES]
        self._prefill, self._decode = (self.start(run_engine, directory / role.value, role, layout) for role in _ROLES)
        try:
            self._read_counters()
            (self._address, source_fd), (_, target_fd) = (engine.ask((Rank.locate,)) for engine in (self._prefill, self._decode))
        except PairError:
            self.close()
            raise
        self.source = Region.of(self._prefill.pid, source_fd, layout.pool_bytes)
        self.target = Region.of(self._decode.pid, target_fd, layout.pool_bytes)

    def hand_off(self, tables: BlockTables, dispatch: Dispatch) -> Sample:
        """Run one hand-off. Raises WrongBytesError if the no-op provider did not get work requests for all of it."""
        name = RequestId(f"bench-{next(self._numbers)}")
        load = (Rank.load, name, tuple(tables.target.tolist()), self._address, dispatch is not Dispatch.SEQUENTIAL)
        before = self._read_counters()
        self._prefill.ask((Rank.begin_prefill, name, tuple(tables.source.tolist())))
        if dispatch is Dispatch.SEQUENTIAL:
            self._prefill.ask((Rank.compute, 0.0))
            started, notified = self._decode.ask(load)
        else:
            self._decode.orders.send(load)
            time.sleep(_PREFILL_SECONDS)
            self._prefill.orders.send((Rank.compute, self._layer_seconds if dispatch is Dispatch.LAYERWISE else 0.0))
            _, notified = self._decode.answer()
            started = self._prefill.answer()
        self._prefill.ask((Rank.wait_until_sent, name))
        time.sleep(_SETTLE_SECONDS)
        after = self._read_counters()
        posted, expected = after[0].posted_bytes - before[0].posted_bytes, len(tables.source) * self._layout.block_bytes
        if self._path is BenchPath.NOOP and posted != expected:
            raise WrongBytesError(f"work requests were posted for {posted} of {expected} bytes")
        return Sample(
            notified - started,
            notified - after[1].last_arrival,
            tuple(new.cpu_seconds - old.cpu_seconds for old, new in zip(before, after, strict=True)),
            tuple(new.gil_seconds - old.gil_seconds for old, new in zip(before, after, strict=True)),
        )

    def _read_counters(self) -> list[Counters]:
        return [sidecar.ask(True) for sidecar in self._sidecars]
