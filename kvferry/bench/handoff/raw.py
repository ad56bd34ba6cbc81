"""Times bare transfers, without a control plane, between the KV caches of one prefill and one decode rank."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from kvferry.bench.handoff.config import BenchPath
from kvferry.bench.handoff.instances import Instances
from kvferry.bench.transfer.child import ChildSpec
from kvferry.bench.transfer.contenders.registry import Impl
from kvferry.bench.transfer.processes import Pair
from kvferry.bench.transfer.workload import PageList, Task
from kvferry.transfer.transports.tcp import TcpOptions


class RawTransfers:
    """The contenders of ``bench transfer``, each of which starts on first use."""

    def __init__(self, path: BenchPath, instances: Instances, directory: Path) -> None:
        self._path = path
        self._instances = instances
        self._directory = directory
        self._pairs: dict[Impl, Pair] = {}
        self._numbers = itertools.count(1)

    def measure(self, impl: Impl, num_blocks: int) -> float:
        """Return the seconds that one prepared batch takes. Raises PairError or WrongBytesError."""
        pair = self._pairs.get(impl) or self._start(impl)
        pools = self._instances.pools
        with pools.transferring(num_blocks) as (tables,), pair.turn():
            return pair.measure(Task(next(self._numbers), PageList(pools.list_pages(tables)))).seconds

    def close(self) -> None:
        for pair in self._pairs.values():
            pair.close()

    def _start(self, impl: Impl) -> Pair:
        spec = ChildSpec(
            impl=impl,
            path=self._path.data_path,
            conductor=os.getpid(),
            mine=self._instances.caches[1][0].fd,
            theirs=self._instances.caches[0][0].fd,
            region=self._instances.layout.pool_bytes,
            directory=self._directory,
            threads=0,
            streams=TcpOptions().streams,
            target_pid=0,
            log=self._directory / f"{impl.value}.log",
            ends=self._instances.ports[::-1],
        )
        pair = self._pairs[impl] = Pair(spec)
        return pair
