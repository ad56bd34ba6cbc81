"""Runs the rounds of one model on one path. Hand-offs and raw transfers take turns on the same two arenas."""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
from pathlib import Path

from kvferry.bench.handoff.config import BenchHandoffConfig, BenchModel, BenchPath
from kvferry.bench.handoff.instances import Dispatch, Instances
from kvferry.bench.handoff.pools import Pools, build_layout, count_blocks
from kvferry.bench.handoff.results import Row, Samples, summarize
from kvferry.bench.transfer.child import ChildSpec
from kvferry.bench.transfer.contenders.registry import Impl, peer_impl
from kvferry.bench.transfer.memory import WrongBytesError
from kvferry.bench.transfer.processes import Pair, PairError
from kvferry.bench.transfer.workload import Op, PageList, Task
from kvferry.errors import InternalError
from kvferry.transfer.transports.tcp import TcpOptions

__all__ = ["measure"]

# CPython specializes code only after it has run 8 times.
_NUM_WARMUPS = 10


class _RawTransfers:
    """The contenders that move a prepared list of pages. A third-party library that fails is dropped and listed in ``errors``."""

    def __init__(self, path: BenchPath, instances: Instances, pools: Pools, directory: Path) -> None:
        self.errors: dict[str, str] = {}
        self._path = path
        self._instances = instances
        self._pools = pools
        self._directory = directory
        self._pairs: dict[Impl, Pair] = {}
        self._numbers = itertools.count(1)

    def run(self, impl: Impl, total: int, samples: Samples) -> None:
        if self._path is BenchPath.NOOP or self._path.data_path not in impl.paths or impl.value in self.errors:
            return
        try:
            pair = self._pairs.get(impl) or self._start(impl)
            with self._pools.transferring(total) as tables, pair.turn():
                timing = pair.measure(Task(next(self._numbers), PageList(Op.WRITE, self._pools.list_pages(tables))))
            samples.raw_seconds[impl.value].append(timing.seconds)
        except (PairError, WrongBytesError) as error:
            if not impl.is_peer:
                raise
            self.errors[impl.value] = str(error)

    def close(self) -> None:
        for pair in self._pairs.values():
            pair.close()

    def _start(self, impl: Impl) -> Pair:
        spec = ChildSpec(
            impl=impl,
            path=self._path.data_path,
            conductor=os.getpid(),
            mine=self._instances.target.fd,
            theirs=self._instances.source.fd,
            region=self._instances.source.size,
            directory=self._directory,
            threads=0,
            streams=TcpOptions().streams,
            target_pid=0,
            log=self._directory / f"{impl.value}.log",
            ends=self._instances.ports[::-1],
        )
        pair = self._pairs[impl] = Pair(spec)
        return pair


def measure(config: BenchHandoffConfig, model: BenchModel, path: BenchPath) -> dict[int, Row]:
    """Return the row of each requested size. Raises InternalError if a kvferry process fails or transfers wrong bytes."""
    with tempfile.TemporaryDirectory(prefix="kvferry-bench-") as directory:
        try:
            return _measure(config, model, path, Path(directory))
        except (PairError, WrongBytesError) as error:
            lines = [
                line for log in sorted(Path(directory).glob("*.log")) for line in log.read_text(errors="replace").splitlines()
            ]
            causes = [line for line in lines if "failed" in line or "Error: " in line]
            raise InternalError(
                f"the benchmark failed on the {path.value} path", why="; ".join([str(error), *causes[:1]])
            ) from error


def _measure(config: BenchHandoffConfig, model: BenchModel, path: BenchPath, directory: Path) -> dict[int, Row]:
    layout = build_layout(model, max(config.totals))
    impls = [Impl.KVFERRY, *map(peer_impl, config.peer)]
    samples = {total: Samples() for total in config.totals}
    with contextlib.ExitStack() as stack:
        instances = stack.enter_context(contextlib.closing(Instances(config, path, layout, directory)))
        for region in (instances.source, instances.target):
            stack.callback(os.close, region.fd)
        pools = Pools(layout, instances.source.array, instances.target.array, has_payload=path is not BenchPath.NOOP)
        raw = stack.enter_context(contextlib.closing(_RawTransfers(path, instances, pools, directory)))
        for total in [max(samples), *[min(samples)] * _NUM_WARMUPS]:
            with pools.transferring(total) as tables:
                instances.hand_off(tables, Dispatch.SEQUENTIAL)
        for impl in impls:
            raw.run(impl, max(samples), Samples())
        for _, total in itertools.product(range(config.rounds), samples):
            for dispatch in Dispatch:
                with pools.transferring(total) as tables:
                    samples[total].handoffs[dispatch].append(instances.hand_off(tables, dispatch))
            for impl in impls:
                raw.run(impl, total, samples[total])
    return {
        total: summarize(model, path, count_blocks(layout, total) * layout.block_bytes, each, raw.errors)
        for total, each in samples.items()
    }
