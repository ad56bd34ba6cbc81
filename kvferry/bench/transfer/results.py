"""Aggregates samples into result rows and computes kvferry's ratios to the other contenders."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter

from kvferry.bench.transfer.contenders.registry import Impl

_NEAR_BEST_FRACTION = 0.95


@dataclass(frozen=True, slots=True)
class Sample:
    """The wall time of one transfer of ``nbytes`` and, if known, the CPU time and memory use of both processes."""

    nbytes: int
    seconds: float
    cpu_seconds: float | None = None
    peak_mib: float | None = None
    own_mib: float | None = None

    @property
    def gbps(self) -> float:
        return self.nbytes / self.seconds / 1e9


@dataclass(slots=True)
class SampleSet:
    """All samples of one contender for one measurement. ``latencies`` holds single-page transfer times in seconds."""

    samples: list[Sample] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Row:
    """One contender's results for one measurement. Figures are None if they were not measured.

    Attributes:
        gbps: Median throughput in 10⁹ bytes per second.
        cpu_s_per_gb: Median CPU seconds of both processes per 10⁹ bytes.
        p50_us: Median latency of a single page, from the call until the initiator sees the completion.
        peak_mib: Peak RSS of both processes, including the shared regions.
        own_mib: RSS of both processes after a transfer, excluding shared memory.
        threads: The configured number of shm copy threads, where 0 means automatic. None for peers and other paths.
        error: The failure that prevented some or all rounds.
        data_threads: Threads per process that move data or busy-poll for it.
        variant: In a sweep, the flag by which this row differs from the base settings.
    """

    impl: str
    path: str
    op: str
    pattern: str
    size: int
    total: int
    gbps: float | None
    cpu_s_per_gb: float | None
    p50_us: float | None
    p99_us: float | None
    rounds: int
    peak_mib: float | None
    own_mib: float | None
    threads: int | None = None
    streams: int | None = None
    error: str | None = None
    data_threads: int | None = None
    variant: str | None = None


@dataclass(frozen=True, slots=True)
class Ratio:
    """kvferry's figures divided by those of ``against``.

    Higher is better for ``gbps``; lower is better for ``cpu`` and ``p50``.
    """

    path: str
    pattern: str
    size: int
    against: str
    gbps: float
    op: str
    cpu: float | None
    p50: float | None


def summarize_samples(row: Row, found: SampleSet) -> Row:
    """Return a copy of ``row`` with its figures computed from the samples in ``found``."""
    if not found.samples:
        return row
    latencies = sorted(found.latencies)

    def quantile(fraction: float) -> float | None:
        return latencies[min(len(latencies) - 1, int(fraction * len(latencies)))] * 1e6 if latencies else None

    def median(values: Sequence[float]) -> float | None:
        return statistics.median(values) if values else None

    return replace(
        row,
        total=found.samples[0].nbytes,
        gbps=median([sample.gbps for sample in found.samples]),
        cpu_s_per_gb=median([each.cpu_seconds / each.nbytes * 1e9 for each in found.samples if each.cpu_seconds is not None]),
        p50_us=quantile(0.5),
        p99_us=quantile(0.99),
        rounds=len(found.samples),
        peak_mib=max((each.peak_mib for each in found.samples if each.peak_mib is not None), default=None),
        own_mib=max((each.own_mib for each in found.samples if each.own_mib is not None), default=None),
    )


def recommend_streams(rows: Sequence[Row]) -> dict[str, dict[int, int]]:
    """Return the smallest stream count within 5% of the best throughput, keyed by path and page size.

    A stream count's throughput is the geometric mean over all patterns.
    """
    rates: dict[tuple[str, int], dict[int, list[float]]] = {}
    for row in rows:
        if row.streams and row.gbps and not row.variant:
            rates.setdefault((row.path, row.size), {}).setdefault(row.streams, []).append(row.gbps)
    result: dict[str, dict[int, int]] = {}
    for (path, size), by_streams in rates.items():
        means = {streams: statistics.geometric_mean(each) for streams, each in by_streams.items()}
        threshold = _NEAR_BEST_FRACTION * max(means.values())
        result.setdefault(path, {})[size] = min(streams for streams, mean in means.items() if mean >= threshold)
    return result


def ratios(rows: Sequence[Row]) -> list[Ratio]:
    """Compare kvferry with every other contender on the measurements that both completed."""
    ours = {(row.path, row.pattern, row.size): row for row in rows if row.impl == Impl.KVFERRY.value}
    result = []
    for row in sorted(rows, key=attrgetter("path", "pattern", "size", "impl")):
        mine = ours.get((row.path, row.pattern, row.size))
        if row.impl == Impl.KVFERRY.value or mine is None or not (mine.gbps and row.gbps):
            continue
        cpu = _divide(mine.cpu_s_per_gb, row.cpu_s_per_gb)
        p50 = _divide(mine.p50_us, row.p50_us)
        result.append(Ratio(row.path, row.pattern, row.size, row.impl, mine.gbps / row.gbps, row.op, cpu, p50))
    return result


def _divide(ours: float | None, theirs: float | None) -> float | None:
    return ours / theirs if ours is not None and theirs else None
