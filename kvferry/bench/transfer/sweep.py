"""Lists the RDMA settings that ``--sweep`` tries, and turns its results into sidecar flags."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from kvferry.bench.transfer.results import Row, recommend_streams
from kvferry.config.rdma_settings import DEFAULT_RDMA, RdmaSettings
from kvferry.types import Path

# mlx5 creates at most 6,553 send queue entries, so a larger depth would not be the one that is measured.
_VALUES = {"queue_depth": (2048, 4096, 6144), "chain_length": (0, 16, 64), "mtu": (1024, 2048, 4096)}
_MIN_GAIN = 1.05


@dataclass(frozen=True, slots=True)
class Variant:
    """A change to one field of ``RdmaSettings``. Its text is the flag that makes the change."""

    name: str
    value: Any

    def apply(self, settings: RdmaSettings) -> RdmaSettings:
        return replace(settings, **{self.name: self.value})

    def __str__(self) -> str:
        return f"--rdma-{self.name.replace('_', '-')}={self.value}"


def list_variants(base: RdmaSettings) -> list[Variant]:
    return [Variant(name, value) for name, values in _VALUES.items() for value in values if value != getattr(base, name)]


def measure_gains(rows: Sequence[Row]) -> dict[tuple[int, str], float]:
    """Return each variant's throughput relative to the base settings, by page size and flag."""
    writes = [(row, row.gbps) for row in rows if row.gbps and not row.error]
    bases = {(row.path, row.pattern, row.size, row.streams): rate for row, rate in writes if not row.variant}
    gains: dict[tuple[int, str], list[float]] = {}
    for row, rate in writes:
        if row.variant and (base := bases.get((row.path, row.pattern, row.size, row.streams))):
            gains.setdefault((row.size, row.variant), []).append(rate / base)
    return {key: statistics.geometric_mean(each) for key, each in gains.items()}


def recommend_flags(rows: Sequence[Row], base: RdmaSettings = DEFAULT_RDMA) -> dict[str, dict[int, str]]:
    """Return the sidecar flags to use, by path and page size. A setting keeps its base value unless another gains 5%."""
    gains = measure_gains(rows)

    def choose(name: str, size: int) -> str:
        scores = {Variant(name, value): gains.get((size, str(Variant(name, value))), 0.0) for value in _VALUES[name]}
        scores[Variant(name, getattr(base, name))] = _MIN_GAIN
        return str(max(scores, key=scores.__getitem__))

    return {
        path: {
            size: " ".join([f"--streams={streams}", *(choose(name, size) for name in _VALUES if path == Path.RDMA.value)])
            for size, streams in by_size.items()
        }
        for path, by_size in recommend_streams(rows).items()
    }
