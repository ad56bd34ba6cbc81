"""Reduces the samples to medians and compares them with the targets. The dataclasses' fields are the JSON output."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

from kvferry.bench.handoff.config import BenchModel, BenchPath
from kvferry.bench.handoff.instances import Dispatch, Sample
from kvferry.bench.transfer.contenders.registry import Impl

__all__ = ["Row", "Samples", "Target", "check_targets", "summarize"]

_MIN_TOTAL = 64 << 20
_MIN_RATIO = 0.9
_MIN_GBPS_PER_CORE = 100.0
_MAX_GIL_MS_PER_GB = 2.5
_MAX_NOTIFY_MS = 1.0


@dataclass(slots=True)
class Samples:
    handoffs: defaultdict[Dispatch, list[Sample]] = field(default_factory=lambda: defaultdict(list))
    raw_seconds: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


@dataclass(frozen=True, slots=True)
class Row:
    """Medians for hand-offs of ``total`` bytes. Pairs are (sending sidecar, receiving sidecar).

    Attributes:
        sequential_gbps: From the decode engine's request until it is notified.
        concurrent_gbps: From when all layers are ready, with the hand-off already requested, until the engine is notified.
        raw_gbps: One prepared batch without a control plane, by library. ``kvferry`` is its ``submit``.
        tail_ms: In a layer-wise hand-off, from computing the last layer until the decode engine is notified.
        notify_ms: The part of ``tail_ms`` after the last layer's arrival.
        gbps_per_core: Bytes per CPU second of a sequential hand-off.
        gil_ms_per_gb: An upper bound on its GIL time.
        errors: Why a third-party library has no result.
    """

    model: str
    path: str
    total: int
    sequential_gbps: float
    concurrent_gbps: float
    raw_gbps: dict[str, float]
    tail_ms: float
    notify_ms: float
    gbps_per_core: tuple[float, ...]
    gil_ms_per_gb: tuple[float, ...]
    layerwise_gbps_per_core: tuple[float, ...]
    layerwise_gil_ms_per_gb: tuple[float, ...]
    errors: dict[str, str]


@dataclass(frozen=True, slots=True)
class Target:
    """A target and the worst ``value`` among the models and sidecars, for hand-offs of about ``total`` bytes."""

    name: str
    goal: str
    total: int
    value: float
    is_met: bool


def summarize(model: BenchModel, path: BenchPath, total: int, samples: Samples, errors: dict[str, str]) -> Row:
    gigabytes = total / 1e9
    sequential, concurrent, layerwise = (samples.handoffs[dispatch] for dispatch in Dispatch)

    def compute_rates(handoffs: list[Sample]) -> tuple[float, ...]:
        return tuple(gigabytes / median(each.cpu_seconds[side] for each in handoffs) for side in range(2))

    def compute_gil_times(handoffs: list[Sample]) -> tuple[float, ...]:
        return tuple(1e3 * median(each.gil_seconds[side] for each in handoffs) / gigabytes for side in range(2))

    return Row(
        model=model.value,
        path=path.value,
        total=total,
        sequential_gbps=gigabytes / median(each.seconds for each in sequential),
        concurrent_gbps=gigabytes / median(each.seconds for each in concurrent),
        raw_gbps={impl: gigabytes / median(seconds) for impl, seconds in samples.raw_seconds.items() if impl not in errors},
        tail_ms=1e3 * median(each.seconds for each in layerwise),
        notify_ms=1e3 * median(each.notify_seconds for each in layerwise),
        gbps_per_core=compute_rates(sequential),
        gil_ms_per_gb=compute_gil_times(sequential),
        layerwise_gbps_per_core=compute_rates(layerwise),
        layerwise_gil_ms_per_gb=compute_gil_times(layerwise),
        errors=errors,
    )


def check_targets(total: int, rows: Sequence[Row]) -> Iterator[Target]:
    """Yield the targets that apply to ``rows``, which were all measured for the requested size ``total``."""

    def at_least(name: str, bound: float, values: Sequence[float]) -> Target:
        return Target(name, f">= {bound:g}", total, min(values), min(values) >= bound)

    def at_most(name: str, bound: float, values: Sequence[float]) -> Target:
        return Target(name, f"<= {bound:g}", total, max(values), max(values) <= bound)

    for path in dict.fromkeys(row.path for row in rows):
        on_path = [row for row in rows if row.path == path]
        if path != BenchPath.NOOP.value and total >= _MIN_TOTAL:
            sequential = [row.sequential_gbps / row.raw_gbps[Impl.KVFERRY.value] for row in on_path]
            concurrent = [row.concurrent_gbps / row.raw_gbps[Impl.KVFERRY.value] for row in on_path]
            yield at_least(f"{path}: hand-off / raw submit, sequential dispatch", _MIN_RATIO, sequential)
            yield at_least(f"{path}: hand-off / raw submit, concurrent dispatch", _MIN_RATIO, concurrent)
        yield at_most(f"{path}: last arrival to engine notified, ms", _MAX_NOTIFY_MS, [row.notify_ms for row in on_path])
    for row in rows:
        if (row.path, row.model) == (BenchPath.NOOP.value, BenchModel.LLAMA.value):
            yield at_least("software ceiling at 8 KiB pages, GB/s per core", _MIN_GBPS_PER_CORE, row.gbps_per_core)
            yield at_most("GIL time at 8 KiB pages, ms per GB", _MAX_GIL_MS_PER_GB, row.gil_ms_per_gb)
