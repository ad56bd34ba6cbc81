"""Compares the contenders of one model, path and size. The fields of Ratio are the JSON output."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import truediv

from kvferry.bench.handoff.results import Cost, Row
from kvferry.bench.handoff.samples import BASELINE, KVFERRY, Contender


@dataclass(frozen=True, slots=True)
class Ratio:
    """The ``measure`` of one contender divided by that of another. Sidecar CPU has two ``values``: sender and receiver."""

    model: str
    path: str
    total: int
    measure: str
    numerator: str
    denominator: str
    values: tuple[float, ...]


def list_ratios(rows: Sequence[Row], costs: Sequence[Cost]) -> Iterator[Ratio]:
    by_contender = {cost.contender: cost for cost in costs}
    peers = [cost for cost in costs if not cost.sidecar_cpu_ms]
    for row in rows:
        ours = by_contender[row.contender]
        where = (row.model, row.path, row.total)
        name = str(ours.contender)
        if raw := row.raw_gbps.get(KVFERRY):
            yield Ratio(*where, "sequential GB/s", name, "raw submit", (row.sequential_gbps / raw,))
        if peers:  # Each measure is compared with the peer that is best at it.
            cheapest = min(peers, key=lambda cost: cost.cpu_ms)
            fastest = min(peers, key=lambda cost: cost.elapsed_ms)
            yield Ratio(*where, "CPU", name, cheapest.impl, (ours.cpu_ms / cheapest.cpu_ms,))
            yield Ratio(*where, "elapsed", name, fastest.impl, (ours.elapsed_ms / fastest.elapsed_ms,))
        for contender in (Contender(row.impl), row.contender._replace(impl=BASELINE)):
            if (other := by_contender.get(contender, ours)) is not ours:
                values = tuple(map(truediv, ours.sidecar_cpu_ms, other.sidecar_cpu_ms))
                yield Ratio(*where, "sidecar CPU", name, str(contender), values)
