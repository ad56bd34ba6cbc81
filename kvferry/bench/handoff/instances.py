"""Starts a prefill and a decode instance, each of engine ranks and their sidecar, and measures hand-offs between them."""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from kvferry.bench.handoff.config import BenchHandoffConfig, BenchPath
from kvferry.bench.handoff.drivers.meter import sum_usage
from kvferry.bench.handoff.drivers.nixl_rank import list_variables
from kvferry.bench.handoff.drivers.rank import RankSpec, run_rank
from kvferry.bench.handoff.drivers.sidecar import Counters, run_sidecar
from kvferry.bench.handoff.pools import BlockTables, Pools
from kvferry.bench.handoff.ranks import RankGroup
from kvferry.bench.handoff.samples import SETTLE_SECONDS, Contender, Dispatch, Sample
from kvferry.bench.transfer.devices import find_ports
from kvferry.bench.transfer.memory import Region, WrongBytesError
from kvferry.bench.transfer.processes import Children
from kvferry.common.options import to_arguments
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.kvstore.arena import create_arena
from kvferry.layout import Layout
from kvferry.types import DevicePath, RequestId, Role

_ROLES = (Role.PREFILL, Role.DECODE)
# Stands for the prefill during which concurrent dispatch sets up the hand-off.
_PREFILL_SECONDS = 0.05
# Lets the work that follows a batch finish, such as its reports, so that it is counted.
_DRAIN_SECONDS = 0.11


class Instances(Children):
    """Both instances' processes, with their sockets and logs in ``directory``. Methods raise PairError if one fails.

    Attributes:
        caches: The KV cache of each prefill rank, and of each decode rank. Both are empty on the no-op path.
    """

    def __init__(
        self, config: BenchHandoffConfig, path: BenchPath, layout: Layout, directory: Path, contender: Contender
    ) -> None:
        super().__init__([directory / role.value for role in _ROLES])
        self.layout = layout
        self.ports = find_ports(path.data_path, (), config.rdma)
        self.caches: tuple[list[Region], list[Region]] = [], []
        self._layer_seconds = config.compute_ms / 1e3
        self._is_noop = path is BenchPath.NOOP
        self._staging_bytes = min(config.staging_bytes, layout.pool_bytes) if contender.has_device_cache else 0
        self._direct_path = contender.direct_path
        self._variables = list_variables(path.data_path) if contender.direct_path == DevicePath.NIXL.value else {}
        self._numbers = itertools.count()
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self._start_sidecars(config, path, directory)
            self._prefill, self._decode = (
                self._start_ranks(directory, role, caches) for role, caches in zip(_ROLES, self.caches, strict=True)
            )
            self._addresses = self._locate(self._prefill, self.caches[0])
            self._locate(self._decode, self.caches[1])
            on_failure.pop_all()
        self.pools = Pools(layout, *([cache.array for cache in caches] for caches in self.caches))

    def close(self) -> None:
        super().close()
        for caches in self.caches:
            while caches:
                os.close(caches.pop().fd)

    def measure(self, batch: Sequence[BlockTables], dispatch: Dispatch) -> Sample:
        """Run hand-offs one by one. Raises WrongBytesError if the no-op provider did not get work requests for all bytes."""
        ranks = RankGroup([*self._prefill.children, *self._decode.children])
        used = ranks.read_usage()
        before = self._read_counters()
        spans = [self.hand_off(tables, dispatch) for tables in batch]
        time.sleep(_DRAIN_SECONDS)
        after = self._read_counters()
        used = ranks.read_usage().since(used)
        posted = after[0].posted_bytes - before[0].posted_bytes
        expected = sum(len(tables.source) for tables in batch) * self.layout.block_bytes * self.layout.tp_size
        if self._is_noop and posted != expected:
            raise WrongBytesError(f"work requests were posted for {posted} of {expected} bytes")
        sidecars = [new.usage.since(old.usage) for old, new in zip(before, after, strict=True)]
        return Sample(
            tuple(notified - started for started, notified in spans),
            sum_usage([used, *sidecars]),
            tuple(usage.cpu_seconds for usage in sidecars),
            tuple(new.gil_seconds - old.gil_seconds for old, new in zip(before, after, strict=True)),
            None if self._direct_path == DevicePath.NIXL.value else spans[-1][1] - after[1].last_arrival,
        )

    def hand_off(self, tables: BlockTables, dispatch: Dispatch) -> tuple[float, float]:
        """Run one hand-off. Return when its timing starts, and when the last rank was notified."""
        name = RequestId(f"bench-{next(self._numbers)}")
        source, target = (tuple(table.tolist()) for table in tables)
        if dispatch is Dispatch.SEQUENTIAL:
            self._prefill.call("prefill", name, source)
            requested, notified = zip(*self._decode.call("load", name, target, self._addresses, False), strict=True)
            started = min(requested)
        else:
            self._prefill.call("begin_prefill", name, source)
            self._decode.send("load", name, target, self._addresses, True)
            time.sleep(_PREFILL_SECONDS)
            self._prefill.send("compute", name, self._layer_seconds if dispatch is Dispatch.LAYERWISE else 0.0)
            _, notified = zip(*self._decode.collect(), strict=True)
            started = min(self._prefill.collect())
        time.sleep(SETTLE_SECONDS)
        self._prefill.call("wait_until_sent")
        return started, max(notified)

    def _start_sidecars(self, config: BenchHandoffConfig, path: BenchPath, directory: Path) -> None:
        host = self.ports[1].host if self.ports else "127.0.0.1"
        sidecar = DaemonConfig(
            path=PathPolicy((path.data_path,)),
            pool_bytes=self._staging_bytes or self.layout.pool_bytes,
            verify=config.verify,
            data_listen=f"[{host}]:0" if ":" in host else f"{host}:0",
            **config.get_rdma_options(),
        )
        self._sidecars = [
            self.start(run_sidecar, list(to_arguments(replace(sidecar, socket_dir=directory / role.value))), self._is_noop)
            for role in _ROLES
        ]
        self._read_counters()

    def _start_ranks(self, directory: Path, role: Role, caches: list[Region]) -> RankGroup:
        children = []
        for rank in range(self.layout.tp_size):
            spec = RankSpec(
                directory / role.value, role, list_layout_fields(replace(self.layout, tp_rank=rank)), self._staging_bytes
            )
            spec = spec._replace(direct_path=self._direct_path, variables=tuple(self._variables.items()))
            if self._staging_bytes and not self._is_noop:
                with contextlib.closing(create_arena(self.layout.pool_bytes, None)) as memory:
                    caches.append(Region(os.dup(memory.fd), self.layout.pool_bytes))
                spec = spec._replace(device_memory=(os.getpid(), caches[-1].fd))
            children.append(self.start(run_rank, spec))
        return RankGroup(children)

    def _locate(self, ranks: RankGroup, caches: list[Region]) -> tuple[str, ...]:
        """Return the ranks' addresses, and map their caches if those are in the sidecar's arenas."""
        addresses, fds = zip(*ranks.call("locate"), strict=True)
        if not (self._staging_bytes or self._is_noop):
            caches += [Region.of(child.pid, fd, self.layout.pool_bytes) for child, fd in zip(ranks.children, fds, strict=True)]
        return addresses

    def _read_counters(self) -> list[Counters]:
        return [sidecar.ask(True) for sidecar in self._sidecars]


def list_layout_fields(layout: Layout) -> dict[str, Any]:
    """Return the fields that differ from their defaults, because a baseline may lack the others."""
    return {field.name: value for field in fields(layout) if (value := getattr(layout, field.name)) != field.default}
