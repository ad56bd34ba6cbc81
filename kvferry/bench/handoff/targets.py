"""Computes the ``targets`` field of the JSON output, which is kept for its existing readers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvferry.bench.handoff.config import BenchModel, BenchPath
from kvferry.bench.handoff.results import Row
from kvferry.bench.transfer.contenders.registry import Impl

_MIN_TOTAL = 64 << 20
_MIN_RATIO = 0.9
_MIN_GBPS_PER_CORE = 100.0
_MAX_GIL_MS_PER_GB = 2.5
_MAX_NOTIFY_MS = 1.0


@dataclass(frozen=True, slots=True)
class Target:
    """A target and the worst ``value`` among the models and sidecars, for hand-offs of about ``total`` bytes."""

    name: str
    goal: str
    total: int
    value: float
    is_met: bool


def check_targets(total: int, rows: Sequence[Row]) -> Iterator[Target]:
    """Yield the targets that apply to ``rows``, which were all measured for the requested size ``total``."""

    def at_least(name: str, bound: float, values: Sequence[float]) -> Target:
        return Target(name, f">= {bound:g}", total, min(values), min(values) >= bound)

    def at_most(name: str, bound: float, values: Sequence[float]) -> Target:
        return Target(name, f"<= {bound:g}", total, max(values), max(values) <= bound)

    for path in dict.fromkeys(row.path for row in rows):
        on_path = [row for row in rows if row.path == path]
        if on_path[0].raw_gbps and total >= _MIN_TOTAL:
            sequential = [row.sequential_gbps / row.raw_gbps[Impl.KVFERRY.value] for row in on_path]
            concurrent = [row.concurrent_gbps / row.raw_gbps[Impl.KVFERRY.value] for row in on_path]
            yield at_least(f"{path}: hand-off / raw submit, sequential dispatch", _MIN_RATIO, sequential)
            yield at_least(f"{path}: hand-off / raw submit, concurrent dispatch", _MIN_RATIO, concurrent)
        if delays := [row.notify_ms for row in on_path if row.notify_ms is not None]:
            yield at_most(f"{path}: last arrival to engine notified, ms", _MAX_NOTIFY_MS, delays)
    for row in rows:
        if (row.path, row.model) == (BenchPath.NOOP.value, BenchModel.LLAMA.value):
            yield at_least("software ceiling at 8 KiB pages, GB/s per core", _MIN_GBPS_PER_CORE, row.gbps_per_core)
            yield at_most("GIL time at 8 KiB pages, ms per GB", _MAX_GIL_MS_PER_GB, row.gil_ms_per_gb)
