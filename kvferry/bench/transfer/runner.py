"""Schedules the transfer benchmark. In each round, every contender runs every measurement once."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path as FilePath

from kvferry.bench.transfer.child import ChildSpec
from kvferry.bench.transfer.config import BenchConfig, BenchPattern
from kvferry.bench.transfer.contenders.registry import Impl, count_data_threads, peer_impl
from kvferry.bench.transfer.devices import RdmaPort, find_ports
from kvferry.bench.transfer.memory import Regions, WrongBytesError
from kvferry.bench.transfer.perftest import Perftest
from kvferry.bench.transfer.processes import Pair, PairError
from kvferry.bench.transfer.results import Row, Sample, SampleSet, summarize_samples
from kvferry.bench.transfer.sweep import Variant, list_variants
from kvferry.bench.transfer.workload import Task, Timing, Warmup, Workload
from kvferry.types import Path

_LATENCY_OPS = 2000  # Single-page transfers timed per round.
_LATENCY_PAGES = 32
_SWEEP_STREAMS = (1, 2, 4, 8)


@dataclass(frozen=True, slots=True)
class Contender:
    """An implementation on one path. ``streams`` counts TCP connections or queue pairs, and is None if not configurable."""

    impl: Impl
    path: Path
    streams: int | None = None
    variant: Variant | None = None

    def find_ports(self, config: BenchConfig) -> tuple[RdmaPort, ...]:
        return find_ports(self.path, config.devices, self.variant.apply(config.rdma) if self.variant else config.rdma)


@dataclass(frozen=True, slots=True)
class Measurement:
    """A combination of access pattern and page size in bytes that every contender runs."""

    pattern: BenchPattern
    size: int


def list_contenders(config: BenchConfig) -> list[Contender]:
    """List kvferry and the requested peers and baselines, once for each requested path that they support.

    A sweep lists only kvferry, once per stream count on the paths that have streams, and once per RDMA variant.
    """
    if config.sweep:
        paths = [path for path in config.paths if Impl.KVFERRY.takes_streams(path)]
        variants = list_variants(config.rdma) if Path.RDMA in paths else []
        return [
            *(Contender(Impl.KVFERRY, path, streams) for path in paths for streams in sorted({*_SWEEP_STREAMS, config.streams})),
            *(Contender(Impl.KVFERRY, Path.RDMA, config.streams, variant) for variant in variants),
        ]
    impls = [Impl.KVFERRY, *map(peer_impl, config.peer)]
    if config.perftest:
        impls.append(Impl.PERFTEST)
    if config.limit:
        impls += [Impl.LIMIT, Impl.LIMIT_TWO_THREADS, Impl.MEMCPY]
    return [
        Contender(impl, path, config.streams if impl.takes_streams(path) else None)
        for path in config.paths
        for impl in impls
        if path in impl.paths
    ]


def list_measurements(config: BenchConfig) -> list[Measurement]:
    """List the measurements of one round in order."""
    return [Measurement(*combination) for combination in itertools.product(config.patterns, config.sizes)]


class Runner:
    """Starts each contender's processes and runs them in turn. If one fails, its error is recorded and the rest continue."""

    def __init__(self, config: BenchConfig, regions: Regions, directory: FilePath) -> None:
        self._config = config
        self._regions = regions
        self._directory = directory
        self._task_ids = itertools.count(1)
        self._pairs: dict[Contender, Pair | Perftest] = {}
        self._samples: dict[tuple[Contender, Measurement], SampleSet] = {}
        self.errors: dict[Contender, str] = {}
        self.measurements = list_measurements(config)
        self.contenders = list_contenders(config) if self.measurements else []

    @property
    def steps(self) -> int:
        """The number of times that :meth:`run` calls its progress callback."""
        return len(self.contenders) * (1 + len(self.measurements) * self._config.rounds)

    def run(self, advance: Callable[[], None]) -> None:
        """Run all rounds, calling ``advance`` after each step. Raises WrongBytesError if a source page was modified."""
        for contender in self.contenders:
            with self._record_failure(contender):
                self._start(contender)
            advance()
        for round_index, measurement in itertools.product(range(self._config.rounds), self.measurements):
            for contender in self.contenders:
                if contender in self._pairs:
                    samples = self._samples.setdefault((contender, measurement), SampleSet())
                    with self._record_failure(contender):
                        self._run_measurement(self._pairs[contender], measurement, round_index, samples)
                advance()
        self._regions.check_sources()

    def rows(self) -> Iterator[Row]:
        """Yield one result row for each contender and each measurement."""
        for measurement in self.measurements:
            for contender in self.contenders:
                samples = self._samples.get((contender, measurement), SampleSet())
                yield summarize_samples(self._empty_row(contender, measurement), samples)

    def close(self) -> None:
        """Stop the processes of all contenders."""
        for contender in list(self._pairs):
            self._pairs.pop(contender).close()

    @contextlib.contextmanager
    def _record_failure(self, contender: Contender) -> Iterator[None]:
        try:
            yield
        except (PairError, WrongBytesError) as error:
            self.errors[contender] = str(error)
            pair = self._pairs.pop(contender, None)
            if pair is not None:
                pair.close()

    def _start(self, contender: Contender) -> None:
        ends = contender.find_ports(self._config)
        if contender.impl is Impl.PERFTEST:
            self._pairs[contender] = Perftest(ends, contender.streams or 1)
            return
        plan = ChildSpec(
            impl=contender.impl,
            path=contender.path,
            conductor=os.getpid(),
            mine=self._regions.target.fd,
            theirs=self._regions.initiator.fd,
            region=self._regions.size,
            directory=self._directory,
            threads=self._config.threads,
            streams=contender.streams or 1,
            target_pid=0,
            log=self._directory / f"{contender.impl.value}-{contender.path.value}.log",
            ends=ends[::-1],
        )
        pair = self._pairs[contender] = Pair(plan)
        with pair.turn():
            pair.measure(Task(next(self._task_ids), Warmup(self._regions.size)))

    def _run_measurement(self, pair: Pair | Perftest, measurement: Measurement, round_index: int, samples: SampleSet) -> None:
        config = self._config
        size = measurement.size
        if isinstance(pair, Perftest):
            samples.samples.append(pair.measure(size, config.total))
            return
        if measurement.pattern is BenchPattern.SCATTERED:
            samples.latencies += self._measure_latencies(pair, measurement, round_index)
        work = self._build_workload(measurement, round_index, config.total)
        _, sample = self._measure(pair, work)
        samples.samples.append(sample)

    def _measure_latencies(self, pair: Pair, measurement: Measurement, round_index: int) -> list[float]:
        """Return single-page latencies in seconds, after an equally long warm-up. Larger pages get fewer samples."""
        pages = min(_LATENCY_PAGES, self._config.total // measurement.size)
        turns = math.ceil(_LATENCY_OPS / pages)
        turns = max(1, min(turns, self._config.total // (pages * measurement.size)))
        work = self._build_workload(measurement, round_index, pages * measurement.size, pages)
        timing, _ = self._measure(pair, work, turns=2 * turns)
        return list(timing.each[turns * pages :])

    def _measure(self, pair: Pair, work: Workload, *, turns: int = 1) -> tuple[Timing, Sample]:
        check = self._regions.before(work)
        pair.forget_peak()
        with pair.turn():
            timing = pair.measure(Task(next(self._task_ids), work, turns))
            usage = pair.usage()
        check.verify()
        return timing, Sample(work.total * turns, timing.seconds, timing.cpu_seconds, usage.peak_mib, usage.own_mib)

    def _build_workload(self, measurement: Measurement, round_index: int, total: int, batches: int = 1) -> Workload:
        return Workload(measurement.pattern, measurement.size, total, self._regions.size, round_index, batches)

    def _empty_row(self, contender: Contender, measurement: Measurement) -> Row:
        threads = {Impl.KVFERRY: self._config.threads, Impl.LIMIT_TWO_THREADS: 2, Impl.MEMCPY: 1, Impl.LIMIT: 1}.get(
            contender.impl
        )
        return Row(
            impl=contender.impl.value,
            path=contender.path.value,
            op="write",
            pattern=measurement.pattern.value,
            size=measurement.size,
            total=self._config.total,
            gbps=None,
            cpu_s_per_gb=None,
            p50_us=None,
            p99_us=None,
            rounds=0,
            peak_mib=None,
            own_mib=None,
            threads=threads if contender.path is Path.SHM else None,
            streams=contender.streams,
            variant=str(contender.variant) if contender.variant else None,
            error=self.errors.get(contender),
            data_threads=count_data_threads(contender.impl, contender.path, self._config.threads, contender.streams),
        )
