"""Reduces the samples to medians over the rounds. The fields of Row and Cost are the JSON output."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median

from kvferry.bench.handoff.config import BenchModel, BenchPath
from kvferry.bench.handoff.samples import KVFERRY, Contender, Dispatch, Sample


@dataclass(slots=True)
class Case:
    """All samples of one model, path and size. ``errors`` says why a third-party library has none."""

    model: BenchModel
    path: BenchPath
    ranks: int
    total: int
    errors: dict[str, str]
    handoffs: defaultdict[tuple[Contender, Dispatch], list[Sample]] = field(default_factory=lambda: defaultdict(list))
    raw_seconds: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


@dataclass(frozen=True, slots=True)
class Row:
    """Medians for hand-offs of ``total`` bytes over all ranks. Pairs are (sending sidecar, receiving sidecar).

    Attributes:
        sequential_gbps: From the decode engine's request until it is notified.
        concurrent_gbps: From when all layers are ready, with the hand-off already requested, until the engine is notified.
        raw_gbps: One prepared batch without a control plane, by library. ``kvferry`` is its ``submit``.
        tail_ms: In a layer-wise hand-off, from computing the last layer until the decode engine is notified.
        notify_ms: The part of ``tail_ms`` after the last layer's arrival. None over NIXL, where no sidecar sees it.
        gbps_per_core: Bytes per CPU second of a sequential hand-off.
        gil_ms_per_gb: An upper bound on its GIL time.
        errors: Why a third-party library has no result.
        impl: ``kvferry`` or ``baseline``.
        direct_path: ``rdma`` or ``nixl`` for a direct device path.
    """

    model: str
    path: str
    total: int
    sequential_gbps: float
    concurrent_gbps: float
    raw_gbps: dict[str, float]
    tail_ms: float
    notify_ms: float | None
    gbps_per_core: tuple[float, ...]
    gil_ms_per_gb: tuple[float, ...]
    layerwise_gbps_per_core: tuple[float, ...]
    layerwise_gil_ms_per_gb: tuple[float, ...]
    errors: dict[str, str]
    impl: str = KVFERRY
    is_staged: bool = False
    ranks: int = 1
    direct_path: str = ""

    @property
    def contender(self) -> Contender:
        return Contender(self.impl, self.is_staged, self.direct_path)


@dataclass(frozen=True, slots=True)
class Cost:
    """What one sequential hand-off of ``total`` bytes over all ranks costs a contender.

    Attributes:
        elapsed_ms: From the first decode rank's request until the last is notified.
        cpu_ms: CPU time of all ranks and sidecars.
        wakeups: Voluntary context switches of all their threads.
        sidecar_cpu_ms: CPU time of the sending and of the receiving sidecar. Empty for NIXL, which has none.
        sidecar_gil_ms: An upper bound on the part of that time for which they held the GIL.
    """

    model: str
    path: str
    total: int
    impl: str
    is_staged: bool
    direct_path: str
    ranks: int
    elapsed_ms: float
    cpu_ms: float
    wakeups: float
    sidecar_cpu_ms: tuple[float, ...]
    sidecar_gil_ms: tuple[float, ...] = ()

    @property
    def contender(self) -> Contender:
        return Contender(self.impl, self.is_staged, self.direct_path)


def list_costs(case: Case) -> list[Cost]:
    return [
        Cost(
            case.model.value,
            case.path.value,
            case.total,
            *contender,
            ranks=case.ranks,
            elapsed_ms=1e3 * _compute_elapsed(samples),
            cpu_ms=1e3 * median(each.usage.cpu_seconds / len(each.seconds) for each in samples),
            wakeups=median(each.usage.num_wakeups / len(each.seconds) for each in samples),
            sidecar_cpu_ms=tuple(1e3 * seconds for seconds in _compute_per_sidecar(samples, "cpu_seconds")),
            sidecar_gil_ms=tuple(1e3 * seconds for seconds in _compute_per_sidecar(samples, "gil_seconds")),
        )
        for (contender, dispatch), samples in case.handoffs.items()
        if dispatch is Dispatch.SEQUENTIAL and contender.impl not in case.errors
    ]


def list_rows(case: Case) -> list[Row]:
    """Return a row for each contender that has sidecars."""
    return [_summarize(case, contender) for contender, dispatch in case.handoffs if dispatch is Dispatch.LAYERWISE]


def _summarize(case: Case, contender: Contender) -> Row:
    gigabytes = case.total / 1e9
    sequential, concurrent, layerwise = (case.handoffs[contender, dispatch] for dispatch in Dispatch)
    delays = [each.notify_seconds for each in layerwise if each.notify_seconds is not None]

    def compute_rates(samples: list[Sample]) -> tuple[float, ...]:
        return tuple(gigabytes / seconds for seconds in _compute_per_sidecar(samples, "cpu_seconds"))

    def compute_gil_times(samples: list[Sample]) -> tuple[float, ...]:
        return tuple(1e3 * seconds / gigabytes for seconds in _compute_per_sidecar(samples, "gil_seconds"))

    return Row(
        model=case.model.value,
        path=case.path.value,
        total=case.total,
        sequential_gbps=gigabytes / _compute_elapsed(sequential),
        concurrent_gbps=gigabytes / _compute_elapsed(concurrent),
        raw_gbps={impl: gigabytes / median(seconds) for impl, seconds in case.raw_seconds.items() if impl not in case.errors},
        tail_ms=1e3 * _compute_elapsed(layerwise),
        notify_ms=1e3 * median(delays) if delays else None,
        gbps_per_core=compute_rates(sequential),
        gil_ms_per_gb=compute_gil_times(sequential),
        layerwise_gbps_per_core=compute_rates(layerwise),
        layerwise_gil_ms_per_gb=compute_gil_times(layerwise),
        errors=case.errors,
        impl=contender.impl,
        is_staged=contender.is_staged,
        ranks=case.ranks,
        direct_path=contender.direct_path,
    )


def _compute_elapsed(samples: Sequence[Sample]) -> float:
    return median(seconds for each in samples for seconds in each.seconds)


def _compute_per_sidecar(samples: Sequence[Sample], name: str) -> tuple[float, ...]:
    """Return each sidecar's median per hand-off of the Sample field ``name``."""
    per_handoff = ([total / len(each.seconds) for total in getattr(each, name)] for each in samples)
    return tuple(map(median, zip(*per_handoff, strict=True)))
