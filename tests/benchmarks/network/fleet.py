"""Starts one contender's processes on the hosts of a network, and runs rounds of hand-offs between them."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from kvferry.bench.handoff.drivers.rank import RankSpec
from kvferry.bench.handoff.drivers.sidecar import run_sidecar
from kvferry.bench.handoff.instances import list_layout_fields
from kvferry.bench.handoff.pools import BlockTables, Pools
from kvferry.bench.handoff.ranks import RankGroup
from kvferry.bench.handoff.samples import Contender
from kvferry.bench.transfer.config import BenchPeer
from kvferry.bench.transfer.memory import Region
from kvferry.bench.transfer.processes import Children
from kvferry.common.options import to_arguments
from kvferry.config import DaemonConfig, PathPolicy
from kvferry.kvstore.arena import create_arena
from kvferry.layout import Layout
from kvferry.types import RequestId, Role
from tests.benchmarks.network.config import BenchNetworkConfig
from tests.benchmarks.network.libraries import LibrarySpec, MooncakeReader, NixlReader
from tests.benchmarks.network.network import Host, Network
from tests.benchmarks.network.ranks import ConcurrentRank, Handoff, KvferryRank, run_concurrent_rank
from tests.benchmarks.network.workload import Job

LIBRARIES: dict[str, Callable[[LibrarySpec], ConcurrentRank]] = {
    BenchPeer.NIXL_TUNED.value: NixlReader,
    BenchPeer.MOONCAKE.value: MooncakeReader,
}

# Stands for the prefills, during which staged senders copy KV to the host.
_PREFILL_SECONDS = 0.2


class Fleet(Children):
    """A contender's senders and receiver, with their sockets and logs in ``directory``. Methods raise PairError if one fails."""

    def __init__(
        self, config: BenchNetworkConfig, contender: Contender, layout: Layout, network: Network, directory: Path
    ) -> None:
        super().__init__([directory / host.address / "sidecar" for host in (network.receiver, *network.senders)])
        self._config = config
        self._layout = layout
        self._network = network
        self._directory = directory
        self._library = LIBRARIES.get(contender.impl)
        self._staging_bytes = min(config.staging_bytes, layout.pool_bytes) if contender.is_staged else 0
        self._numbers = itertools.count()
        self._fds = contextlib.ExitStack()
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            self._start_hosts()
            on_failure.pop_all()

    def close(self) -> None:
        super().close()
        self._fds.close()

    def run_round(self, jobs: Sequence[Job]) -> list[float]:
        """Return the seconds from the start until all ranks had each hand-off. Raises WrongBytesError if a byte differs."""
        with self._pools.transferring(sum(job.num_blocks for job in jobs)) as (tables,):
            handoffs = self._assign(jobs, tables)
            for index, sender in enumerate(self._senders):
                sender.call("offer", [handoff for handoff in handoffs if handoff.sender == index])
                sender.send("wait_until_sent")
            ends_by_rank = self._receiver.call("replay", handoffs, time.monotonic() + _PREFILL_SECONDS)
            for sender in self._senders:
                sender.collect()
        return [max(ends) for ends in zip(*ends_by_rank, strict=True)]

    def _assign(self, jobs: Sequence[Job], tables: BlockTables) -> list[Handoff]:
        """Give each job its own blocks, and the next sender in turn."""
        sources = iter(tables.source.tolist())
        targets = iter(tables.target.tolist())
        handoffs = []
        for index, job in enumerate(jobs):
            name = RequestId(f"bench-{next(self._numbers)}")
            source = tuple(itertools.islice(sources, job.num_blocks))
            target = tuple(itertools.islice(targets, job.num_blocks))
            handoffs.append(Handoff(name, job.arrival, index % len(self._senders), source, target))
        return handoffs

    def _start_hosts(self) -> None:
        """Start all processes and fill the caches. All senders have the same KV, and outside arenas they share its memory."""
        is_in_arena = not (self._library or self._staging_bytes)
        sources = [] if is_in_arena else self._create_caches()
        targets = [] if is_in_arena else self._create_caches()
        self._senders = [self._start_host(host, Role.PREFILL, sources) for host in self._network.senders]
        self._receiver = self._start_host(self._network.receiver, Role.DECODE, targets)
        self._receiver.call("connect", [sender.call("locate") for sender in self._senders])
        others: list[list[Region]] = []
        if is_in_arena:
            sources, *others = map(self._map_arenas, self._senders)
            targets = self._map_arenas(self._receiver)
        self._pools = Pools(self._layout, [cache.array for cache in sources], [cache.array for cache in targets])
        for caches in others:
            for cache, source in zip(caches, sources, strict=True):
                np.copyto(cache.array, source.array)

    def _start_host(self, host: Host, role: Role, caches: Sequence[Region]) -> RankGroup:
        directory = self._directory / host.address
        directory.mkdir()
        children = []
        create: Callable[[], ConcurrentRank]
        with host.namespace.entered():
            if not self._library:
                self._start_sidecar(host, directory / "sidecar")
            for rank in range(self._layout.tp_size):
                layout = replace(self._layout, tp_rank=rank)
                memory = (os.getpid(), caches[rank].fd) if caches else None
                if self._library and memory:
                    min_flows = math.ceil(self._network.shape.min_flows / layout.tp_size)
                    create = partial(self._library, LibrarySpec(host.address, role, layout, memory, min_flows))
                else:
                    spec = RankSpec(directory / "sidecar", role, list_layout_fields(layout), self._staging_bytes, memory)
                    create = partial(KvferryRank, spec)
                children.append(self.start(run_concurrent_rank, create, directory / "ranks.log"))
        return RankGroup(children)

    def _start_sidecar(self, host: Host, socket_dir: Path) -> None:
        sidecar = DaemonConfig(
            node=f"host-{host.address}",
            path=PathPolicy.TCP,  # The hosts share a kernel, so the default would choose shared memory.
            pool_bytes=self._staging_bytes or self._layout.pool_bytes,
            verify=self._config.verify,
            listen=f"{host.address}:0",
            data_listen=f"{host.address}:0",
            socket_dir=socket_dir,
        )
        self.start(run_sidecar, list(to_arguments(sidecar)), False)

    def _create_caches(self) -> list[Region]:
        caches = []
        for _ in range(self._layout.tp_size):
            with contextlib.closing(create_arena(self._layout.pool_bytes, None)) as memory:
                caches.append(self._map(os.getpid(), memory.fd))
        return caches

    def _map_arenas(self, ranks: RankGroup) -> list[Region]:
        return [self._map(child.pid, fd) for child, (_, fd) in zip(ranks.children, ranks.call("locate"), strict=True)]

    def _map(self, pid: int, fd: int) -> Region:
        region = Region.of(pid, fd, self._layout.pool_bytes)
        self._fds.callback(os.close, region.fd)
        return region
